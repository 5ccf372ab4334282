//! Applies the steps of a [restore](crate::restore), while producers continue to report.
//!
//! A restore only adds entries, and never changes or displaces an existing entry or registration. A registered engine
//! receives no entries from the backup. For other replicas, the backup can bring back an entry that was evicted.
//! Saved times are clamped to the present, because the clock of the backup's cluster may have been ahead.

use crate::applied::Applied;
use crate::apply::Index;
use crate::apply::engines::is_valid_registration;
use crate::apply::registry::CatalogGuard;
use crate::apply::write::EntryOwner;
use crate::catalog::names::Tenant;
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
            RestoreAction::Engines(rows) => self.restore_engines(&guard, log_index, rows),
            RestoreAction::Stats(rows) => rows.iter().for_each(|row| self.restore_stats(&guard, row)),
            RestoreAction::Entries(page) => {
                entry_count = entry_count.saturating_add(self.restore_page(&guard, page, applied));
            }
            RestoreAction::Begin { .. } | RestoreAction::End => {}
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
        if let RestoreAction::Begin { previous } = step.action
            && previous == self.restore.map(|last| last.id)
        {
            return Some(0);
        }
        let last = self.restore?;
        let is_next = last.id == step.id && last.last_step.checked_add(1) == Some(step.number);
        is_next.then_some(last.entries)
    }

    /// True for a valid replica that has no registration, or a restored one.
    fn is_restorable_replica(&self, id: &ReplicaId) -> bool {
        [&id.tenant, &id.model, &id.replica].iter().all(|name| is_valid_name(name))
            && id.tenant != RESERVED_TENANT
            && self.engine(id).is_none_or(|engine| engine.registration().cluster_id == RESTORED_CLUSTER_ID)
    }

    fn has_expired(&self, tenant: &str, last_seen_us: u64) -> bool {
        self.time_us.saturating_sub(last_seen_us) >= self.ttl_us(tenant)
    }

    fn restore_engines(&mut self, guard: &CatalogGuard<'_>, log_index: u64, rows: &[(RegisteredEngine, EngineState)]) {
        let room = MAX_ENGINES.saturating_sub(self.tables.engines.load().len());
        let mut restored = BTreeMap::new();
        for (saved, state) in rows {
            let id = &saved.registration.id;
            if restored.len() >= room || !is_valid_registration(&saved.registration) || self.engine(id).is_some() {
                continue;
            }
            // The entries of an unregistered producer would be cleared when the restored registration expires.
            let replica = self.find_replica(guard, &id.tenant, &id.model, &id.replica);
            if replica.is_some_and(|replica| self.replicas[replica.number].entries > 0) {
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

    /// Restores a page. Returns the number of new entries.
    fn restore_page(&mut self, guard: &CatalogGuard<'_>, page: &EntryPage, applied: &mut Applied) -> u64 {
        let mut added = 0;
        let decoded = page.for_each_chain(|entry, blocks| {
            if self.is_restorable_entry(entry) {
                added += self.restore_chain(guard, entry, blocks, applied);
            }
            Ok(())
        });
        // Applying a log entry can't fail. The rest of a damaged page is skipped, and counts as one refusal.
        if decoded.is_err() {
            applied.refused += 1;
        }
        added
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

    /// Removes the blocks that the replica already holds or that don't fit from `blocks`, and writes the others with
    /// the names and attributes of `entry`. Returns the number of new entries.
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
        blocks.truncate(self.room_for_entries(&owner.replica.domain.tenant));
        if blocks.is_empty() {
            self.remove_if_unused(guard, owner.replica.number, owner.partition.number);
            return 0;
        }
        let run = EntryRun { last_seen_us: period::clamp_seen_us(entry.run.last_seen_us, self.time_us), ..*entry.run };
        self.changes.record_added(&owner, blocks);
        let added = self.write_saved(&owner, blocks, &run);
        self.remove_owner_if_empty(guard, owner, blocks, applied);
        added
    }

    /// Number of entries that a tenant can add without an eviction by the cap or its quota, even if each entry is a new
    /// prefix.
    fn room_for_entries(&self, tenant: &Tenant) -> usize {
        let mut room = self.meta.entry_cap().map_or(u64::MAX, |cap| cap.saturating_sub(self.capped_entries()));
        if let Some(&quota) = self.policies.quotas.get(&*tenant.name) {
            let max_entries = self.meta.tenant_limits.entry_limit(quota).unwrap_or(u64::MAX);
            room = room.min(quota.saturating_sub(tenant.prefixes.get()));
            room = room.min(max_entries.saturating_sub(tenant.entries.get()));
        }
        usize::try_from(room).unwrap_or(usize::MAX)
    }

    /// True if the replica has an entry for this hash in the partition.
    fn holds(&self, owner: &EntryOwner, hash: &[u8]) -> bool {
        let Some(found) = self.find_hash(owner, hash) else { return false };
        self.store.span(found.slab, owner.replica.slot, found.position).is_some()
    }
}
