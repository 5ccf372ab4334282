//! Applies the log to the index, in one thread. The result depends only on the state and the log entry: time comes from
//! the log, ties are broken by value, and no hash seed, slot or internal id has an influence.
//!
//! - `ingest` applies deltas of producers, `engines` and `engine_blocks` those of registered engines; `access_counts`,
//!   `policy`, `stats`, `probe`, `overrides` and `templates` the other commands.
//! - `write` writes and removes entries; `accounting` updates every count that depends on them; `crowded_slabs` limits
//!   what a change costs.
//! - `registry` creates and removes tenants, partitions and replicas with their first and last entry; `replica_lists`
//!   tells lookups which replicas there are.
//! - `evict` chooses and removes entries at the limits; `order` maintains the eviction order.
//! - `tenant_memory` measures each tenant, and limits its names.
//! - `block_sizes` and `token_histogram` infer the block size of each scope from its entries.
//! - `changes` records what happened, for streams of events; `listing` lists the current entries.
//! - `snapshot` takes a snapshot, `load` loads one; `restore` applies a backup that comes through the log.

mod access_counts;
mod accounting;
mod arena;
mod block_sizes;
pub mod changes;
mod crowded_slabs;
mod engine_blocks;
mod engines;
pub(crate) mod evict;
mod ingest;
pub mod listing;
pub(crate) mod load;
mod open_chains;
pub(crate) mod order;
mod overrides;
mod policy;
mod probe;
pub(crate) mod registry;
mod replica_lists;
mod restore;
mod sessions;
mod snapshot;
mod stats;
mod templates;
mod tenant_memory;
pub(crate) mod token_histogram;
pub(crate) mod write;

use crate::applied::{Applied, BatchOutcome, IndexStatus, Totals};
use crate::catalog::names::{Partition, Replica};
use crate::catalog::tables::Tables;
use crate::command::{Batch, ClusterMeta, Command, StampedCommand};
use crate::lookup::view::View;
use crate::period::Period;
use crate::policy::PolicySet;
use crate::restore::RestoreProgress;
use crate::snapshot::walk::SnapshotWalk;
use crate::store::{SlabEdit, SlabPosition, Store};
use arena::Arena;
use block_sizes::BlockSizes;
use changes::RecordedChanges;
use evict::deferred::DeferredEvictions;
use evict::reported::PendingEviction;
use ingest::PendingRun;
use order::eviction_order::EvictionOrders;
use order::replica::ReplicaState;
use order::tenant_sizes::TenantSizes;
use registry::{CatalogGuard, DomainState, PartitionState, ScopeState, TenantState};
use replica_lists::{ChangedLists, RetiredSlot};
use sessions::Sessions;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// Table buckets are prefetched this many deltas in advance.
const PREFETCH_DISTANCE: usize = 6;

/// Cleared replicas are numbered consecutively, and purged in that order.
type ClearNumber = u64;
/// A key of [`Index::replicas`].
type ReplicaNumber = u32;

/// State of the index, with everything that only the writer needs. Other threads read through a [`View`].
pub struct Index {
    // Entries, names, and the structures derived from them.
    hash_seed: u64,
    pub(crate) tables: Arc<Tables>,
    pub(crate) store: Store,
    pub(crate) replicas: Arena<ReplicaState>,
    pub(crate) partitions: Arena<PartitionState>,
    scopes: Arena<ScopeState>,
    domains: Arena<DomainState>,
    tenants: Arena<TenantState>,
    orders: EvictionOrders,
    tenant_sizes: TenantSizes,
    /// Slots of removed replicas that readers may still use, oldest first.
    retired_slots: VecDeque<RetiredSlot>,
    changed_lists: ChangedLists,
    block_sizes: BlockSizes,
    /// Memory of all replicas and partitions in bytes.
    name_bytes: u64,
    /// The id that was last assigned to a tenant, domain, scope or partition.
    last_id: u64,

    // Buffers, caches and work in progress.
    /// Reusable buffer for writes.
    edits: Vec<SlabEdit>,
    /// Reusable buffer for reported evictions.
    position_buffer: Vec<SlabPosition>,
    /// Evictions reported by the current batch that aren't removed from the store yet.
    pending_eviction: Option<PendingEviction>,
    deferred: DeferredEvictions,
    /// Slabs that have too many spans.
    crowded_slabs: Vec<u32>,
    /// Replica that was looked up last. Consecutive deltas usually name the same one.
    last_replica: Option<Arc<Replica>>,
    /// Partition that was looked up last.
    last_partition: Option<Arc<Partition>>,
    /// Snapshot in progress.
    pub(crate) snapshot_walk: Option<SnapshotWalk>,

