//! The settings of admission control, and the claim with which a request asks [`crate::pick`] for admission.

use crate::Reason;
use crate::engines::client_keys::Validity;
use crate::engines::trace::OUTLINE_BYTES;
use crate::keys::ClientId;
use crate::pick::{Claim, HashedPrefix, Wait};
use crate::request::prompt::{Checkpoint, Digests};
use crate::router::waiter::WaitTime;
use axum::http::{HeaderMap, HeaderName};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Maximum number of hashed prefixes of an outline. The rest of a longer prompt is assumed to be unshared.
const MAX_OUTLINE: usize = 1_024;
/// Maximum number of tokens of a request without an outline that needs no reservation.
const MAX_UNRESERVED_TOKENS: u32 = 1_024;
/// The name that stands for all pools.
const ALL_POOLS: &str = "*";

/// Settings of admission control, and of the order of prefills.
#[derive(Clone, Debug, Default)]
pub struct AdmissionConfig {
    /// Names of the pools for which it is on, or `*`.
    pub pools: Vec<String>,
    /// Maximum wait of a request.
    pub timeout: Duration,
    /// Header with the priority of a request.
    pub priority_header: Option<HeaderName>,
    /// Waiting requests of an engine from which it gets no more; 0 for no limit.
    pub max_waiting_requests: u32,
    /// Names of the pools in which the shortest prefill goes first, or `*`.
    pub ordered_pools: Vec<String>,
    /// True if long prefills are sliced in these pools.
    pub slices_prefills: bool,
    /// Cancelled when the node is about to stop. Requests then pass.
    pub stopping: CancellationToken,
}

impl AdmissionConfig {
    pub(super) fn applies_to(&self, pool: &str) -> bool {
        includes(&self.pools, pool)
    }

    /// True if the shortest prefill goes first in a pool.
    pub(super) fn orders(&self, pool: &str) -> bool {
        includes(&self.ordered_pools, pool)
    }

    /// The client of a request, by a function that returns the value of a header.
    pub(crate) fn client<'h>(&self, header: impl Fn(&str) -> Option<&'h str>) -> Client {
        let id = ClientId::of_headers(header("authorization"), header("x-api-key"));
        let priority = self.priority_header.as_ref().and_then(|name| header(name.as_str())?.trim().parse().ok());
        Client { id, passed_key: None, priority: priority.map_or(0, |given: u64| given.min(255) as u8) }
    }

    /// The same for the headers of an HTTP request.
    pub(crate) fn http_client(&self, headers: &HeaderMap) -> Client {
        self.client(|name| headers.get(name)?.to_str().ok())
    }
}

fn includes(pools: &[String], pool: &str) -> bool {
    pools.iter().any(|name| name == pool || name == ALL_POOLS)
}

/// Who sent a request, for the order of the queue.
#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct Client {
    pub(crate) id: ClientId,
    /// Whether the engines accept the request's key, if the proxy passes the key through.
    pub(crate) passed_key: Option<Validity>,
    pub(super) priority: u8,
}

impl Client {
    /// True if the engines probably refuse its key. Nothing about its request may then depend on the prompts of others.
    pub(crate) fn is_doubtful(&self) -> bool {
        self.passed_key == Some(Validity::Doubtful)
    }
}

/// Who keeps a request while it waits.
#[derive(Copy, Clone)]
pub(crate) enum Holder<'a> {
    /// This node, for its proxy.
    Proxy(&'a Notes),
    /// This node, for a gateway. The picker is notified when the request begins to wait.
    Picker(&'a Notify, Option<&'a Notes>),
    /// The caller, which asks again.
    Caller,
}

impl<'a> Holder<'a> {
    /// The notes of a request that is recorded in the journal.
    pub(super) fn notes(self) -> Option<&'a Notes> {
        match self {
            Self::Proxy(notes) => Some(notes),
            Self::Picker(_, notes) => notes,
            Self::Caller => None,
        }
    }
}

/// Information collected during routing. The proxy records it even if the request is refused or abandoned.
#[derive(Default)]
pub(crate) struct Notes {
    pub(crate) model: OnceLock<Arc<str>>,
    pub(crate) pool: OnceLock<Arc<str>>,
    pub(crate) wait: WaitTime,
}

/// Why a request must wait or can't be routed.
#[derive(Copy, Clone, Debug)]
pub(crate) enum NoRoute {
    Because(Reason),
    Wait(Wait),
}

impl From<Reason> for NoRoute {
    fn from(reason: Reason) -> Self {
        Self::Because(reason)
    }
}

impl NoRoute {
    pub(crate) fn reason(self) -> Reason {
        match self {
            Self::Because(reason) => reason,
            Self::Wait(_) => Reason::Waiting,
        }
    }
}

/// The room that a request needs.
pub(super) struct Demand {
    outline: Arc<[HashedPrefix]>,
    tokens: u32,
    /// A hash that is the same when the request is repeated.
    digest: u64,
}

impl Demand {
    /// The demand of a prompt with one sequence.
    pub(super) fn of_prompt(digests: &Digests, tokens: u32) -> Self {
        let tokens_per_byte = f64::from(tokens) / digests.end.bytes.max(1) as f64;
        // Prompts that consist mostly of deferred tools share their room only if these are equal.
        let tools = if digests.option_bytes > digests.end.bytes { digests.deferred_tools } else { 0 };
        let marked = digests.chain.iter().filter(|at| at.messages.is_none() && at.bytes.is_multiple_of(OUTLINE_BYTES));
        let prefix = |at: &Checkpoint| HashedPrefix {
            tokens: (at.bytes as f64 * tokens_per_byte) as u32,
            hash: (at.digest ^ tools) as u64,
        };
        let outline: Arc<[HashedPrefix]> = marked.take(MAX_OUTLINE).map(prefix).collect();
        let digest = digests.whole as u64;
        if outline.is_empty() { Self::of_size(tokens, digest) } else { Self { outline, tokens, digest } }
    }

    /// The demand of a request that shares nothing with others, as far as is known.
    pub(super) fn of_size(tokens: u32, digest: u64) -> Self {
        let needs_reservation = tokens > MAX_UNRESERVED_TOKENS;
        let outline =
            if needs_reservation { Arc::from([HashedPrefix { tokens: 1, hash: digest }]) } else { Arc::default() };
        Self { outline, tokens, digest }
    }

    /// The claim of a client in the queue of a pool and a base model. It doesn't wait.
    pub(super) fn claim(self, client: Client, pool: &str, model: &str) -> Claim {
        Claim {
            outline: self.outline,
            tokens: self.tokens,
            digest: self.digest ^ client.id.0,
            pool: xxh3_64_with_seed(model.as_bytes(), xxh3_64(pool.as_bytes())),
            client: client.id.0,
            priority: client.priority,
            ..Claim::default()
        }
    }
}
