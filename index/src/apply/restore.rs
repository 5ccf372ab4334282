//! Applies the steps of a [restore](crate::restore), while producers continue to report.
//!
//! Entries that were reported since the restore began are kept, and an engine that has registered in this cluster
//! receives no entries from the backup. For other replicas, the backup can bring back an entry that was just evicted.
//! Saved times are clamped to the present, because the clock of the backup's cluster may have been ahead.

use crate::applied::Applied;
use crate::apply::Index;
use crate::apply::engines::is_valid_registration;
use crate::apply::registry::CatalogGuard;
use crate::apply::write::EntryOwner;
use crate::engine::{EngineState, EngineStatus, RegisteredEngine, Registration, ReplicaId};
use crate::limits::{MAX_ENGINES, MAX_ID_BYTES, RESERVED_TENANT, is_valid_name};
use crate::period;
use crate::restore::{RestoreAction, RestoreProgress, RestoreStep};
use crate::rows::{EntryPage, EntryRun, PageEntry, PartitionName, ReplicaName, StatsRow};
use crate::store::Block;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Cluster id in a restored registration. No cluster has it, so the nodes ask the producer to register again.
const RESTORED_CLUSTER_ID: u128 = 0;
/// Replaces the random number of a restored registration, so that the producer's next one isn't ignored as a repeat.
const RESTORED_NUMBER: u64 = 0;

impl Index {
    /// Applies a step, unless it is out of sequence.
    pub(crate) fn apply_restore(&mut self, log_index: u64, step: &RestoreStep, applied: &mut Applied) {
        let Some(mut entry_count) = self.entries_restored_before(step) else { return };
        let tables = Arc::clone(&self.tables);
        let guard = CatalogGuard::new(&tables);
        match &step.action {
            RestoreAction::Begin { cluster_id, .. } => self.clear_for_restore(&guard, *cluster_id),
            RestoreAction::Engines(rows) => self.restore_engines(log_index, rows),
            RestoreAction::Stats(rows) => rows.iter().for_each(|row| self.restore_stats(&guard, row)),
            RestoreAction::Entries(page) => {
                entry_count = entry_count.saturating_add(self.restore_page(&guard, page, applied));
            }
            RestoreAction::End => {}
        }
        let is_finished = step.action == RestoreAction::End;
        self.restore = Some(RestoreProgress {
            id: step.id,
            last_step: step.number,
            updated_us: self.time_us,
            entries: entry_count,
            is_finished,
        });
    }

    /// Returns the number of entries that the earlier steps have added, or `None` if `step` is out of sequence.
    fn entries_restored_before(&self, step: &RestoreStep) -> Option<u64> {
        if let RestoreAction::Begin { previous, .. } = step.action
            && previous == self.restore.map(|last| last.id)
        {
            return Some(0);
        }
        let last = self.restore?;
        let is_next = last.id == step.id && last.last_step.checked_add(1) == Some(step.number);
        is_next.then_some(last.entries)
    }

    /// Removes the registrations from other clusters, and clears all replicas without a registration.
    fn clear_for_restore(&mut self, guard: &CatalogGuard<'_>, cluster_id: u128) {
        let engines = self.tables.engines.load_full();
        let foreign = Vec::from_iter(engines.iter().filter(|engine| engine.registration().cluster_id != cluster_id));
        self.remove_engines(guard, &foreign);
        let uncleared = self.replicas.iter().filter(|(_, replica)| !replica.is_cleared());
        // Cleared replicas are numbered in this order, so it must be the same on all nodes.
        let mut by_name = BTreeMap::new();
        for (_, replica) in uncleared {
            by_name.insert(replica.shared.id(), Arc::clone(&replica.shared));
        }
        for (id, replica) in by_name {
            if self.is_restorable_replica(&id) {
                self.clear_replica(guard, &replica);
            }
        }
    }

    /// True for a valid replica whose engine hasn't registered in this cluster.
    fn is_restorable_replica(&self, id: &ReplicaId) -> bool {
        [&id.tenant, &id.model, &id.replica].iter().all(|name| is_valid_name(name))
            && id.tenant != RESERVED_TENANT
            && self.engine(id).is_none_or(|engine| engine.registration().cluster_id == RESTORED_CLUSTER_ID)
    }

    fn has_expired(&self, tenant: &str, last_seen_us: u64) -> bool {
        self.time_us.saturating_sub(last_seen_us) >= self.ttl_us(tenant)
    }

