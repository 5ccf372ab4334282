//! Caches the blocks of each conversation's latest tokenized turn. These blocks are a prefix of the following turns,
//! which can therefore be routed without being tokenized.
//!
//! A template may render the end of a prompt differently once an answer follows. The number of affected tokens is
//! learned from tokenized turns. Nodes share the blocks and this number, since the next turn may arrive at any node.

use crate::identify::system_prompts::SystemPrompts;
use crate::identify::{Key, PromptBlocks, SHARED_WORK_BYTES, read_digest};
use crate::outbox::Outbox;
use crate::recent::Recent;
use crate::request::prompt::{Content, Conversation, Digest, Digests, MessageShape, Prompt, Role, Sequence};
use crate::tokenize::tokens::Tokens;
use prefixd_routing_protocols::live::{self, update::Kind};
use std::sync::Arc;

/// Memory of a turn besides its blocks.
const TURN_BYTES: usize = 512;
/// Tokens at the end of a turn that are compared with the next one.
const TAIL_TOKENS: usize = 64;
/// Maximum number of combinations of model and options whose tails are remembered.
const MAX_TAILS: usize = 10_000;
/// Maximum number of messages after the tokenized turn.
const MAX_NEW_MESSAGES: usize = 256;
/// Turns after which a conversation is tokenized again. This adds about an eighth to the engines' own tokenization.
const REFRESH_TURNS: usize = 8;
/// Growth of a conversation's text at which it is tokenized earlier, since its length is extrapolated from too little.
const REFRESH_GROWTH: usize = 4;
/// Size of a text below which the error of that extrapolation doesn't matter.
const MIN_REFRESH_BYTES: usize = 16 << 10;
/// Typical text that is added to the sample for the extrapolation. Most tokens of a short turn are the template's.
const PRIOR_BYTES: usize = 1 << 10;

/// The options of a prompt, and whether a user has written the next turn.
type TailKey = (Key, bool);

/// What the tokenized turns reveal about a sequence.
pub(super) struct Recognized {
    pub(super) known: PromptBlocks,
    /// True if `known` is as good for the choice as exact tokens.
    pub(super) is_enough: bool,
    /// True if the sequence should be tokenized for the sake of later turns.
    pub(super) is_refresh_due: bool,
    /// Size of the tokenized text, if that is an earlier turn or a system prompt.
    pub(super) tokenized_bytes: Option<usize>,
    /// Size of the previous turn's text, if that turn wasn't tokenized.
    pub(super) skipped_turn_bytes: Option<usize>,
    /// True if `known` has the blocks of a system prompt instead of an earlier turn.
    pub(super) is_new_question: bool,
}

impl Recognized {
    /// A sequence that continues no tokenized turn.
    pub(super) fn unknown(sequence: &Sequence) -> Self {
        let known = PromptBlocks::of_size(sequence.digests.end.bytes);
        Self {
            known,
            is_enough: false,
            is_refresh_due: true,
            tokenized_bytes: None,
            skipped_turn_bytes: None,
            is_new_question: false,
        }
    }
}

/// A tokenized sequence.
struct Turn {
    whole: Digest,
    known: PromptBlocks,
    /// Its last token ids; `None` if another node has tokenized it.
    last_ids: Option<Box<[u32]>>,
    /// True if the prompt ends where the answer begins, and is not truncated.
    is_continuable: bool,
}

/// The tokenized turn that a sequence continues.
struct Previous {
    key: Key,
    turn: Arc<Turn>,
    bytes: usize,
    /// Key in `tails`; `None` if more than the end of this turn or of a skipped turn may differ.
    tail_key: Option<TailKey>,
    /// Number of messages of each turn in between.
    skipped: Vec<usize>,
}

/// Turns by the digest of their last message, combined with the digest of their deferred tools. A turn that has loaded
/// a tool therefore continues no earlier turn: only the engine's template knows whether its beginning has changed.
pub(super) struct Turns {
    turns: Recent<Key, Arc<Turn>>,
    /// Number of trailing tokens of a turn that differ in the next turn; `None` if more than [`TAIL_TOKENS`] differ.
    tails: Recent<TailKey, Option<u32>>,
    system_prompts: SystemPrompts,
    outbox: Outbox,
}

impl Turns {
    pub(super) fn new(max_bytes: usize, outbox: Outbox) -> Self {
        let system_prompt_bytes = max_bytes / 8;
        let turn_bytes = max_bytes - system_prompt_bytes;
        let turns = Recent::weighted(turn_bytes, |turn: &Arc<Turn>| TURN_BYTES + size_of_val(&*turn.known.blocks));
        Self { turns, tails: Recent::new(MAX_TAILS), system_prompts: SystemPrompts::new(system_prompt_bytes), outbox }
    }

