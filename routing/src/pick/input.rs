//! Inputs of the ledger: requests, their candidates, their progress, and the load reports of replicas.

use crate::pick::policy::{Policy, Session};
use std::str::FromStr;
use std::sync::Arc;

/// Maximum number of tokens charged for a request until the index confirms that its replica is computing it.
pub(super) const MAX_UNPROVEN_TOKENS: u32 = 128 << 10;
/// Maximum number of tokens charged for a request whose blocks the index won't show, so that its rejection would go
/// unnoticed.
pub(super) const MAX_UNSEEN_TOKENS: u32 = 8_192;
/// A counter of steps or tokens that rises by more between two readings is considered faulty.
const MAX_NEW_WORK: f64 = 1e7;
/// Age above which a load report is ignored.
const REPORT_VALID_US: u64 = 5_000_000;
/// Time after which a waiting request is overdue.
const OVERDUE_US: u64 = 120_000_000;
/// Each of this many leading blocks of a prompt gets a hashed prefix.
const DENSE_PREFIXES: usize = 32;
/// Distance between the later hashed prefixes, in tokens.
const PREFIX_STRIDE_TOKENS: u32 = 256;

/// Phases of a request that a replica works on.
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

/// Load that a replica reported.
#[derive(Copy, Clone, Debug, Default, PartialEq)]
pub struct LoadReport {
    /// Time of the report in microseconds.
    pub reported_us: u64,
    /// Requests that wait in the replica's queue.
    pub waiting_requests: u32,
    /// Requests that the replica works on.
    pub running_requests: u32,
    /// Tokens in the KV cache that the running requests hold.
    pub running_tokens: f64,
}

impl LoadReport {
    /// Running and waiting requests.
    pub(super) fn requests(&self) -> f64 {
        f64::from(self.running_requests) + f64::from(self.waiting_requests)
    }

    /// Mean tokens that a running request holds.
    pub(super) fn tokens_per_request(&self) -> f64 {
        self.running_tokens / f64::from(self.running_requests.max(1))
    }

    /// True if the replica has nothing to do.
    pub fn is_idle(&self) -> bool {
        self.waiting_requests == 0 && self.running_requests == 0
    }

    /// False if the report is too old to say anything about the replica.
    pub fn is_valid(&self, now_us: u64) -> bool {
        now_us <= self.reported_us + REPORT_VALID_US
    }
}

/// The metrics of a replica, as this node has read them; `None` for values that its engine doesn't report.
#[derive(Copy, Clone, Debug, Default, PartialEq)]
pub struct Reading {
    /// The load, with the time of the reading.
    pub load: LoadReport,
    /// Number of the waiting requests that wait for a KV transfer instead of a slot or memory.
    /// They may already hold their memory.
    pub blocked_requests: u32,
    /// The counters of the work since the engine started.
    pub work: Option<WorkCounters>,
    /// Size of the KV cache in tokens.
    pub cache_tokens: Option<f64>,
    /// Requests that can run at once.
    pub max_running: Option<u32>,
    /// Adapters that can run at once.
    pub adapter_places: Option<u32>,
    /// Tokens of the context that all slots share.
    pub shared_context_tokens: Option<u32>,
}

/// Cumulative counters of a replica's work.
#[derive(Copy, Clone, Debug, PartialEq)]
pub struct WorkCounters {
    /// Steps of the scheduler, if the engine counts them.
    pub steps: Option<f64>,
    /// Output tokens.
    pub generated_tokens: f64,
    /// Prompt tokens that weren't cached.
    pub computed_tokens: f64,
}

impl WorkCounters {
    /// The work since an earlier reading; `None` if the engine has restarted in between, or a counter is implausible.
    pub(super) fn since(self, earlier: Self) -> Option<Self> {
        let steps = self.steps.zip(earlier.steps).map(|(now, before)| now - before);
        let generated_tokens = self.generated_tokens - earlier.generated_tokens;
        let computed_tokens = (self.computed_tokens - earlier.computed_tokens).max(0.0);
        let changes = [steps.unwrap_or(0.0), generated_tokens, computed_tokens];
        let is_plausible = changes.iter().all(|change| (0.0..MAX_NEW_WORK).contains(change));
        is_plausible.then_some(Self { steps, generated_tokens, computed_tokens })
    }
}

