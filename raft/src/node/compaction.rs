//! Takes a snapshot whenever the log has grown by the size of the last snapshot, and purges the log. Snapshots
//! therefore at most double the bytes that a node writes, and the bytes that it reads at a restart.

use crate::consensus::instance::Raft;
use crate::disk::storage::Storage;
use crate::runtime::TICK;
use openraft::async_runtime::watch::WatchReceiver;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Minimum growth of the log between two snapshots, in bytes.
const SNAPSHOT_LOG_BYTES: u64 = 128 << 20;
/// A growth of the log from which a snapshot counts as late. The purge ends at the previous snapshot, so a late snapshot
/// is followed by another at once.
const BACKLOG_GROWTH: f64 = 2.0;
/// `--keep-log-entries` applies only while the log is smaller than this many times the growth between two snapshots.
const MAX_LOG_GROWTHS: u64 = 3;
/// Time after which a snapshot is triggered again, because openraft ignores a trigger while it builds a snapshot.
const SNAPSHOT_RETRY: Duration = Duration::from_secs(30);

/// Checks whether a snapshot or a purge is due whenever Raft has applied entries or finished a snapshot: at most once in
/// a [`TICK`], and also after [`SNAPSHOT_RETRY`] without progress. Runs until the future is dropped.
pub(super) async fn run(storage: Arc<Storage>) {
    let context = &storage.context;
    let mut schedule = Schedule { start_index: growth_start_index(&storage), ..Schedule::default() };
    loop {
        let raft = context.raft.wait_until_running().await.raft;
        let mut metrics = raft.data_metrics();
        let seen = metrics.borrow_watched().clone();
        let start_index = growth_start_index(&storage);
        let applied_bytes = context.state.published.summary().applied_bytes;
        schedule.observe_snapshot(start_index, applied_bytes);

        let snapshot_bytes = storage.snapshots.latest().map_or(0, |latest| latest.disk_bytes());
        let growth = schedule.growth(applied_bytes, snapshot_bytes);
        storage.log_growth.set(growth);
        let new_entries = context.state.published.applied_index().saturating_sub(start_index);
        let has_many_entries = context.config.limits.snapshot_log_entries.is_some_and(|max| new_entries >= max);
        let is_due = growth >= 1.0 || has_many_entries || (schedule.has_backlog && new_entries > 0);
        // A snapshot would abort a backup that is reading the index.
        let is_index_being_read = context.state.published.snapshot_progress.borrow().is_some();
        if is_due && !is_index_being_read {
            schedule.trigger_snapshot(&raft, applied_bytes, growth).await;
        }
        purge_log(&storage, raft, due_bytes(snapshot_bytes)).await;

        tokio::time::sleep(TICK).await;
        let progress = metrics.wait_until(|now| now.last_applied != seen.last_applied || now.snapshot != seen.snapshot);
        // The wait fails if this Raft instance ends. The loop then continues with the next instance.
        if let Ok(Ok(_)) = tokio::time::timeout(SNAPSHOT_RETRY, progress).await {
            // A node that makes progress needs no snapshot from the leader, for example because a new leader has the log.
            storage.receiving.clear();
        }
    }
}

/// The log index from which growth is counted: that of the latest snapshot, or else the beginning of the log.
fn growth_start_index(storage: &Storage) -> u64 {
    storage.snapshot_index().unwrap_or(0)
}

/// The growth of the log after which a snapshot of `snapshot_bytes` is followed by the next.
fn due_bytes(snapshot_bytes: u64) -> u64 {
    snapshot_bytes.max(SNAPSHOT_LOG_BYTES)
}

/// The latest snapshot and the next one. Sizes are readings of `applied_bytes`, a counter that starts at 0 with the
/// process and never decreases.
#[derive(Default)]
struct Schedule {
    start_index: u64,
    bytes_at_snapshot: u64,
    /// True if the log before the latest snapshot has grown by [`BACKLOG_GROWTH`].
    has_backlog: bool,
    pending: Option<PendingSnapshot>,
}

/// A snapshot that was triggered, but isn't complete yet.
struct PendingSnapshot {
    bytes_at_first_trigger: u64,
    last_triggered_at: Instant,
    growth_at_last_trigger: f64,
}