    /// Looks up the sequence with this [`last_key`], or with a key of [`Turns::insert_token_ids`].
    pub(super) fn get(&self, key: &Key) -> Option<PromptBlocks> {
        self.turns.get(key).map(|turn| turn.known.clone())
    }

    /// Stores the blocks of a prompt that was given as token ids. They share the memory limit of the turns, but no
    /// later turn continues them.
    pub(super) fn insert_token_ids(&self, key: Key, known: PromptBlocks) {
        self.turns.insert(key, Arc::new(Turn { whole: key.1, known, last_ids: None, is_continuable: false }));
    }

    /// Removes the blocks that [`Turns::insert_token_ids`] has stored.
    pub(super) fn remove_token_ids(&self, key: &Key) {
        self.turns.remove(key);
    }

    /// Looks up a sequence without tokenizing it.
    pub(super) fn find(&self, scope: u64, sequence: &Sequence, block_tokens: u32) -> Option<Recognized> {
        let end = sequence.digests.end;
        if let Some(turn) =
            self.turns.get(&last_key(scope, &sequence.digests)).filter(|turn| turn.whole == sequence.digests.whole)
        {
            return Some(Recognized {
                known: turn.known.clone(),
                is_enough: turn.known.is_exact,
                is_refresh_due: false,
                tokenized_bytes: None,
                skipped_turn_bytes: None,
                is_new_question: false,
            });
        }
        let Some(Previous { turn, bytes, tail_key, skipped, .. }) = self.previous(scope, sequence) else {
            return self.find_new_question(scope, sequence, block_tokens);
        };
        let before = &turn.known;
        let tail = tail_key.and_then(|key| self.tails.get(&key)?);
        let stable = before.tokens.saturating_sub(tail.unwrap_or(0)).checked_div(block_tokens).unwrap_or(0);
        let sample_tokens = u64::from(before.tokens) + u64::from(PromptBlocks::of_size(PRIOR_BYTES).tokens);
        let new_tokens = sample_tokens * (end.bytes - bytes) as u64 / (bytes + PRIOR_BYTES) as u64;
        let known = PromptBlocks {
            blocks: before.blocks.get(..stable as usize).unwrap_or(&before.blocks).into(),
            tokens: before.tokens.saturating_add(new_tokens.min((end.bytes - bytes) as u64) as u32),
            is_complete: false,
            is_exact: before.is_exact && tail.is_some(),
            has_skipped_turns: !skipped.is_empty(),
        };
        let end_of_turn = |messages: &usize| sequence.digests.chain.iter().rfind(|at| at.messages == Some(*messages));
        Some(Recognized {
            known,
            is_enough: tail.is_some(),
            is_refresh_due: skipped.len() + 1 >= REFRESH_TURNS
                || end.bytes >= MIN_REFRESH_BYTES.max(REFRESH_GROWTH * bytes),
            tokenized_bytes: Some(bytes),
            skipped_turn_bytes: skipped.last().and_then(end_of_turn).map(|at| at.bytes),
            is_new_question: false,
        })
    }

    /// Looks up a sequence that continues no tokenized turn by its system prompt.
    fn find_new_question(&self, scope: u64, sequence: &Sequence, block_tokens: u32) -> Option<Recognized> {
        let (known, system_bytes) = self.system_prompts.find(scope, sequence, block_tokens)?;
        Some(Recognized {
            known,
            is_enough: true,
            is_refresh_due: true,
            tokenized_bytes: Some(system_bytes),
            skipped_turn_bytes: None,
            is_new_question: true,
        })
    }