/// Id of a request in the whole cluster.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId {
    /// Random id of the process that received the request.
    pub origin: u64,
    /// Sequence number of the request within that process.
    pub number: u64,
}

/// A prefix of a prompt. Two prompts with an equal hashed prefix are equal up to its end.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct HashedPrefix {
    /// Length of the prefix in tokens.
    pub tokens: u32,
    /// Hash of its last block, or a digest of its text.
    pub hash: u64,
}

impl HashedPrefix {
    /// The hashed prefixes of a prompt with these block hashes, the shortest first. They end at the same positions for
    /// all prompts, and at the prompt's last block.
    pub fn of_blocks(blocks: &[u64], block_tokens: u32) -> Arc<[Self]> {
        let stride_blocks = (PREFIX_STRIDE_TOKENS / block_tokens.max(1)).max(1) as usize;
        let mut prefixes = Vec::new();
        for (position, hash) in blocks.iter().enumerate() {
            let length = position + 1;
            if length <= DENSE_PREFIXES || length.is_multiple_of(stride_blocks) || length == blocks.len() {
                prefixes.push(Self { tokens: block_tokens.saturating_mul(length as u32), hash: *hash });
            }
        }
        prefixes.into()
    }
}

/// The hashed prefixes that are longer than `tokens`. `prefixes` must be sorted by length.
pub(super) fn prefixes_after(prefixes: &[HashedPrefix], tokens: u32) -> &[HashedPrefix] {
    &prefixes[prefixes.partition_point(|prefix| prefix.tokens <= tokens)..]
}

/// How the prefixes of a prompt were hashed.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub enum PrefixKind {
    /// Digests of the prompt's text, with estimated lengths.
    #[default]
    Digests,
    /// Hashes of the leading blocks. The rest of the prompt is not tokenized.
    FirstBlocks,
    /// Hashes of all full blocks, so that the index shows when the prompt is computed.
    AllBlocks,
}

/// A request that needs a replica.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Request {
    /// Identifies the request on all nodes.
    pub id: RequestId,
    /// Tokens of all prompts, at least 1.
    pub tokens: u32,
    /// Number of its prompts, which is above 1 for a batch; 0 counts as 1.
    pub prompts: u32,
    /// Number of answers that the request asks for, to all prompts together; 0 counts as 1.
    pub answers: u32,
    /// The client's limit for the tokens of an answer; 0 if it has none.
    pub max_answer_tokens: u32,
    /// Prefixes of the prompt, the shortest first.
    pub prefixes: Arc<[HashedPrefix]>,
    /// How `prefixes` were hashed.
    pub prefix_kind: PrefixKind,
    /// Adapter under which the index has the blocks; empty for the base model.
    pub adapter: Arc<str>,
    /// A hash that is the same for all turns of a conversation. It decides ties if `prefixes` is empty.
    pub conversation: u64,
    /// Tokens of the system prompt and the tools, if the request is the first turn of an agent; otherwise 0.
    pub system_prompt_tokens: u32,
    /// What the queue and the reservations know of the request.
    pub claim: Claim,
}

/// A request's claim on cache capacity and on a position in the queue. The default claims nothing.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Claim {
    /// Prefixes of the prompt, about 512 tokens apart, the shortest first. Unlike blocks, they need no tokenizer.
    pub outline: Arc<[HashedPrefix]>,
    /// Tokens of the prompt.
    pub tokens: u32,
    /// Identifies the request in the queue; 0 for the default claim.
    pub digest: u64,
    /// Hash of the pool and the model. Requests compete only with requests that have the same hash.
    pub pool: u64,
    /// Hash of the client's API key.
    pub client: u64,
    /// Requests with a higher priority are admitted first. An ordinary request has 0, and the maximum is 255.
    pub priority: i32,
    /// The client's share of a saturated pool, relative to other clients; 0 counts as 1.
    pub weight: u16,
    /// True if the request can be held.
    pub may_wait: bool,
    /// The request is refused instead of held if this many requests wait ahead of it; `None` for no limit.
    pub max_ahead: Option<u32>,
    /// True if the settings define several keys or priorities, so that the pool counts as shared from the start.
    pub has_rivals: bool,
    /// How the replica is chosen.
    pub policy: Policy,
    /// The request's session, if [`Policy::Sticky`] is the pool's policy or the baseline of a running comparison.
    pub session: Session,
    /// Time that the request has waited, in microseconds.
    pub waited_us: u64,
}