impl Schedule {
    /// The growth of the log since the latest snapshot, whose size is `snapshot_bytes`. The next one is due at 1.
    fn growth(&self, applied_bytes: u64, snapshot_bytes: u64) -> f64 {
        (applied_bytes - self.bytes_at_snapshot) as f64 / due_bytes(snapshot_bytes) as f64
    }

    /// Measures the growth anew if the snapshot at `index` is new. A snapshot from the leader has no trigger.
    fn observe_snapshot(&mut self, index: u64, applied_bytes: u64) {
        if index != self.start_index {
            self.start_index = index;
            let pending = self.pending.take();
            self.has_backlog = pending.as_ref().is_some_and(|pending| pending.growth_at_last_trigger >= BACKLOG_GROWTH);
            self.bytes_at_snapshot = match pending {
                Some(pending) if !self.has_backlog => pending.bytes_at_first_trigger,
                _ => applied_bytes,
            };
        }
    }

    /// Triggers a snapshot, unless one was triggered within [`SNAPSHOT_RETRY`] and is still pending.
    async fn trigger_snapshot(&mut self, raft: &Raft, applied_bytes: u64, growth: f64) {
        let bytes_at_first_trigger = match &self.pending {
            Some(pending) if pending.last_triggered_at.elapsed() <= SNAPSHOT_RETRY => return,
            Some(pending) => pending.bytes_at_first_trigger,
            None => applied_bytes,
        };
        let last_triggered_at = Instant::now();
        self.pending =
            Some(PendingSnapshot { bytes_at_first_trigger, last_triggered_at, growth_at_last_trigger: growth });
        if let Err(error) = raft.trigger().snapshot().await {
            tracing::warn!(%error, "could not trigger a snapshot");
        }
    }
}

/// Purges log entries that two snapshots cover, except those kept for peers that were away for a short time. A follower
/// that needs a purged entry gets a snapshot. See `--keep-log-entries`.
async fn purge_log(storage: &Storage, raft: Raft, due_bytes: u64) {
    let Some(previous) = storage.previous_snapshot_index() else { return };
    let Some(latest) = storage.snapshot_index() else { return };
    let has_room = storage.log.current().store().stats().disk_bytes < MAX_LOG_GROWTHS * due_bytes;
    let kept = if has_room { storage.context.config.limits.keep_log_entries } else { 0 };
    let up_to = previous.min(latest.saturating_sub(kept));
    if up_to > storage.purged_index().unwrap_or(0)
        && let Err(error) = raft.trigger().purge_log(up_to).await
    {
        tracing::warn!(%error, up_to, "could not trigger a purge of the log");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn triggered_at_growth(growth_at_last_trigger: f64) -> Schedule {
        let last_triggered_at = Instant::now();
        let pending = PendingSnapshot { bytes_at_first_trigger: 500, last_triggered_at, growth_at_last_trigger };
        Schedule { pending: Some(pending), ..Schedule::default() }
    }

    #[test]
    fn a_late_snapshot_is_followed_by_one_more() {
        for (growth, has_backlog) in [(1.1, false), (5.0, true)] {
            let mut schedule = triggered_at_growth(growth);
            schedule.observe_snapshot(7, 600);
            assert_eq!(schedule.has_backlog, has_backlog);
            schedule.observe_snapshot(8, 700);
            assert!(!schedule.has_backlog);
        }
    }

    #[test]
    fn a_snapshot_is_due_when_the_log_has_grown_by_the_size_of_the_previous_one() {
        let mut schedule = triggered_at_growth(1.0);
        // The growth counts from the trigger, or from the arrival of a snapshot from the leader.
        for (index, applied_bytes, start_bytes) in [(7, 600, 500), (7, 700, 500), (9, 800, 800)] {
            schedule.observe_snapshot(index, applied_bytes);
            for (snapshot_bytes, due_bytes) in [(0, 128 << 20), (1 << 20, 128 << 20), (5 << 30, 5 << 30)] {
                assert!(schedule.growth(start_bytes + due_bytes - 1, snapshot_bytes) < 1.0);
                assert!(schedule.growth(start_bytes + due_bytes, snapshot_bytes) >= 1.0);
            }
        }
    }
}
