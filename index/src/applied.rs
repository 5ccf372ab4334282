//! Results of applying a log entry, for waiting streams and for metrics. They aren't part of the state.

use crate::engine::ReplicaId;
use crate::period::Period;
use crate::restore::RestoreProgress;
use std::collections::BTreeMap;

/// Result of one batch.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum BatchOutcome {
    /// The batch was applied.
    Applied,
    /// The batch was skipped: its sequence number isn't above the session's last one.
    Duplicate,
}

/// Number of entries that were evicted or expired. The *cap* is the limit on the entries of the whole index.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct EvictionCounts {
    /// Entries of LRU tenants, evicted at the cap or at a quota's limit on entries.
    pub lru_cap: u64,
    /// Entries of LFU tenants, evicted at the cap or at a quota's limit on entries.
    pub lfu_cap: u64,
    /// Expired entries of LRU tenants.
    pub lru_ttl: u64,
    /// Expired entries of LFU tenants.
    pub lfu_ttl: u64,
    /// Number of *prefixes* evicted over quota, by tenant. Their entries are in none of the other counts.
    pub over_quota: BTreeMap<String, u64>,
}

impl EvictionCounts {
    /// True if the cap or a quota has evicted anything.
    pub(crate) fn has_cap_or_quota_evictions(&self) -> bool {
        self.lru_cap > 0 || self.lfu_cap > 0 || !self.over_quota.is_empty()
    }
}

/// Result of applying one log entry.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Applied {
    /// Result of each batch, in order.
    pub batches: Vec<BatchOutcome>,
    /// Number of updates, entries, events and registrations that were refused. The causes are:
    ///
    /// - Their tenant has too many replicas, names or registrations.
    /// - They exceed [`crate::limits`], which servers normally check before they log a delta.
    /// - The store has no space for the first entries of a replica.
    /// - A page of a restored backup is damaged.
    pub refused: u64,
    /// Updates and registrations in `refused` whose tenant has too many replicas or names, by replica.
    pub over_replica_limit: BTreeMap<ReplicaId, u64>,
    /// Reports of registered engines that were skipped, because a later report or registration was applied before.
    pub stale_reports: u64,
    /// Evicted and expired entries.
    pub evictions: EvictionCounts,
    /// Purged entries of cleared replicas.
    pub purged: u64,
    /// Expired stats rows.
    pub expired_stats: u64,
}

impl Applied {
    /// Counts an update or a registration that is refused because its tenant has too many replicas or names.
    pub(crate) fn refuse_replica(&mut self, id: ReplicaId) {
        self.refused += 1;
        *self.over_replica_limit.entry(id).or_default() += 1;
    }
}

/// Size of the index. An entry is *visible* unless its replica was cleared. The *reserved tenant* holds the block of
/// the self-test.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
pub struct Totals {
    /// Visible entries, those of the reserved tenant included.
    pub entries: u64,
    /// Visible entries of the reserved tenant.
    pub reserved_entries: u64,
    /// Distinct prefixes, those of the reserved tenant included. Prefixes of dead entries count until they are purged.
    pub prefixes: u64,
    /// Dead entries: their replica was cleared and they aren't purged yet.
    pub dead_entries: u64,
    /// Stats rows.
    pub stats_rows: u64,
    /// Replicas with visible entries or stats, counted once for each (tenant, model).
    pub replicas: u64,
    /// Remembered ingest sessions.
    pub sessions: u64,
}

/// State of the index after the last log entry.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Default)]
pub struct IndexStatus {
    /// Index of the last log entry applied.
    pub applied_index: u64,
    /// Cluster time in microseconds.
    pub time_us: u64,
    /// Digest of the state.
    pub digest: u128,
    /// Size of the index.
    pub totals: Totals,
    /// Memory of the entries, names and registrations in bytes. It depends on their layout, and so differs
    /// a little between nodes.
    pub bytes: u64,
    /// Current [eviction period](crate::period).
    pub period: Period,
    /// The last restore into the running cluster.
    pub restore: Option<RestoreProgress>,
}