    /// Remembers a sequence instead of the turn before it. Returns [`crate::identify::Tokenized::unchanged_tokens`].
    pub(super) fn insert(
        &self,
        scope: u64,
        prompt: &Prompt,
        sequence: &Sequence,
        tokens: &Tokens,
        known: PromptBlocks,
        block_tokens: u32,
    ) -> Option<u32> {
        let previous = self.previous(scope, sequence);
        if previous.is_none() && prompt.truncation.is_none() {
            self.system_prompts.learn(scope, sequence, &known, block_tokens);
        }
        let before = previous.as_ref().map(|previous| &previous.turn.known).filter(|before| before.is_exact);
        let unchanged_blocks =
            before.and_then(|before| before.blocks.iter().zip(&*known.blocks).position(|(a, b)| a != b));
        let tail = previous.as_ref().and_then(|Previous { turn, tail_key, .. }| {
            let key = (*tail_key)?;
            let tail = match &turn.last_ids {
                Some(last_ids) => turn.tail(last_ids, tokens, &known, block_tokens),
                None => {
                    let learned = self.tails.get(&key).flatten().unwrap_or(u32::MAX);
                    turn.longest_tail(&known, block_tokens).map(|longest| longest.min(learned))
                }
            };
            Some((key, tail))
        });
        if let Some((key, tokens)) = tail {
            self.tails.insert(key, tokens);
        }
        if let Some(previous) = &previous {
            self.turns.remove(&previous.key);
        }
        let turn = Turn {
            whole: sequence.digests.whole,
            known,
            last_ids: Some(tokens.ids[tokens.ids.len().saturating_sub(TAIL_TOKENS)..].into()),
            is_continuable: is_continuable(prompt),
        };
        let key = last_key(scope, &sequence.digests);
        if turn.is_continuable {
            let message = || Kind::Turn(turn.message(key, previous.as_ref(), tail));
            // A repeated call may be waiting for it.
            if prompt.body.len() >= SHARED_WORK_BYTES {
                self.outbox.publish("", message);
            } else {
                self.outbox.publish_deferred("", message);
            }
        }
        self.turns.insert(key, Arc::new(turn));
        unchanged_blocks.map(|blocks| block_tokens.saturating_mul(blocks as u32))
    }

    /// Remembers a turn that another node has tokenized. Returns `None` if the message refers to an earlier turn that
    /// this node lacks.
    pub(super) fn hear(&self, message: &live::Turn) -> Option<()> {
        let key = |digest: &[u8]| Some((message.scope, read_digest(digest)?));
        if let Some(tail) = &message.tail {
            self.tails.insert((key(&tail.options)?, tail.by_user), tail.tokens);
        }
        let previous = key(&message.previous).and_then(|key| self.turns.remove(&key));
        let before = previous.as_ref().map_or(&[][..], |turn| &turn.known.blocks);
        // A block stands for all before it.
        let (omitted, rest) = before.split_at_checked(message.omitted_blocks as usize)?;
        if !omitted.is_empty() && rest.first() != message.blocks.first() {
            return None;
        }
        let blocks = omitted.iter().chain(&message.blocks).copied().collect();
        let known = PromptBlocks {
            blocks,
            tokens: message.tokens,
            is_complete: message.complete,
            is_exact: message.exact,
            has_skipped_turns: false,
        };
        let turn = Turn { whole: read_digest(&message.whole)?, known, last_ids: None, is_continuable: true };
        self.turns.insert(key(&message.digest)?, Arc::new(turn));
        Some(())
    }

    fn previous(&self, scope: u64, sequence: &Sequence) -> Option<Previous> {
        let Content::Chat(chat) = &sequence.content else { return None };
        let ends = sequence.digests.chain.iter().rev().filter_map(|at| Some((at, at.messages?)));
        ends.skip(1).take(MAX_NEW_MESSAGES).find_map(|(at, messages)| {
            let key = (scope, at.digest ^ sequence.digests.deferred_tools);
            let turn = self.turns.get(&key).filter(|turn| turn.is_continuable)?;
            let skipped = skipped_turns(chat, messages);
            let options = (scope, sequence.digests.options);
            let tail_key = self.first_tail_key(options, &chat.shapes, messages, &skipped);
            Some(Previous { key, turn, bytes: at.bytes, tail_key, skipped })
        })
    }

    /// The key for the tail of the turn with `old` messages, if each skipped turn is known to be a prefix of the next.
    fn first_tail_key(
        &self,
        options: Key,
        mut messages: &[MessageShape],
        old: usize,
        skipped: &[usize],
    ) -> Option<TailKey> {
        for &length in skipped.iter().rev() {
            self.tails.get(&tail_key(options, messages, length)?).flatten()?;
            messages = &messages[..length];
        }
        tail_key(options, messages, old)
    }
}

impl Turn {
    /// Encodes the turn for peers, omitting the blocks that it shares with the previous turn.
    fn message(&self, key: Key, previous: Option<&Previous>, tail: Option<(TailKey, Option<u32>)>) -> live::Turn {
        let bytes = |digest: Digest| digest.to_be_bytes().to_vec();
        let blocks = &self.known.blocks;
        let before = previous.map_or(&[][..], |previous| &previous.turn.known.blocks);
        let omitted = blocks.iter().zip(before).take_while(|(a, b)| a == b).count().saturating_sub(1);
        live::Turn {
            scope: key.0,
            digest: bytes(key.1),
            whole: bytes(self.whole),
            tokens: self.known.tokens,
            complete: self.known.is_complete,
            exact: self.known.is_exact,
            previous: previous.map(|previous| bytes(previous.key.1)).unwrap_or_default(),
            omitted_blocks: omitted as u32,
            blocks: blocks[omitted..].to_vec(),
            tail: tail.map(|(((_, options), by_user), tokens)| live::Tail { options: bytes(options), by_user, tokens }),
        }
    }

