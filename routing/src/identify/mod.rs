//! Identifies a prompt as precisely as the time limit allows, using the best available source:
//!
//! 1. Token ids in the request.
//! 2. The blocks of an earlier turn of the conversation (`turns`) or of its system prompt (`system_prompts`), found by
//!    the digests of its messages.
//! 3. The tokens from a tokenizer, which a request waits for only briefly.
//! 4. The replicas that got the same beginning before (`placements`).
//!
//! This module stores digests and hashes, but no text, and shares turns and placements with the other nodes.

pub(crate) mod accuracy;
pub(crate) mod blocks;
mod lengths;
mod placements;
mod recent_prompts;
mod system_prompts;
mod turns;

pub(crate) use lengths::BYTES_PER_TOKEN;
pub(crate) use placements::{Outcome, Placed, PreviousTurn, SentPrefix};

use crate::MemoryLimits;
use crate::engines::pool::Replica;
use crate::metrics::RouterMetrics;
use crate::outbox::Outbox;
use crate::recent::FixedRecent;
use crate::request::prompt::{Content, Digest, Prompt, Role, Sequence};
use crate::tokenize::tokens::Tokens;
use crate::tokenize::{PromptTokenizer, Target};
use accuracy::Accuracy;
use blocks::BlockScheme;
use placements::Placements;
use prefixd_routing_protocols::live::{self, Sighting, update::Kind};
use recent_prompts::{RecentPrompts, Sent};
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use turns::{Recognized, Turns};
use xxhash_rust::xxh3::xxh3_128;

/// Factor by which a prompt may have more tokens than estimated, for the comparison with an engine's context length.
pub(crate) const ESTIMATE_MARGIN: f64 = 1.25;
/// Upper bound of the estimate. Longer prompts don't fit into the context of most models, and a request can declare any
/// size.
const MAX_ESTIMATE: usize = 128 << 10;
/// See [`Need::Prediction`]. An engine tokenizes a prompt of this length in a few milliseconds.
const SHORT_PROMPT_TOKENS: u32 = 4_096;
/// Time by which a new question precedes its tokenization. An engine's API server handles one call at a time, so the
/// request must arrive first.
const HEAD_START: Duration = Duration::from_millis(20);

/// Time before a caller's deadline that is kept for the choice and the answer, unless that is more than half of its time.
const ANSWER_TIME: Duration = Duration::from_millis(250);
/// Size of a body from which the other nodes are told of its tokenization. A gateway repeats a slow call on them.
const SHARED_WORK_BYTES: usize = 64 << 10;
/// How often a repeated call looks for the tokens of the first one.
const SHARED_WORK_INTERVAL: Duration = Duration::from_millis(10);
/// Number of such tokenizations that are remembered, and the time for which a repeated call relies on one.
const SHARED_WORK_TIME: Duration = Duration::from_secs(1);
const MAX_SHARED_WORK: usize = 1_024;

/// Hash of a [`BlockScheme`], and the digest of a prefix.
type Key = (u64, Digest);

/// The known length and blocks of one sequence.
#[derive(Clone, Debug, Default)]
pub(crate) struct PromptBlocks {
    /// Hashes of its first blocks.
    pub(crate) blocks: Arc<[u64]>,
    /// Number of its tokens; estimated unless `is_complete`.
    pub(crate) tokens: u32,
    /// True if `blocks` has all full blocks.
    pub(crate) is_complete: bool,
    /// True if `blocks` match the engine's blocks, so that the index can locate the sequence.
    pub(crate) is_exact: bool,
    /// True if turns that weren't tokenized follow `blocks`. Only session affinity can locate those turns.
    pub(crate) has_skipped_turns: bool,
}

impl PromptBlocks {
    /// A sequence of which only the size of its text is known.
    pub(crate) fn of_size(bytes: usize) -> Self {
        Self { tokens: (bytes / BYTES_PER_TOKEN).min(MAX_ESTIMATE) as u32, ..Self::default() }
    }