    // State that the log determines.
    /// Cleared replicas that still have entries.
    cleared: BTreeMap<ClearNumber, ReplicaNumber>,
    pub(crate) next_clear_number: ClearNumber,
    pub(crate) sessions: Sessions,
    meta: ClusterMeta,
    policies: PolicySet,
    /// True if the policy of any tenant is LFU.
    has_lfu_tenants: bool,
    pub(crate) time_us: u64,
    pub(crate) applied_index: u64,
    digest: u128,
    /// All totals but `sessions`, which [`Index::totals`] fills in.
    totals: Totals,
    /// Changes of the last log entry. Their order can differ between nodes, but their net effect is the same.
    changes: RecordedChanges,
    /// The current [eviction period](crate::period) of registered engines.
    pub(crate) period: Period,
    /// True if the last sweep exhausted a budget.
    pub(crate) sweep_exhausted_budget: bool,
    /// Progress of the last restore.
    restore: Option<RestoreProgress>,
}

impl Index {
    /// Creates an empty index. `hash_seed` protects the internal hash tables against chosen hashes; it has no influence
    /// on results.
    pub fn new(hash_seed: u64) -> Self {
        let tables = Arc::new(Tables::new(hash_seed));
        let index = Self {
            hash_seed,
            store: Store::new(Arc::clone(&tables.store)),
            tables,
            replicas: Arena::default(),
            partitions: Arena::default(),
            scopes: Arena::default(),
            domains: Arena::default(),
            tenants: Arena::default(),
            orders: EvictionOrders::default(),
            tenant_sizes: TenantSizes::default(),
            retired_slots: VecDeque::new(),
            changed_lists: ChangedLists::default(),
            block_sizes: BlockSizes::default(),
            name_bytes: 0,
            last_id: 0,
            edits: Vec::new(),
            position_buffer: Vec::new(),
            pending_eviction: None,
            deferred: DeferredEvictions::default(),
            crowded_slabs: Vec::new(),
            last_replica: None,
            last_partition: None,
            snapshot_walk: None,
            cleared: BTreeMap::new(),
            next_clear_number: 0,
            sessions: Sessions::default(),
            meta: ClusterMeta::default(),
            policies: PolicySet::default(),
            has_lfu_tenants: false,
            time_us: 0,
            applied_index: 0,
            digest: 0,
            totals: Totals::default(),
            changes: RecordedChanges::default(),
            period: Period::default(),
            sweep_exhausted_budget: false,
            restore: None,
        };
        index.publish_settings();
        index
    }

    /// Applies the log entry at `log_index`. Never panics, whatever the command contains.
    pub fn apply(&mut self, log_index: u64, stamped: &StampedCommand) -> Applied {
        self.time_us = self.time_us.max(stamped.stamp_us);
        self.changes.clear();
        let mut applied = Applied::default();
        match &stamped.command {
            Command::Deltas(batches) => self.apply_batches(batches, &mut applied),
            Command::Sweep => self.sweep(&mut applied),
            Command::SetPolicy(policies) => self.set_policies(policies),
            Command::AccessCounts(accesses) => {
                for entry_accesses in accesses {
                    self.record_accesses(entry_accesses);
                }
            }
            Command::ClusterMeta(meta) => self.set_meta(meta),
            // The caller compares the digests.
            Command::Audit => {}
            Command::Probe(probe) => self.apply_probe(probe, &mut applied),
            Command::RegisterEngine(registration) => self.register_engine(log_index, registration, &mut applied),
            Command::SilenceEngine(silent) => self.silence_engine(silent),
            Command::ChangeTemplate(change) => self.change_template(log_index, change),
            Command::SetEngineOverrides(overrides) => self.set_overrides(overrides),
            Command::SetEntryWeights(weights) => self.set_entry_weights(weights),
            Command::Restore(step) => self.apply_restore(log_index, step, &mut applied),
            Command::ChangeTenant(change) => self.change_tenant(change),
            Command::ClearReplicas(replicas) => self.clear_replicas(replicas),
        }
        self.period.has_evictions |= applied.evictions.has_cap_or_quota_evictions();
        self.period.advance(self.time_us, self.meta.entry_cap());
        self.finish_log_entry(log_index);
        applied
    }