impl Claim {
    /// The API key that the request is charged to; `None` for the default claim of a request that computes nothing.
    pub(super) fn key(&self) -> Option<u64> {
        (self.digest != 0).then_some(self.client)
    }

    /// The arrival time of the request, if its wait ends at `now_us`.
    pub(crate) fn arrived_us(&self, now_us: u64) -> u64 {
        now_us.saturating_sub(self.waited_us)
    }

    /// True if the request has waited so long that long-running conversations give up their reservations for it.
    pub(super) fn is_overdue(&self) -> bool {
        self.waited_us >= OVERDUE_US
    }
}

/// A replica that may receive a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// Name of the replica.
    pub replica: Arc<str>,
    /// The phases that the replica would run for this request.
    pub role: Role,
    /// True if the replica reports its cache to the index.
    pub reports_cache: bool,
    /// Leading tokens of the prompt that the replica has, in any tier.
    pub cached_tokens: u32,
    /// Time to load the cached tokens that aren't on the GPU, expressed in computed tokens.
    pub load_tokens: u32,
    /// The prefix that the replica could pull from a peer.
    pub pull: Pull,
    /// Tokens that the replica can keep cached for conversations; 0 if that isn't known.
    pub capacity_tokens: u32,
    /// The replica's limit of concurrent requests.
    pub slots: Slots,
    /// How the replica's prefills are ordered.
    pub order: Order,
}

/// A prefix that a replica could copy from a peer instead of computing it. The default is no such prefix.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct Pull {
    /// Leading tokens of the prompt that the best peer can provide.
    pub tokens: u32,
    /// Estimated time to pull the tokens that the replica lacks, in microseconds.
    pub time_us: u32,
}

/// The slots of a replica that runs only a few requests at once. The default is a replica without a limit.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct Slots {
    /// Requests that can run at once; 0 for no limit.
    pub count: u32,
    /// True if the replica got the previous turn of the request's conversation.
    pub has_previous_turn: bool,
    /// True if the replica would first have to load the model.
    pub must_load_model: bool,
}

/// The assignment of a request to a replica, with all data that peers need for their ledgers.
#[derive(Clone, Debug, PartialEq)]
pub struct Assignment {
    /// The request, with only the hashed prefixes that the replica lacked.
    pub request: Request,
    /// Replica that computes the prompt.
    pub replica: Arc<str>,
    /// Replica that generates the answer, if the prefill is separate.
    pub decoder: Option<Arc<str>>,
    /// Tokens that the replica has to compute.
    pub uncached: u32,
    /// True if the replica first pulls a prefix, which isn't part of `uncached`.
    pub pulls: bool,
    /// True if the replica reports its cache to the index.
    pub reports_cache: bool,
    /// [`Candidate::capacity_tokens`] of the replica that generates the answer.
    pub capacity_tokens: u32,
    /// See [`Candidate::order`].
    pub order: Order,
}

impl Assignment {
    /// The replica that generates the answer, and therefore holds the request until its end.
    pub(super) fn holder(&self) -> &Arc<str> {
        self.decoder.as_ref().unwrap_or(&self.replica)
    }
}

/// How the prefills of a replica are ordered.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub enum Order {
    /// The router doesn't influence the order.
    #[default]
    Unchanged,
    /// The queue holds long prompts until the replica is about to run out of work.
    Held,
}

/// A change in the state of a request.
#[derive(Clone, Debug, PartialEq)]
pub enum Progress {
    /// The hashed prefixes are known up to the last block, so that the end of the prefill can be recognized in the
    /// index.
    Tokenized(Arc<[HashedPrefix]>),
    /// The origin tracks the response, and will publish its end.
    Tracked,
    /// Like `Tracked`, but the request becomes untracked unless this is repeated before its lease expires.
    Leased,
    /// The origin can no longer observe the request, which may still be running.
    Untracked,
    /// The first token of a stream has arrived.
    FirstToken,
    /// The replica didn't work on the request.
    Rejected,
    /// The replica answered with an error, or not at all. The request still counts as sent there, so that a replica
    /// that fails quickly doesn't look idle.
    Failed,
    /// The request is no longer in flight.
    Ended,
}
