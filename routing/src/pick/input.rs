//! What a ledger is told: requests, their candidates, their progress, and the load reports of engines.

use std::str::FromStr;
use std::sync::Arc;

/// Most tokens that count for a request until the index shows that its engine works on it.
pub(super) const MAX_UNPROVEN_TOKENS: u32 = 128 << 10;
/// Older reports are ignored.
const REPORT_VALID_US: u64 = 5_000_000;
/// Time after which a waiting request is overdue.
const OVERDUE_US: u64 = 120_000_000;
/// Blocks at the beginning of a prompt that are all marks, and the tokens between two later marks.
const DENSE_MARKS: usize = 32;
const MARK_TOKENS: u32 = 256;

/// Phases of a request that an engine works on.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Role {
    /// Prefill and decode.
    Both,
    /// Prefill only.
    Prefill,
    /// Decode only.
    Decode,
}

impl Role {
    /// The name that operators use.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Both => "both",
            Self::Prefill => "prefill",
            Self::Decode => "decode",
        }
    }
}

impl FromStr for Role {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let found = [Self::Both, Self::Prefill, Self::Decode].into_iter().find(|role| role.as_str() == name);
        found.ok_or_else(|| format!("{name:?} is not a role: use prefill, decode or both"))
    }
}

/// Load that an engine reported.
#[derive(Copy, Clone, Debug, PartialEq)]
pub struct LoadReport {
    /// Time of the report in microseconds.
    pub reported_us: u64,
    /// Requests that wait in the engine's queue.
    pub waiting_requests: u32,
    /// Requests that it works on.
    pub running_requests: u32,
    /// Tokens in the KV cache that belong to them.
    pub running_tokens: f64,
}

impl LoadReport {
    /// True if the engine has nothing to do.
    pub fn is_idle(&self) -> bool {
        self.waiting_requests == 0 && self.running_requests == 0
    }

    /// False if the report is too old to say anything about the engine.
    pub fn is_valid(&self, now_us: u64) -> bool {
        now_us <= self.reported_us + REPORT_VALID_US
    }
}

/// Id of a request in the whole cluster.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId {
    /// Random id of the process that got the request.
    pub origin: u64,
    /// Number of the request there.
    pub number: u64,
}

/// A beginning of a prompt. Two prompts with an equal mark are equal up to there.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Mark {
    /// Its length.
    pub tokens: u32,
    /// Hash of its last block, or a digest of its text.
    pub hash: u64,
}

impl Mark {
    /// The marks of a prompt with these blocks: a sample that is the same for all prompts, and the last block.
    pub fn of_blocks(blocks: &[u64], block_tokens: u32) -> Arc<[Self]> {
        let stride = (MARK_TOKENS / block_tokens.max(1)).max(1) as usize;
        let is_mark = |count: usize| count <= DENSE_MARKS || count.is_multiple_of(stride) || count == blocks.len();
        let mark =
            |(hash, count): (&u64, usize)| Self { tokens: block_tokens.saturating_mul(count as u32), hash: *hash };
        blocks.iter().zip(1..).filter(|(_, count)| is_mark(*count)).map(mark).collect()
    }
}

/// What the marks of a prompt are.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub enum MarkKind {
    /// Digests of its text, with estimated lengths.
    #[default]
    Digests,
    /// Blocks at its beginning.
    FirstBlocks,
    /// Blocks up to its last full one, so that the index shows when it is computed.
    AllBlocks,
}

/// A request that needs an engine.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Request {
    /// Id.
    pub id: RequestId,
    /// Tokens of the prompt, at least 1.
    pub tokens: u32,
    /// Beginnings of the prompt, the shortest first.
    pub marks: Arc<[Mark]>,
    /// What the marks are.
    pub mark_kind: MarkKind,
    /// Adapter under which the index has the blocks; empty for the base model.
    pub adapter: Arc<str>,
    /// Decides ties. It is the same for all turns of a conversation.
    pub conversation: u64,
    /// Tokens of the system prompt and the tools, if the request is the first turn of an agent; otherwise 0.
    pub preamble_tokens: u32,
    /// The room that it asks for in a cache.
    pub claim: Claim,
}

