//! Holds requests while there is no room for them in the caches. [`crate::pick`] decides that.

use crate::Reason;
use crate::engines::trace::OUTLINE_BYTES;
use crate::pick::{Claim, Mark, Wait};
use crate::request::prompt::{Checkpoint, Digests};
use axum::http::{HeaderMap, HeaderName};
use std::time::Duration;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Most marks of an outline. The rest of a longer prompt counts as its own.
const MAX_OUTLINE: usize = 1_024;
/// The name that stands for all pools.
const ALL_POOLS: &str = "*";

/// Settings of admission control.
#[derive(Clone, Debug, Default)]
pub struct AdmissionConfig {
    /// Names of the pools for which it is on, or `*`.
    pub pools: Vec<String>,
    /// Longest wait of a request.
    pub timeout: Duration,
    /// Header with the priority of a request.
    pub priority_header: Option<HeaderName>,
    /// Cancelled when the node is about to stop. Requests then pass.
    pub stopping: CancellationToken,
}

impl AdmissionConfig {
    pub(super) fn applies_to(&self, pool: &str) -> bool {
        self.pools.iter().any(|name| name == pool || name == ALL_POOLS)
    }

    /// The client of a request, by a function that returns the value of a header.
    pub(crate) fn client<'h>(&self, header: impl Fn(&str) -> Option<&'h str>) -> Client {
        let key = header("authorization").or_else(|| header("x-api-key")).unwrap_or_default();
        let priority = self.priority_header.as_ref().and_then(|name| header(name.as_str())?.trim().parse().ok());
        Client { id: xxh3_64(key.as_bytes()), priority: priority.map_or(0, |given: u64| given.min(255) as u8) }
    }

    /// The same for the headers of an HTTP request.
    pub(crate) fn http_client(&self, headers: &HeaderMap) -> Client {
        self.client(|name| headers.get(name)?.to_str().ok())
    }
}

/// Who sent a request, for the order of the queue.
#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct Client {
    /// Hash of its API key.
    id: u64,
    priority: u8,
}

impl Client {
    /// Hash of its API key.
    pub(crate) fn id(self) -> u64 {
        self.id
    }
}

/// Who keeps a request while it waits.
#[derive(Copy, Clone)]
pub(crate) enum Holder<'a> {
    /// This node. The front may want to be notified when the request begins to wait.
    Node(Option<&'a Notify>),
    /// The caller, which asks again.
    Caller,
}

/// Why a request has no engine yet, or gets none.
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

/// The claim of a prompt with so many tokens, which doesn't wait.
pub(super) fn claim(digests: &Digests, tokens: u32, client: Client, pool: &str, model: &str) -> Claim {
    let tokens_per_byte = f64::from(tokens) / digests.end.bytes.max(1) as f64;
    let marked = digests.chain.iter().filter(|at| at.messages.is_none() && at.bytes.is_multiple_of(OUTLINE_BYTES));
    let mark = |at: &Checkpoint| Mark { tokens: (at.bytes as f64 * tokens_per_byte) as u32, hash: at.digest as u64 };
    Claim {
        outline: marked.take(MAX_OUTLINE).map(mark).collect(),
        tokens,
        digest: digests.whole as u64 ^ client.id,
        pool: xxh3_64_with_seed(model.as_bytes(), xxh3_64(pool.as_bytes())),
        client: client.id,
        priority: client.priority,
        ..Claim::default()
    }
}