    /// Restricts a sequence to the blocks that can be looked up in the index. `sets_salt` is true if the engine
    /// receives the salt that stands for an extra key.
    pub(crate) fn for_lookup(mut self, prompt: &Prompt, scheme: &BlockScheme, sets_salt: bool) -> Self {
        self.is_exact &= sets_salt || !prompt.has_extra_key;
        let max_blocks = prompt.max_cached_tokens.and_then(|tokens| tokens.checked_div(scheme.block_tokens));
        if let Some(usable) = max_blocks.and_then(|blocks| self.blocks.get(..blocks as usize)) {
            self.blocks = usable.into();
            self.is_complete = false;
        }
        self
    }

    /// True if the index shows all that an engine with events has cached of the sequence.
    pub(crate) fn is_covered_by_index(&self) -> bool {
        self.is_exact && !self.has_skipped_turns
    }

    /// Describes a tokenized sequence whose text is `bytes` long.
    pub(crate) fn of_tokens(tokens: &Tokens, scheme: &BlockScheme, salt: &str, bytes: usize) -> Self {
        let count = u32::try_from(tokens.ids.len()).unwrap_or(u32::MAX);
        Self {
            blocks: scheme.blocks(tokens, salt),
            tokens: if tokens.is_complete { count } else { count.max(Self::of_size(bytes).tokens) },
            is_complete: tokens.is_complete,
            is_exact: tokens.is_exact,
            has_skipped_turns: false,
        }
    }
}

/// The result of tokenizing a prompt.
#[derive(Copy, Clone, Debug)]
pub(crate) struct Tokenized {
    pub(crate) tokens: u32,
    /// Leading tokens that it has in common with its previous turn, in whole blocks, if that turn has further blocks.
    pub(crate) unchanged_tokens: Option<u32>,
}

/// The result of identifying a prompt.
#[derive(Debug, Default)]
pub(crate) struct Identified {
    /// One for each sequence.
    pub(crate) sequences: Vec<PromptBlocks>,
    /// The exact tokens of the first sequence, if they were found for this request.
    pub(crate) tokens: Option<Tokens>,
    /// Set if the prompt has one sequence, which was tokenized exactly.
    pub(crate) tokenized: Option<Tokenized>,
    /// Task that is still tokenizing the prompt.
    pub(crate) rest: Option<JoinHandle<Option<Self>>>,
}

/// How much the tokens of a prompt matter.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// Not at all, since no candidate reports its cache.
    None,
    /// They can't change the choice, so the request doesn't wait for an engine. They serve later turns and the journal.
    Later,
    /// They are matched in the index to choose the engine.
    Choice,
    /// The caller also gets the length of the match, so no turn of a short conversation is skipped.
    Prediction,
    /// The caller waits for them.
    TokenIds,
}

/// What the caller of a request asks of its identification.
#[derive(Copy, Clone)]
pub(crate) struct Demand {
    pub(crate) need: Need,
    /// When the caller gives up.
    pub(crate) deadline: Option<Instant>,
    /// The id that all calls of a gateway for one request have.
    pub(crate) gateway_id: Option<NonZeroU64>,
}

/// How much of a prompt the index is expected to show on the replica that receives it.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Coverage {
    Whole,
    /// The replica doesn't report all blocks, or some turns weren't tokenized.
    Partial,
    /// The replica reports its blocks, but the node may not know their tokens; see [`Sighting::Unseen`].
    Unseen,
}

/// Recognizes the prompts of all tenants, within one limit of memory.
pub(crate) struct Identifier {
    pub(crate) tokenizer: PromptTokenizer,
    pub(crate) accuracy: Accuracy,
    turns: Arc<Turns>,
    placements: Placements,
    recent: RecentPrompts,
    /// The gateways' ids of the requests that other nodes have begun to tokenize.
    tokenized_elsewhere: FixedRecent<u64, Instant, MAX_SHARED_WORK>,
    outbox: Outbox,
    metrics: Arc<RouterMetrics>,
}