    fn restore_engines(&mut self, log_index: u64, rows: &[(RegisteredEngine, EngineState)]) {
        let room = MAX_ENGINES.saturating_sub(self.tables.engines.load().len());
        let mut restored = BTreeMap::new();
        for (saved, state) in rows {
            let id = &saved.registration.id;
            if restored.len() >= room || !is_valid_registration(&saved.registration) || self.engine(id).is_some() {
                continue;
            }
            let registration = Registration {
                number: RESTORED_NUMBER,
                cluster_id: RESTORED_CLUSTER_ID,
                is_new_cache: true,
                ..saved.registration.clone()
            };
            let engine =
                RegisteredEngine { registration, epoch: log_index, registered_us: self.time_us, displaced: None };
            // The producer of an active engine has the usual time to report.
            let last_report_us = match state.status {
                EngineStatus::Active => self.time_us,
                EngineStatus::Silent | EngineStatus::Leaving => state.last_report_us.min(self.time_us),
            };
            restored.insert(id, (engine, EngineState { last_report_us, status: state.status, ..Default::default() }));
        }
        self.set_engines(restored.into_values().collect());
        self.hide_inactive_replicas();
    }

    fn restore_stats(&mut self, guard: &CatalogGuard<'_>, row: &StatsRow) {
        let StatsRow { tenant, model, replica: name, .. } = row;
        let id = ReplicaId { tenant: tenant.clone(), model: model.clone(), replica: name.clone() };
        if self.is_restorable_replica(&id)
            && !self.has_expired(tenant, row.liveness_us)
            && let Some(replica) = self.ensure_replica(guard, tenant, model, name)
            && replica.logged_stats.load().is_none()
        {
            self.replace_stats(&replica, &row.stats, row.payload_us.min(self.time_us));
            self.confirm_alive(&replica, row.liveness_us.min(self.time_us));
        }
    }

    /// Restores a page, and then enforces the limits. Returns the number of new entries.
    fn restore_page(&mut self, guard: &CatalogGuard<'_>, page: &EntryPage, applied: &mut Applied) -> u64 {
        let mut added_by_tenant: BTreeMap<&str, u64> = BTreeMap::new();
        let decoded = page.for_each_chain(|entry, blocks| {
            if self.is_restorable_entry(entry) {
                let added = self.restore_chain(guard, entry, blocks, applied);
                *added_by_tenant.entry(&entry.replica.tenant).or_default() += added;
            }
            Ok(())
        });
        // Applying a log entry can't fail. The rest of a damaged page is skipped, and counts as one refusal.
        if decoded.is_err() {
            applied.refused += 1;
        }
        for (tenant, added) in &added_by_tenant {
            self.enforce_limits(guard, tenant, *added, applied);
        }
        added_by_tenant.values().sum()
    }

    /// True if an entry is valid, is neither cleared nor expired, and belongs to a restorable replica.
    fn is_restorable_entry(&self, entry: &PageEntry<'_>) -> bool {
        let ReplicaName { tenant, model, replica, cleared } = entry.replica.clone();
        let id = ReplicaId { tenant, model, replica };
        // The entries of a registered engine expire only with its registration.
        let is_current = if period::is_registered(entry.run.last_seen_us) {
            self.engine(&id).is_some()
        } else {
            !self.has_expired(&id.tenant, entry.run.last_seen_us)
        };
        let PartitionName { scheme, adapter } = entry.partition;
        let has_valid_partition = is_valid_name(scheme) && adapter.len() <= MAX_ID_BYTES;
        cleared.is_none() && is_current && has_valid_partition && self.is_restorable_replica(&id)
    }

    /// Removes the blocks that the replica already holds from `blocks`, and writes the others with the names and
    /// attributes of `entry`. Returns the number of new entries.
    fn restore_chain(
        &mut self,
        guard: &CatalogGuard<'_>,
        entry: &PageEntry<'_>,
        blocks: &mut Vec<Block<'_>>,
        applied: &mut Applied,
    ) -> u64 {
        let ReplicaName { tenant, model, replica: name, .. } = entry.replica;
        let PartitionName { scheme, adapter } = entry.partition;
        let Some(replica) = self.ensure_replica(guard, tenant, model, name) else { return 0 };
        let Some(partition) = self.ensure_partition(guard, &replica.domain, scheme, adapter) else {
            self.remove_replica_if_empty(guard, replica.number);
            return 0;
        };
        let owner = EntryOwner { replica, partition };
        for Block { hash, .. } in blocks.iter() {
            self.store.prefetch(owner.replica.domain.id, hash);
        }
        blocks.retain(|block| !self.holds(&owner, block.hash));
        let run = EntryRun { last_seen_us: period::clamp_seen_us(entry.run.last_seen_us, self.time_us), ..*entry.run };
        self.changes.record_added(&owner, blocks);
        let added = self.write_saved(&owner, blocks, &run);
        self.remove_owner_if_empty(guard, owner, blocks, applied);
        added
    }

    /// True if the replica has an entry for this hash in the partition.
    fn holds(&self, owner: &EntryOwner, hash: &[u8]) -> bool {
        let Some(found) = self.find_hash(owner, hash) else { return false };
        self.store.span(found.slab, owner.replica.slot, found.position).is_some()
    }
}
