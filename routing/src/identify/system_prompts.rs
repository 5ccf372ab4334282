//! Caches the blocks of system prompts, so that a new question can be routed without being tokenized.
//!
//! A *system prompt* here is everything before the last message of a chat, such as tools, instructions and examples.
//! Only the template knows where its tokens end, so its blocks are those that two tokenized questions have in common.
//! Each node learns them by itself.

use crate::identify::{Key, PromptBlocks};
use crate::recent::Recent;
use crate::request::prompt::{Checkpoint, Content, Digest, Role, Sequence};
use std::sync::Arc;

/// Size of the longest question. A longer message may be a document that an engine has cached, which is worth the wait
/// for its tokens.
const MAX_QUESTION_BYTES: usize = 2 << 10;
/// Maximum number of tokens that a template adds around a question.
const TEMPLATE_TOKENS: usize = 64;
/// Memory of an entry besides its blocks.
const ENTRY_BYTES: usize = 256;

/// The latest tokenized question after a system prompt.
struct Sample {
    /// Digest, size and number of tokens of the whole prompt.
    digest: Digest,
    bytes: usize,
    tokens: u32,
    /// The leading blocks that the prompt has in common with earlier questions; all blocks unless `is_shared`.
    blocks: Arc<[u64]>,
    /// True if a different question has confirmed that `blocks` belong to the system prompt.
    is_shared: bool,
}

/// Samples by the digest of their system prompt.
pub(super) struct SystemPrompts(Recent<Key, Arc<Sample>>);

impl SystemPrompts {
    pub(super) fn new(max_bytes: usize) -> Self {
        Self(Recent::weighted(max_bytes, |sample: &Arc<Sample>| ENTRY_BYTES + size_of_val(&*sample.blocks)))
    }

    /// Learns from a tokenized sequence, if it ends with a short question.
    pub(super) fn learn(&self, scope: u64, sequence: &Sequence, known: &PromptBlocks, block_tokens: u32) {
        let Some(system) = end_of_system_prompt(sequence) else { return };
        if !known.is_exact || !known.is_complete {
            return;
        }
        let end = sequence.digests.end;
        let key = key(scope, sequence, system);
        let blocks = Arc::clone(&known.blocks);
        let mut sample =
            Sample { digest: end.digest, bytes: end.bytes, tokens: known.tokens, blocks, is_shared: false };
        if let Some(earlier) = self.0.get(&key) {
            if earlier.digest == end.digest {
                return;
            }
            let block_tokens = block_tokens as usize;
            let common = earlier.blocks.iter().zip(&*known.blocks).take_while(|(a, b)| a == b).count();
            let other_tokens = (known.tokens as usize).saturating_sub(common * block_tokens);
            // If more differs than the question, the template has changed the system prompt, for example by a date.
            let max_question_tokens = end.bytes - system.bytes + TEMPLATE_TOKENS + block_tokens;
            if common > 0 && other_tokens <= max_question_tokens {
                sample.blocks = known.blocks[..common].into();
                sample.is_shared = true;
            }
        }
        self.0.insert(key, Arc::new(sample));
    }

    /// Returns the blocks of a known system prompt and the size of its text in bytes, if the sequence ends with a short
    /// question after that system prompt. The number of tokens in the result is an estimate.
    pub(super) fn find(&self, scope: u64, sequence: &Sequence, block_tokens: u32) -> Option<(PromptBlocks, usize)> {
        let system = end_of_system_prompt(sequence)?;
        let sample = self.0.get(&key(scope, sequence, system)).filter(|sample| sample.is_shared)?;
        let estimated_tokens = f64::from(sample.tokens) * sequence.digests.end.bytes as f64 / sample.bytes as f64;
        let shared_tokens = block_tokens.saturating_mul(sample.blocks.len() as u32);
        let known = PromptBlocks {
            blocks: Arc::clone(&sample.blocks),
            tokens: (estimated_tokens as u32).max(shared_tokens.saturating_add(1)),
            is_complete: false,
            is_exact: true,
            has_skipped_turns: false,
        };
        Some((known, system.bytes))
    }
}

fn key(scope: u64, sequence: &Sequence, system: Checkpoint) -> Key {
    (scope, system.digest ^ sequence.digests.deferred_tools)
}

/// The checkpoint before the last message, if that message is a short question and the smaller part of the chat.
fn end_of_system_prompt(sequence: &Sequence) -> Option<Checkpoint> {
    let Content::Chat(chat) = &sequence.content else { return None };
    let (question, earlier) = chat.shapes.split_last()?;
    let system = sequence.digests.chain.iter().rfind(|at| at.messages == Some(earlier.len()))?;
    let question_bytes = sequence.digests.end.bytes.checked_sub(system.bytes)?;
    let is_short = question_bytes <= MAX_QUESTION_BYTES.min(system.bytes);
    (question.role == Role::User && is_short).then_some(*system)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::parse::parse;
    use crate::request::prompt::{Api, Prompt};
    use serde_json::json;

    fn chat(question: &str) -> Prompt {
        let system = json!({"role": "system", "content": "s".repeat(4_000)});
        let body = json!({"messages": [system, {"role": "user", "content": question}]});
        parse(body.to_string().into(), Api::Chat, None).unwrap()
    }

    #[test]
    fn a_system_prompt_has_the_blocks_that_different_questions_share() {
        let prompts = SystemPrompts::new(1 << 20);
        for (question, blocks, shared, case) in [
            ("Why?", [1, 2, 3, 4], None, "one question"),
            ("Why?", [1, 2, 3, 4], None, "the same question"),
            ("Who?", [1, 2, 3, 5], Some(vec![1, 2, 3]), "two questions"),
            ("How?", [1, 6, 7, 8], None, "the template has changed"),
            ("When?", [1, 6, 7, 9], Some(vec![1, 6, 7]), "two questions since the change"),
        ] {
            let known = PromptBlocks {
                blocks: blocks.into(),
                tokens: 1_000,
                is_complete: true,
                is_exact: true,
                has_skipped_turns: false,
            };
            prompts.learn(0, &chat(question).sequences[0], &known, 250);
            let found = prompts.find(0, &chat("Where?").sequences[0], 250);
            assert_eq!(found.map(|(known, _)| known.blocks.to_vec()), shared, "{case}");
        }
        assert!(prompts.find(0, &chat(&"d".repeat(3_000)).sequences[0], 250).is_none());
    }
}