/// What admission knows of a request. The default asks for no room.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Claim {
    /// Beginnings of the prompt, about 512 tokens apart, the shortest first. Unlike blocks, they need no tokenizer.
    pub outline: Arc<[Mark]>,
    /// Tokens of the prompt.
    pub tokens: u32,
    /// Identifies the request while it waits.
    pub digest: u64,
    /// Hash of its pool and its model, which have one queue.
    pub pool: u64,
    /// Hash of its client.
    pub client: u64,
    /// Higher ones go first.
    pub priority: u8,
    /// True if admission control is on for it.
    pub may_wait: bool,
    /// Time that it has waited, in microseconds.
    pub waited_us: u64,
}

impl Claim {
    /// True if long-running conversations give up their place for the request.
    pub(super) fn is_overdue(&self) -> bool {
        self.priority > 0 || self.waited_us >= OVERDUE_US
    }
}

/// Engine that may get a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// Name of the engine.
    pub engine: Arc<str>,
    /// Its role.
    pub role: Role,
    /// True if the index shows what the engine computes.
    pub reports_cache: bool,
    /// Leading tokens of the prompt that the engine has, in any tier.
    pub cached_tokens: u32,
    /// Time to load those of them that aren't on the GPU, as the tokens that could be computed in it.
    pub load_tokens: u32,
    /// What the engine could pull from a peer.
    pub pull: Pull,
    /// Tokens that it can keep for conversations; 0 if that isn't known.
    pub capacity_tokens: u32,
    /// Its limit of concurrent requests.
    pub slots: Slots,
    /// How its prefills are ordered.
    pub order: Order,
}

/// A prefix that an engine could copy from a peer instead of computing it. The default is no such prefix.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct Pull {
    /// Leading tokens of the prompt that the best peer can provide.
    pub tokens: u32,
    /// Estimated time to pull the tokens that the engine lacks, in microseconds.
    pub time_us: u32,
}

/// What decides the wait on an engine that runs only a few requests at once. The default is an engine without a limit.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct Slots {
    /// Requests that can run at once; 0 for no limit.
    pub count: u32,
    /// True if the engine got the previous turn of the request's conversation.
    pub has_previous_turn: bool,
    /// True if the engine would first have to load the model.
    pub must_load_model: bool,
}

/// A request with its engine. It has all that another node needs to count the request.
#[derive(Clone, Debug, PartialEq)]
pub struct Booking {
    /// The request, with only the marks that the engine lacked.
    pub request: Request,
    /// Engine that computes the prompt.
    pub engine: Arc<str>,
    /// Engine that generates the answer, if that is another one.
    pub decoder: Option<Arc<str>>,
    /// Tokens that the engine has to compute.
    pub uncached: u32,
    /// True if the engine first pulls a prefix, which isn't part of `uncached`.
    pub pulls: bool,
    /// True if the index shows what the engine computes.
    pub reports_cache: bool,
    /// [`Candidate::capacity_tokens`] of the engine that generates the answer.
    pub capacity_tokens: u32,
    /// See [`Candidate::order`].
    pub order: Order,
}

/// How the prefills of an engine are ordered.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub enum Order {
    /// The router doesn't influence the order.
    #[default]
    Unchanged,
    /// The proxy holds long prompts until the engine is about to run out of work.
    Held,
    /// The engine orders its queue by the priorities of the requests.
    Priority,
}

/// The state of a deferred prompt.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct Deferral {
    /// Its deadline in cluster time.
    pub deadline_us: u64,
    /// Tokens that aren't known to be computed.
    pub remaining_tokens: u32,
    /// The part of the remaining tokens that hasn't been sent.
    pub unsent_tokens: u32,
    /// Sum of the lengths of the slices that have been sent. The engine's metrics count that many additional cache hits.
    pub repeated_tokens: u64,
}

/// What has become of a request.
#[derive(Clone, Debug, PartialEq)]
pub enum Progress {
    /// The marks are known up to the last block, so that the end of the prefill can be recognized in the index.
    Tokenized(Arc<[Mark]>),
    /// The origin will tell when the request has ended.
    Followed,
    /// The origin sees no more of the request, which may go on.
    Unfollowed,
    /// The proxy holds the request, or sends its prompt in slices.
    Deferred(Deferral),
    /// The engine has the request that was deferred.
    Released,
    /// The first token of a stream has arrived.
    FirstToken,
    /// The engine didn't work on the request.
    Rejected,
    /// The engine answered with an error, or not at all. The request still counts as sent there, so that an engine that
    /// fails quickly doesn't look idle.
    Failed,
    /// The request is no longer in flight.
    Ended,
}