impl Identifier {
    pub(crate) fn new(
        tokenizer: PromptTokenizer,
        metrics: Arc<RouterMetrics>,
        outbox: Outbox,
        memory: MemoryLimits,
    ) -> Self {
        let turns = Arc::new(Turns::new(memory.turn_bytes(), outbox.clone()));
        Self {
            tokenizer,
            accuracy: Accuracy::new(outbox.clone()),
            turns,
            placements: Placements::new(memory.placement_bytes()),
            recent: RecentPrompts::default(),
            tokenized_elsewhere: FixedRecent::default(),
            outbox,
            metrics,
        }
    }

    /// Identifies a prompt that has sequences. Never fails: at worst only their sizes are known. `is_missing`
    /// returns whether the index lacks so much of a known sequence that the sequence should be tokenized again.
    pub(crate) async fn identify(
        &self,
        target: impl FnOnce() -> Target,
        scheme: &BlockScheme,
        prompt: &Arc<Prompt>,
        demand: Demand,
        now_us: u64,
        is_missing: impl Fn(&PromptBlocks) -> bool,
    ) -> Identified {
        let Demand { need, deadline, gateway_id } = demand;
        let turns = Arc::clone(&self.turns);
        let given = |sequence: &Sequence| match &sequence.content {
            Content::TokenIds(ids) => Some(Tokens::exact(Arc::clone(ids)).truncated(prompt.truncation)),
            _ => None,
        };
        if let Some(tokens) = prompt.sequences.iter().map(given).collect() {
            return remember(&turns, scheme, prompt, tokens);
        }
        let mut sequences = Vec::with_capacity(prompt.sequences.len());
        let mut is_enough = need != Need::TokenIds;
        let mut is_refresh_due = false;
        let mut is_new_question = false;
        for sequence in &prompt.sequences {
            let recognized = self.recognize(scheme, prompt, sequence, now_us);
            let is_short_prediction = need == Need::Prediction && recognized.known.tokens < SHORT_PROMPT_TOKENS;
            is_enough &= recognized.is_enough && !(recognized.is_new_question && is_short_prediction);
            is_refresh_due |= recognized.is_refresh_due || is_short_prediction;
            is_new_question |= recognized.is_new_question;
            sequences.push(recognized.known);
        }
        // An engine has a prefix of a prompt that continues a stored response, and can't render it for others.
        let is_useless = need == Need::None || prompt.is_text_released || prompt.previous_response_id.is_some();
        if is_useless || is_enough && sequences.iter().all(|known| known.is_complete) {
            return Identified { sequences, ..Identified::default() };
        }

        let time_left = deadline.map_or(Duration::MAX, |at| at.saturating_duration_since(Instant::now()));
        let wait = if need == Need::TokenIds { Duration::MAX } else { self.tokenizer.max_wait(prompt.body.len()) };
        let wait = wait.min(time_left - ANSWER_TIME.min(time_left / 2));
        let shared_id = gateway_id.map(NonZeroU64::get).filter(|_| is_shared_work(prompt));
        if shared_id.is_some_and(|id| self.is_tokenized_elsewhere(id)) {
            let found = tokio::time::timeout(wait, self.await_turn(scheme, prompt, now_us)).await;
            return Identified { sequences: found.unwrap_or(sequences), ..Identified::default() };
        }

        let target = target();
        // SGLang omits the tools that `tool_choice` excludes, so the previous turn may have another beginning.
        let has_turn_options = prompt.conversation().is_some_and(|chat| !chat.turn_options.is_empty());
        let is_enough = is_enough && (!has_turn_options || target.prepares_chats_like_node());
        let (tokens, is_local) = self.tokenizer.tokenize(target, Arc::clone(prompt), need == Need::TokenIds);
        if is_enough && !is_local && !is_refresh_due && !sequences.iter().any(is_missing) {
            return Identified { sequences, ..Identified::default() };
        }
        if let Some(id) = shared_id.filter(|_| !is_local || self.tokenizer.workers().has_idle_thread()) {
            self.outbox.publish("", || Kind::Tokenizing(id));
        }
        let scheme = scheme.clone();
        let prompt = Arc::clone(prompt);
        let is_in_background = (is_enough || need == Need::Later) && !is_local;
        // Tokenization continues after the request is routed, so that the next turn finds its prefix.
        let mut work = tokio::spawn(async move {
            if is_in_background && is_new_question {
                tokio::time::sleep(HEAD_START).await;
            }
            Some(remember(&turns, &scheme, &prompt, tokens.await?))
        });
        if is_in_background {
            return Identified { sequences, tokens: None, tokenized: None, rest: Some(work) };
        }
        let started = Instant::now();
        let found = tokio::time::timeout(wait, &mut work).await;
        self.metrics.add_tokenization(started.elapsed(), !matches!(found, Ok(Ok(Some(_)))));
        let rest = match found {
            Ok(Ok(Some(found))) => return found,
            Ok(_) => None,
            Err(_) => Some(work),
        };
        Identified { sequences, tokens: None, tokenized: None, rest }
    }

