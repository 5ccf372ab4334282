//! What the caller of the router wants, besides an engine for its request.

use crate::WaitCause;
use crate::router::waiting::Notes;
use parking_lot::Mutex;
use std::num::NonZeroU64;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The default is a caller that sends the request to an address by itself, and never waits.
#[derive(Copy, Clone, Default)]
pub(crate) struct Wants<'a> {
    /// True if this node sends the request. It then chooses the pool, edits the body, and can run several steps.
    pub(crate) is_sent_by_node: bool,
    /// True if the caller can find an engine without an address by its replica id.
    pub(crate) takes_replica_ids: bool,
    /// True if the caller gets the predicted counts, so that the tokens matter even if they can't change the choice.
    pub(crate) needs_prediction: bool,
    pub(crate) last_resort: LastResort,
    pub(crate) patience: Patience<'a>,
    /// When the caller gives up.
    pub(crate) deadline: Option<Instant>,
    /// The id under which a gateway repeats its call, and reports the request's progress.
    pub(crate) gateway_id: Option<NonZeroU64>,
    /// Set if the request is recorded in the journal.
    pub(crate) notes: Option<&'a Notes>,
    /// Receives what was looked up for the request.
    pub(crate) looked_up: Option<&'a LookedUp>,
}

/// What happens if the usual rules find no engine.
#[derive(Copy, Clone, Default, PartialEq, Eq)]
pub(crate) enum LastResort {
    /// The caller gets the reason, and chooses by itself.
    #[default]
    None,
    /// The same, but in a pool of pods it gets any member, since it may have no load balancer for them.
    AnyPod,
    /// It gets any engine that may serve the model. If all have gone, the request waits for one to start.
    AnyEngine,
}

/// How a request waits in the queue.
#[derive(Copy, Clone, Default)]
pub(crate) struct Patience<'a> {
    /// Time after which it gets an engine although none has room.
    pub(crate) limit: Duration,
    /// Time for which it has waited at other nodes.
    pub(crate) waited: Duration,
    /// Notified when it begins to wait.
    pub(crate) began: Option<&'a Notify>,
    /// Set if the caller passes the time between two polls. Such a request is never refused for its time or its memory,
    /// and needn't leave the queue of a node that stops.
    pub(crate) pauses: Option<&'a Pauses>,
}

/// Suspends the choice for a waiting request until its caller asks again.
#[derive(Default)]
pub(crate) struct Pauses {
    latest: Mutex<Pause>,
    begun: Notify,
    ended: Notify,
}

/// The time until the next poll of a request, and why it waits.
#[derive(Copy, Clone, Default)]
pub(crate) struct Pause {
    pub(crate) time: Duration,
    pub(crate) cause: WaitCause,
}

impl Pauses {
    /// Waits until the caller has seen the pause, and has ended it.
    pub(super) async fn pause(&self, pause: Pause) {
        *self.latest.lock() = pause;
        self.begun.notify_one();
        self.ended.notified().await;
    }

    /// Waits for the next pause. The future of the choice must be polled meanwhile.
    pub(crate) async fn next(&self) -> Pause {
        self.begun.notified().await;
        *self.latest.lock()
    }

    pub(crate) fn end(&self) {
        self.ended.notify_one();
    }
}

/// What the router has looked up for a request.
#[derive(Default)]
pub(crate) struct LookedUp {
    /// The model or adapter.
    pub(crate) model: OnceLock<String>,
    /// Set if the prompt was matched against registered engines.
    pub(crate) in_index: Mutex<Option<IndexLookup>>,
}

/// The lookup of a prompt's first sequence in the index.
#[derive(Debug)]
pub struct IndexLookup {
    /// The model in the index.
    pub model: Arc<str>,
    /// Hash scheme of its engines.
    pub scheme: Arc<str>,
    /// Adapter; empty for the base model.
    pub adapter: Arc<str>,
    /// Prefix hash of each block; empty unless all tokens are exact.
    pub hashes: Arc<[u64]>,
    /// Tokens of a block.
    pub block_tokens: u32,
    /// True if the engines report their caches, but the prompt couldn't be tokenized.
    pub lacks_tokens: bool,
}
