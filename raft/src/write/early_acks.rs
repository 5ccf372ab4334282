//! Tracks the writes that a node acknowledges before their commit.
//!
//! Such a write is *open* until this node has applied it or has given it up, and *settled* from then on. A lost write
//! leaves a stale or missing hint. To keep losses rare and small, a node acknowledges early only while its commits
//! succeed promptly, and only a limited number of blocks is open at a time.

use crate::write::error::{CommittedCommand, SubmitError};
use parking_lot::Mutex;
use prefixd_index::delta::Delta;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// Maximum number of open blocks of one tenant. They bypass its [fair share](super::fair_share) of the log, so they
/// must take only a few milliseconds to apply.
pub(super) const MAX_OPEN_BLOCKS: u64 = 4_096;
/// Time after which an acknowledged write is overdue. Its node stops acknowledging early, and a lookup waits no longer
/// than this for it.
pub const MAX_OPEN_TIME: Duration = Duration::from_secs(1);

/// The number of an early acknowledgment. A node counts from 1; the default precedes all writes, and is always settled.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct EarlyAck(u64);

/// An open write.
pub(super) struct OpenWrite {
    pub(super) ack: EarlyAck,
    pub(super) accepted_at: Instant,
    tenant: String,
    blocks: u64,
}

/// When and into which ingest queue an open write was accepted.
struct Acceptance {
    at: Instant,
    queue: usize,
}

/// The early acknowledgments of a node.
#[derive(Default)]
pub(crate) struct EarlyAcks {
    state: Mutex<State>,
    /// The latest write that is settled together with all earlier writes.
    settled_up_to: watch::Sender<EarlyAck>,
}

#[derive(Default)]
struct State {
    last_ack: EarlyAck,
    open: BTreeMap<EarlyAck, Acceptance>,
    /// Open blocks by tenant, for the tenants that have any.
    open_blocks: BTreeMap<String, u64>,
    /// True if the batch that ended last, in whichever queue, wasn't committed.
    last_batch_failed: bool,
    lost_blocks: u64,
}

impl State {
    fn commits_promptly(&self, now: Instant) -> bool {
        let oldest = self.open.values().next();
        let is_slow = oldest.is_some_and(|oldest| now.saturating_duration_since(oldest.at) >= MAX_OPEN_TIME);
        !self.last_batch_failed && !is_slow
    }
}

impl EarlyAcks {
    /// Opens a write with the deltas of one replica. Returns `None` if the caller must wait for the commit.
    pub(super) fn open(&self, queue: usize, deltas: &[Delta], now: Instant) -> Option<OpenWrite> {
        let tenant = deltas.first()?.tenant();
        let blocks = deltas.iter().map(counted_blocks).sum();
        let mut state = self.state.lock();
        let new_open_blocks = state.open_blocks.get(tenant).unwrap_or(&0) + blocks;
        if !state.commits_promptly(now) || new_open_blocks > MAX_OPEN_BLOCKS {
            return None;
        }
        let ack = EarlyAck(state.last_ack.0 + 1);
        state.last_ack = ack;
        state.open.insert(ack, Acceptance { at: now, queue });
        state.open_blocks.insert(tenant.to_owned(), new_open_blocks);
        Some(OpenWrite { ack, accepted_at: now, tenant: tenant.to_owned(), blocks })
    }

    /// Records the result of a batch, whether or not it contained open writes.
    pub(super) fn record_batch(&self, result: &Result<CommittedCommand, SubmitError>) {
        self.state.lock().last_batch_failed = result.is_err();
    }

    /// Counts writes that this node has given up, and returns their number of blocks.
    pub(super) fn record_loss(&self, writes: &[OpenWrite]) -> u64 {
        let blocks = writes.iter().map(|write| write.blocks).sum();
        self.state.lock().lost_blocks += blocks;
        blocks
    }

    /// Settles writes, and wakes the readers that wait for them.
    pub(super) fn settle(&self, writes: Vec<OpenWrite>) {
        if writes.is_empty() {
            return;
        }
        let mut state = self.state.lock();
        for write in writes {
            state.open.remove(&write.ack);
            if let Some(open_blocks) = state.open_blocks.get_mut(&write.tenant) {
                *open_blocks -= write.blocks;
            }
        }
        state.open_blocks.retain(|_, blocks| *blocks > 0);
        let settled = match state.open.keys().next() {
            Some(oldest) => EarlyAck(oldest.0 - 1),
            None => state.last_ack,
        };
        self.settled_up_to.send_replace(settled);
    }

    /// Returns the ingest queues that have open writes.
    pub(super) fn open_queues(&self) -> BTreeSet<usize> {
        self.state.lock().open.values().map(|accepted| accepted.queue).collect()
    }

    /// True if a write and all earlier ones are settled.
    pub(crate) fn is_settled(&self, ack: EarlyAck) -> bool {
        *self.settled_up_to.borrow() >= ack
    }

    /// Waits until a write and all earlier ones are settled.
    pub(super) async fn settled(&self, ack: EarlyAck) {
        // Can't fail: `self` holds the sender.
        _ = self.settled_up_to.subscribe().wait_for(|settled| *settled >= ack).await;
    }

    /// The latest early acknowledgment.
    pub(crate) fn last(&self) -> EarlyAck {
        self.state.lock().last_ack
    }

    /// Number of early acknowledgments so far.
    pub(crate) fn count(&self) -> u64 {
        self.state.lock().last_ack.0
    }

    /// Blocks whose write was acknowledged and then given up.
    pub(crate) fn lost_blocks(&self) -> u64 {
        self.state.lock().lost_blocks
    }
}

/// Number of blocks that a delta counts toward [`MAX_OPEN_BLOCKS`]. At least 1, which also limits the open deltas.
fn counted_blocks(delta: &Delta) -> u64 {
    match delta {
        Delta::Update(update) => update.blocks().max(1) as u64,
        Delta::Event(_) | Delta::Engine(_) => 1,
    }
}