    /// Waits until another node has shared all blocks of a prompt.
    async fn await_turn(&self, scheme: &BlockScheme, prompt: &Prompt, now_us: u64) -> Vec<PromptBlocks> {
        loop {
            let recognize = |sequence| self.recognize(scheme, prompt, sequence, now_us).known;
            let sequences: Vec<_> = prompt.sequences.iter().map(recognize).collect();
            if sequences.iter().all(|known| known.is_complete) {
                return sequences;
            }
            tokio::time::sleep(SHARED_WORK_INTERVAL).await;
        }
    }

    /// Records that another node has begun to tokenize the prompt of a gateway's request.
    pub(crate) fn hear_tokenizing(&self, gateway_id: u64) {
        self.tokenized_elsewhere.insert(gateway_id, Instant::now());
    }

    pub(crate) fn is_tokenized_elsewhere(&self, gateway_id: u64) -> bool {
        self.tokenized_elsewhere.get(&gateway_id).is_some_and(|at| at.elapsed() < SHARED_WORK_TIME)
    }

    /// Describes a sequence without tokenizing it.
    fn recognize(&self, scheme: &BlockScheme, prompt: &Prompt, sequence: &Sequence, now_us: u64) -> Recognized {
        let found = self.turns.find(scheme.scope_of_turns(), sequence, scheme.block_tokens);
        let Some(mut recognized) = found.filter(|_| prompt.truncation.is_none()) else {
            return Recognized::unknown(sequence);
        };
        let is_placed = |bytes| self.placements.longest(scheme.scope, &sequence.digests, bytes, now_us).is_some();
        // A skipped turn may also be repeated, or be continued without its answer.
        recognized.known.has_skipped_turns |= recognized.tokenized_bytes.is_some_and(|bytes| is_placed(bytes + 1));
        // Only tokens can locate a turn that has bypassed prefixd, or whose placement has expired.
        if recognized.skipped_turn_bytes.is_some_and(|bytes| !is_placed(bytes)) {
            recognized.is_enough = false;
            recognized.known.is_exact = false;
        }
        recognized
    }

    /// The replicas that received a prefix of a sequence.
    pub(crate) fn placements(&self, scheme: &BlockScheme, sequence: &Sequence, now_us: u64) -> Vec<SentPrefix> {
        self.placements.find(scheme.scope, &sequence.digests, now_us)
    }

    /// The share of a sequence's text that the latest prompt of a replica began with, if the replica keeps no other.
    pub(crate) fn share_of_latest(&self, scheme: &BlockScheme, sequence: &Sequence, replica: &str) -> f64 {
        self.placements.share_of_latest(scheme.scope, &sequence.digests, replica).unwrap_or(0.0)
    }