    /// An upper bound of [`Turn::tail`] from the blocks alone, for a turn that another node has tokenized.
    fn longest_tail(&self, next: &PromptBlocks, block_tokens: u32) -> Option<u32> {
        if !self.known.is_complete {
            return next.blocks.starts_with(&self.known.blocks).then_some(0);
        }
        let common = self.known.blocks.iter().zip(&*next.blocks).take_while(|(a, b)| a == b).count();
        let tail = self.known.tokens.saturating_sub(block_tokens.saturating_mul(common as u32));
        (tail < block_tokens.saturating_add(TAIL_TOKENS as u32)).then_some(tail.min(TAIL_TOKENS as u32))
    }

    /// Number of tokens at the end that the next turn doesn't have.
    fn tail(&self, last_ids: &[u32], next: &Tokens, known: &PromptBlocks, block_tokens: u32) -> Option<u32> {
        if !self.known.is_complete {
            return self.longest_tail(known, block_tokens);
        }
        let compared = next.ids.get((self.known.tokens as usize).checked_sub(last_ids.len())?..)?;
        let tail = (last_ids.len() - last_ids.iter().zip(compared).take_while(|(a, b)| a == b).count()) as u32;
        let stable = (self.known.tokens - tail).checked_div(block_tokens)? as usize;
        known.blocks.starts_with(self.known.blocks.get(..stable)?).then_some(tail)
    }
}

/// True if a later turn can begin with a prompt. Only such prompts are shared with the other nodes.
pub(super) fn is_continuable(prompt: &Prompt) -> bool {
    prompt.truncation.is_none() && prompt.conversation().is_some_and(|chat| chat.add_generation_prompt)
}

/// Key under which a sequence is remembered.
pub(super) fn last_key(scope: u64, digests: &Digests) -> Key {
    (scope, digests.end.digest ^ digests.deferred_tools)
}

/// The number of messages of each turn between the turn with `old` messages and the whole chat. A turn ends where an
/// answer begins.
fn skipped_turns(chat: &Conversation, old: usize) -> Vec<usize> {
    let messages = &chat.shapes;
    let is_answer = |position: usize| messages[position].role == Role::Assistant;
    (old + 1..messages.len()).filter(|position| is_answer(*position) && !is_answer(position - 1)).collect()
}

