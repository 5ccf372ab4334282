//! What the apply thread publishes for readers: the view of the index, the cluster time, recent digests and counters.
//! Readers never wait for a *job* of that thread, such as applying entries: the locks here are held only briefly.

use crate::environment::MonotonicClock;
use crate::runtime::micros;
use crate::state::apply_load::ApplyLoad;
use crate::state::change_history::ChangeHistory;
use crate::state::cluster_clock::ClusterClock;
use crate::state::dropped_reports::DroppedReports;
use crate::state::tenant_costs::TenantCosts;
use crate::types::Membership;
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use prefixd_index::command::ClusterMeta;
use prefixd_index::{EvictionCounts, Totals, View};
use prefixd_proto::node::Audit;
use prefixd_storage::LogPos;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::watch;

/// Number of recent digests that are kept for operators.
const MAX_DIGESTS: usize = 16_384;
/// Number of recent audits that are kept, so that nodes at different log indexes have an audit in common.
const MAX_AUDITS: usize = 8;

/// The digest of the state after the log entry at `index`.
#[derive(Copy, Clone, Debug)]
pub(crate) struct StateDigest {
    pub(crate) index: u64,
    pub(crate) digest: u128,
}

/// State and counters for status and metrics, published after each job. The counters start with the process.
#[derive(Clone, Debug, Default)]
pub(crate) struct StateSummary {
    pub(crate) applied: Option<LogPos>,
    /// The log entry that set `membership`.
    pub(crate) membership_at: Option<LogPos>,
    pub(crate) membership: Membership,
    pub(crate) digest: u128,
    pub(crate) totals: Totals,
    pub(crate) meta: ClusterMeta,
    /// True if the entries of some tenants count as more or less than one toward the cap.
    pub(crate) has_weights: bool,
    /// True if a sweep would remove entries.
    pub(crate) wants_sweep: bool,
    /// True once a ClusterMeta command was applied or a snapshot was loaded.
    pub(crate) meta_was_set: bool,
    /// Bytes of the commands that were applied since the start, plus a fixed overhead for each.
    pub(crate) applied_bytes: u64,
    pub(crate) sweeps: u64,
    /// Batches that were skipped because they were already applied.
    pub(crate) duplicate_batches: u64,
    /// Updates, entries and registrations that the index refused, see [`prefixd_index::applied::Applied::refused`].
    pub(crate) refused_updates: u64,
    /// Engine deltas that were skipped because a later delta or registration was already applied.
    pub(crate) stale_reports: u64,
    pub(crate) evictions: EvictionCounts,
}

/// The state that the apply thread shares. The fields are updated one by one, so two of them may reflect different log
/// indexes.
pub(crate) struct Published {
    pub(crate) view: ArcSwap<View>,
    pub(crate) clock: ClusterClock,
    pub(super) monotonic: MonotonicClock,
    pub(super) applied: watch::Sender<u64>,
    /// The index entries that the snapshot in progress has read, rounded up to whole slices; `None` without a snapshot.
    pub(crate) snapshot_progress: watch::Sender<Option<u64>>,
    pub(super) summary: Mutex<StateSummary>,
    /// Recent log indexes in ascending order, each with the digest of the state after it.
    pub(super) digests: Mutex<VecDeque<StateDigest>>,
    /// The digests at the latest audits, in ascending order of their log indexes.
    pub(crate) audits: Mutex<Vec<Audit>>,
    pub(crate) changes: ChangeHistory,
    pub(crate) load: Mutex<ApplyLoad>,
    pub(crate) costs: Mutex<TenantCosts>,
    pub(crate) dropped_reports: Mutex<DroppedReports>,
    /// True while this node leads. All nodes evict the same entries, so only the leader counts them.
    pub(super) counts_evictions: AtomicBool,
}

impl Published {
    /// Monotonic clock of the process in microseconds.
    pub(crate) fn mono_us(&self) -> u64 {
        micros(self.monotonic.elapsed())
    }

    /// Current cluster time.
    pub(crate) fn now_us(&self) -> u64 {
        self.clock.now_us(self.mono_us())
    }

    /// Watches the applied log index.
    pub(crate) fn watch_applied(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }

    /// The applied log index; 0 before the first entry.
    pub(crate) fn applied_index(&self) -> u64 {
        *self.applied.borrow()
    }

    pub(crate) fn summary(&self) -> StateSummary {
        self.summary.lock().clone()
    }

    /// Sets whether evictions are added to [`StateSummary::evictions`].
    pub(crate) fn set_counts_evictions(&self, counts_evictions: bool) {
        self.counts_evictions.store(counts_evictions, Ordering::Relaxed);
    }

    /// Adds the digest of the next log index, and keeps the latest [`MAX_DIGESTS`].
    pub(super) fn push_digest(&self, digest: StateDigest) {
        let mut digests = self.digests.lock();
        if digests.len() == MAX_DIGESTS {
            digests.pop_front();
        }
        digests.push_back(digest);
    }

    /// Adds the digest at an audit, and keeps the latest [`MAX_AUDITS`].
    pub(super) fn push_audit(&self, index: u64, digest: u128) {
        let mut audits = self.audits.lock();
        if audits.len() == MAX_AUDITS {
            audits.remove(0);
        }
        audits.push(Audit { index, digest: digest as u64 });
    }

    /// Latest log index with its digest.
    pub(crate) fn latest_digest(&self) -> Option<StateDigest> {
        self.digests.lock().back().copied()
    }

    /// Digest after a log index was applied, if it is still kept.
    pub(crate) fn digest_at(&self, index: u64) -> Option<u128> {
        let digests = self.digests.lock();
        let position = digests.binary_search_by_key(&index, |digest| digest.index).ok()?;
        Some(digests[position].digest)
    }
}