    fn apply_batches(&mut self, batches: &[Batch], applied: &mut Applied) {
        applied.batches.reserve(batches.len());
        for batch in batches {
            let outcome = self.apply_batch(batch, applied);
            applied.batches.push(outcome);
        }
        let tables = Arc::clone(&self.tables);
        self.evict_deferred(&CatalogGuard::new(&tables), applied);
    }

    fn apply_batch(&mut self, batch: &Batch, applied: &mut Applied) -> BatchOutcome {
        if !self.sessions.accept(batch.session, batch.sequence, self.time_us) {
            return BatchOutcome::Duplicate;
        }
        let tables = Arc::clone(&self.tables);
        let guard = CatalogGuard::new(&tables);
        let mut run = PendingRun::default();
        for (at, delta) in batch.deltas.iter().enumerate() {
            // A pending eviction suggests a run of adjacent hashes, whose slab is already in the CPU cache.
            if self.pending_eviction.is_none()
                && let Some(ahead) = batch.deltas.get(at + PREFETCH_DISTANCE)
            {
                self.prefetch_evicted_hash(ahead);
            }
            self.apply_delta(&guard, delta, &mut run, applied);
        }
        self.write_run(&guard, &mut run, applied);
        self.finish_pending_eviction(&guard);
        BatchOutcome::Applied
    }

    /// Ends a log entry: publishes the replica lists, block sizes and status to readers, and frees unused memory.
    pub(crate) fn finish_log_entry(&mut self, log_index: u64) {
        self.applied_index = log_index;
        self.publish_lists();
        self.publish_block_sizes();
        self.store.compact_sparse();
        self.store.reclaim();
        self.tables.status.store(Arc::new(IndexStatus {
            applied_index: log_index,
            time_us: self.time_us,
            digest: self.digest,
            totals: self.totals(),
            bytes: self.store.bytes() + self.name_bytes + self.tables.engines.load().bytes,
            period: self.period,
            restore: self.restore,
        }));
    }

    /// Removes and returns the changes that the last log entry made to the caches of replicas.
    pub fn take_changes(&mut self) -> RecordedChanges {
        std::mem::take(&mut self.changes)
    }

    /// Returns a view with the registrations, policies and templates of this index, but without entries. Its applied
    /// index is 0. It keeps none of the entries' memory alive.
    pub fn view_without_entries(&self) -> View {
        let tables = Tables::new(self.hash_seed);
        tables.engines.store(self.tables.engines.load_full());
        tables.overrides.store(self.tables.overrides.load_full());
        tables.templates.store(self.tables.templates.load_full());
        tables.settings.store(self.tables.settings.load_full());
        tables.status.store(Arc::new(IndexStatus {
            time_us: self.time_us,
            period: self.period,
            ..IndexStatus::default()
        }));
        View::new(Arc::new(tables), self.hash_seed)
    }

    /// Read access for other threads.
    pub fn view(&self) -> View {
        View::new(Arc::clone(&self.tables), self.hash_seed)
    }

    /// Cluster time in microseconds: the highest timestamp applied.
    pub fn time_us(&self) -> u64 {
        self.time_us
    }

    /// Index of the last log entry applied.
    pub fn applied_index(&self) -> u64 {
        self.applied_index
    }

    /// Cluster-wide parameters.
    pub fn meta(&self) -> &ClusterMeta {
        &self.meta
    }

    /// Policy set.
    pub fn policies(&self) -> &PolicySet {
        &self.policies
    }

    /// Digest of the state.
    pub fn digest(&self) -> u128 {
        self.digest
    }

    /// Size of the index.
    pub fn totals(&self) -> Totals {
        Totals { sessions: self.sessions.len(), ..self.totals }
    }

    /// True if the next Sweep should follow at once: cleared replicas still have entries, the last Sweep exhausted a
    /// budget, or the index exceeds its cap.
    pub fn wants_sweep(&self) -> bool {
        self.has_cleared_replicas() || self.sweep_exhausted_budget || self.excess_entries() > 0
    }
}