    /// Where the previous turn of a sequence went; `None` if the sequence begins a conversation, or none is remembered.
    pub(crate) fn previous_turn(&self, scheme: &BlockScheme, sequence: &Sequence, now_us: u64) -> Option<PreviousTurn> {
        let digests = &sequence.digests;
        let min_bytes = match &sequence.content {
            Content::Chat(chat) => {
                let mut since_question =
                    chat.shapes.iter().enumerate().skip_while(|(_, message)| message.role != Role::User);
                let (first_answer, _) = since_question.find(|(_, message)| message.role == Role::Assistant)?;
                digests.chain.iter().find(|at| at.messages >= Some(first_answer))?.bytes
            }
            // A text has no turns, so it continues the prompt with which it shares its first half.
            Content::Text(_) | Content::TokenIds(_) => digests.end.bytes / 2,
        };
        self.placements.longest(scheme.scope, digests, min_bytes, now_us)
    }

    /// Records that a replica gets a prompt. `known` has the blocks of each sequence; if it is empty, the prompt isn't
    /// added to the replica's latest prompts. Returns the placements, for [`Identifier::withdraw`].
    pub(crate) fn record(
        &self,
        scheme: &BlockScheme,
        prompt: &Prompt,
        known: &[PromptBlocks],
        replica: &Replica,
        coverage: Coverage,
        now_us: u64,
    ) -> Placed {
        let scope = scheme.scope;
        let sighting = if coverage == Coverage::Unseen { Sighting::Unseen } else { Sighting::Pending };
        let mut placed = Placed::new(Arc::clone(&replica.key), now_us, sighting);
        if replica.engine.kind().profile().keeps_only_latest_prompt {
            self.placements.record_latest(scope, &mut placed, now_us);
        }
        for sequence in &prompt.sequences {
            self.placements.record(scope, &sequence.digests, &mut placed, now_us);
        }
        for (sequence, known) in prompt.sequences.iter().zip(known) {
            self.record_recent(scheme, sequence, known, replica);
        }
        let message = || Kind::Placements(placed.message(now_us));
        // Without the index, only the placements lead the next turn to the replica, and that turn may follow at once.
        if coverage == Coverage::Whole {
            self.outbox.publish_deferred("", message);
        } else {
            self.outbox.publish("", message);
        }
        placed
    }

    /// Adds a sequence to the latest prompts of a replica. No later request needs the blocks of token ids, so they are
    /// stored for this replica, and only until they leave its list.
    fn record_recent(&self, scheme: &BlockScheme, sequence: &Sequence, known: &PromptBlocks, replica: &Replica) {
        let is_token_ids = matches!(sequence.content, Content::TokenIds(_));
        let mut key = turns::last_key(scheme.scope_of_turns(), &sequence.digests);
        if is_token_ids {
            // Each replica has its own entry, so that removing it doesn't affect another replica with the same prompt.
            key.1 ^= xxh3_128(replica.key.as_bytes());
            if known.is_exact {
                self.turns.insert_token_ids(key, known.clone());
            }
        }
        let sent = Sent { adapter: Arc::clone(&scheme.adapter), key, is_token_ids };
        let displaced = self.recent.record(&(Arc::clone(&scheme.tenant), Arc::clone(&replica.key)), sent);
        if let Some(displaced) = displaced.filter(|displaced| displaced.is_token_ids) {
            self.turns.remove_token_ids(&displaced.key);
        }
    }

    /// Takes back, on all nodes, the placements of a prompt that its replica has failed.
    pub(crate) fn withdraw(&self, placed: &Placed) {
        _ = placed.outcome.set(Outcome::Dropped);
        let message = live::Placements { withdrawn: true, ..placed.message(0) };
        self.hear_placements(&message, 0);
        self.outbox.publish("", || Kind::Placements(message));
    }