/// The key for the tail of a turn with `old` messages, whose next turn has `messages`. `None` if the new messages may
/// change how the old messages are rendered: templates drop the reasoning before a new question.
fn tail_key((scope, options): Key, messages: &[MessageShape], old: usize) -> Option<TailKey> {
    let (old, new) = messages.split_at_checked(old)?;
    let is_by_user = new.iter().any(|message| message.role == Role::User);
    let mut since_question = old.iter().rev().take_while(|message| message.role != Role::User);
    if is_by_user && since_question.any(|message| message.has_reasoning) {
        return None;
    }
    // Some templates move a system message to the front, so the tails before such turns are learned separately.
    let has_system_message = new.iter().any(|message| message.role == Role::System);
    Some(((scope, options ^ Digest::from(has_system_message)), is_by_user))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::parse::parse;
    use crate::request::prompt::Api;
    use serde_json::Value;
    use serde_json::json;

    /// A chat with a question and some further turns, each with this answer.
    fn chat(tools: &Value, answer: &Value, role: &str, turns: usize) -> Prompt {
        let mut messages = vec![json!({"role": "user", "content": "Why?"})];
        for _ in 0..turns {
            messages
                .extend([json!({"role": "assistant", "content": answer}), json!({"role": role, "content": "More"})]);
        }
        parse(json!({"tools": tools, "messages": messages}).to_string().into(), Api::Chat, None).unwrap()
    }

    /// Remembers a prompt as if each of its messages were one token and one block.
    fn remember(turns: &Turns, prompt: &Prompt) {
        let count = prompt.conversation().unwrap().messages().len() as u32;
        let known = PromptBlocks {
            blocks: (0..count.into()).collect(),
            tokens: count,
            is_complete: true,
            is_exact: true,
            has_skipped_turns: false,
        };
        turns.insert(0, prompt, &prompt.sequences[0], &Tokens::exact((0..count).collect()), known, 1);
    }

    fn is_exact(turns: &Turns, prompt: &Prompt) -> bool {
        turns.find(0, &prompt.sequences[0], 1).is_some_and(|found| found.known.is_exact)
    }

    #[test]
    fn the_blocks_of_a_turn_are_not_used_after_a_tool_was_loaded() {
        let turns = Turns::new(1 << 20, Outbox::new(0));
        let answer = json!("Yes.");
        let before = json!([{"function": {"name": "a"}}]);
        let after = json!([{"function": {"name": "b", "defer_loading": true}}, before[0]]);
        remember(&turns, &chat(&before, &answer, "tool", 0));
        remember(&turns, &chat(&before, &answer, "tool", 1));
        assert!(is_exact(&turns, &chat(&before, &answer, "tool", 2)));
        assert!(!is_exact(&turns, &chat(&after, &answer, "tool", 1)));
        assert!(!is_exact(&turns, &chat(&after, &answer, "tool", 2)));

        remember(&turns, &chat(&after, &answer, "tool", 2));
        assert!(is_exact(&turns, &chat(&after, &answer, "tool", 3)));
    }

    #[test]
    fn turns_are_skipped_only_while_their_forms_are_known_to_extend_the_prompt() {
        let turns = Turns::new(1 << 20, Outbox::new(0));
        let with_roles = |roles: &[&str]| {
            let mut messages = vec![json!({"role": "user", "content": "Why?"})];
            for role in roles {
                messages.push(json!({"role": "assistant", "content": "Yes."}));
                messages.push(json!({"role": role, "content": "More"}));
            }
            parse(json!({"messages": messages}).to_string().into(), Api::Chat, None).unwrap()
        };
        remember(&turns, &with_roles(&[]));
        remember(&turns, &with_roles(&["tool"]));
        assert!(is_exact(&turns, &with_roles(&["tool"; 4])));
        for unknown in ["system", "user"] {
            assert!(!is_exact(&turns, &with_roles(&["tool", "tool", "tool", unknown])), "{unknown}");
            assert!(!is_exact(&turns, &with_roles(&["tool", "tool", unknown, "tool"])), "{unknown}");
        }
    }

    #[test]
    fn refreshes_add_at_most_a_fifth_to_the_tokenization_of_a_conversation() {
        let turns = Turns::new(1 << 20, Outbox::new(0));
        let mut all_bytes = 0;
        let mut tokenized_bytes = 0;
        for number in 0..40 {
            let prompt = chat(&Value::Null, &json!("Yes."), "user", number);
            let sequence = &prompt.sequences[0];
            all_bytes += sequence.digests.end.bytes;
            if turns.find(0, sequence, 1).is_none_or(|found| !found.is_enough || found.is_refresh_due) {
                remember(&turns, &prompt);
                tokenized_bytes += sequence.digests.end.bytes;
            }
        }
        assert!((all_bytes / 10..all_bytes / 5).contains(&tokenized_bytes), "{tokenized_bytes} of {all_bytes}");
    }

    #[test]
    fn the_tail_is_learned_although_each_turn_arrives_at_another_node() {
        let turn = |number| chat(&Value::Null, &json!("Yes."), "user", number);
        let first_node = Turns::new(1 << 20, Outbox::new(0));
        let second_node = Turns::new(1 << 20, Outbox::new(0));
        remember(&first_node, &turn(0));
        let key = last_key(0, &turn(0).sequences[0].digests);
        second_node.hear(&first_node.turns.get(&key).unwrap().message(key, None, None)).unwrap();
        remember(&second_node, &turn(1));
        assert!(is_exact(&second_node, &turn(2)));
    }

    #[test]
    fn a_question_may_remove_reasoning_of_any_form() {
        let text = json!({"type": "text", "text": "Yes."});
        for (first_part, expected) in [
            (text.clone(), Some(true)),
            (json!({"type": "text", "text": "<think>Hm.</think>"}), None),
            (json!({"type": "thinking", "thinking": "Hm."}), None),
            (json!({"type": "thought", "thought": "Hm."}), None),
        ] {
            let messages = json!([
                {"role": "user", "content": "Why?"},
                {"role": "assistant", "content": [first_part, text]},
                {"role": "tool", "content": "42"},
                {"role": "assistant", "content": "42."},
                {"role": "user", "content": "Really?"},
            ]);
            let shapes: Vec<_> = messages.as_array().unwrap().iter().map(MessageShape::of).collect();
            let key = tail_key((0, 0), &shapes, 3);
            assert_eq!(key.map(|(_, is_by_user)| is_by_user), expected, "{first_part}");
        }
    }
}