    /// Records on all nodes whether the index has shown the blocks of a prompt.
    pub(crate) fn record_sighting(&self, placed: &Placed, sighting: Sighting, now_us: u64) {
        let news = self.placements.record_sighting(placed, sighting, now_us);
        if !news.is_empty() {
            self.outbox.publish_deferred("", || Kind::Placements(news.message(now_us)));
        }
    }

    /// False if the index has shown all prompts that the nodes have tokenized, or is about to.
    pub(crate) fn may_have_unseen(&self, now_us: u64) -> bool {
        self.placements.may_be_unseen(now_us)
    }

    /// Visits all placements, in messages of limited size.
    pub(crate) fn visit_placements(&self, now_us: u64, visit: impl FnMut(live::Placements)) {
        self.placements.for_each_message(now_us, visit);
    }

    /// Records where another node has sent prompts.
    pub(crate) fn hear_placements(&self, message: &live::Placements, now_us: u64) {
        for placement in &message.placements {
            if message.withdrawn {
                self.placements.withdraw(placement);
            } else {
                self.placements.hear(placement, now_us);
            }
        }
    }

    /// Remembers a turn that another node has tokenized. `None` if it can't be used.
    pub(crate) fn hear_turn(&self, turn: &live::Turn) -> Option<()> {
        self.turns.hear(turn)
    }

    /// Adapter and exact blocks of the latest prompts of a replica.
    pub(crate) fn recent_prompts(&self, tenant: &Arc<str>, replica: &Arc<str>) -> Vec<(Arc<str>, Arc<[u64]>)> {
        let prompts = self.recent.of(&(Arc::clone(tenant), Arc::clone(replica))).into_iter();
        prompts
            .filter_map(|sent| Some((sent.adapter, self.turns.get(&sent.key).filter(|known| known.is_exact)?.blocks)))
            .collect()
    }
}

/// True if a prompt is so long that only one node should tokenize it, and the other nodes will get all its blocks.
fn is_shared_work(prompt: &Prompt) -> bool {
    let is_text = prompt.conversation().is_some_and(|chat| chat.first_media().is_none());
    prompt.body.len() >= SHARED_WORK_BYTES && is_text && turns::is_continuable(prompt)
}

fn read_digest(bytes: &[u8]) -> Option<Digest> {
    bytes.try_into().ok().map(Digest::from_be_bytes)
}

/// Hashes the first sequences of a prompt, and remembers those that were tokenized. The length of the others is
/// estimated from theirs.
fn remember(turns: &Turns, scheme: &BlockScheme, prompt: &Prompt, tokens: Vec<Tokens>) -> Identified {
    let mut sequences = Vec::new();
    let mut bytes = 0;
    let mut count = 0;
    let mut tokenized = None;
    for (sequence, tokens) in prompt.sequences.iter().zip(&tokens) {
        let known = PromptBlocks::of_tokens(tokens, scheme, &prompt.cache_salt, sequence.digests.end.bytes);
        bytes += sequence.digests.end.bytes;
        count += known.tokens as usize;
        let unchanged_tokens = match sequence.content {
            Content::TokenIds(_) => None,
            _ => turns.insert(scheme.scope_of_turns(), prompt, sequence, tokens, known.clone(), scheme.block_tokens),
        };
        if prompt.sequences.len() == 1 && known.is_exact && known.is_complete {
            tokenized = Some(Tokenized { tokens: known.tokens, unchanged_tokens });
        }
        sequences.push(known);
    }
    let others = prompt.sequences.iter().skip(tokens.len()).map(|sequence| sequence.digests.end.bytes);
    sequences.extend(others.map(|size| PromptBlocks::of_size(size * count * BYTES_PER_TOKEN / bytes.max(1))));
    let tokens = tokens.into_iter().next().filter(|first| first.is_exact);
    Identified { sequences, tokens, tokenized, rest: None }
}
