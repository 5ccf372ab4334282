//! Measures the memory of each tenant, and limits the part that the cap on entries doesn't bound: names and
//! registrations. That part is computed from the state alone, so that all nodes refuse the same deltas.
//!
//! The *names* of a tenant are its replicas, scopes and partitions, without their entries. The number of its
//! replicas is limited too.

use crate::applied::Applied;
use crate::apply::Index;
use crate::apply::registry::CatalogGuard;
use crate::delta::Update;
use crate::engine::Registration;
use crate::shares::TenantMemory;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The names of a tenant may use an eighth of the memory of the index.
const NAME_BYTES_DIVISOR: u64 = 8;
/// The registrations of a tenant may use half as much memory as its names.
const REGISTRATION_BYTES_DIVISOR: u64 = 2;
/// Lowest limit for the names of a tenant, however small the index is.
const MIN_NAME_BYTES: u64 = 512 << 10;
/// Memory of a replica for each scope in which it has entries.
pub(super) const REPLICA_IN_SCOPE_BYTES: u64 = 256;

impl Index {
    /// Returns the memory of all tenants with entries or stats, in no particular order.
    pub fn tenant_memory(&self) -> Vec<TenantMemory> {
        let engines = self.tables.engines.load();
        let mut by_number = BTreeMap::new();
        for (number, state) in self.tenants.iter().filter(|(_, state)| !state.shared.is_reserved) {
            let tenant = Arc::clone(&state.shared.name);
            let cleared = state.cleared.iter().filter_map(|clear_number| self.cleared.get(clear_number));
            let cleared_entries: u64 = cleared.map(|replica| self.replicas[*replica].entries).sum();
            let entries = state.shared.entries.get() + cleared_entries;
            let bytes = state.name_bytes + engines.bytes_of(&tenant);
            by_number.insert(number, TenantMemory { tenant, entries, bytes });
        }
        for (_, domain) in self.domains.iter() {
            if let Some(memory) = by_number.get_mut(&domain.tenant) {
                memory.bytes += self.store.bytes_of(domain.id);
            }
        }
        by_number.into_values().collect()
    }

    pub(super) fn add_name_bytes(&mut self, tenant: u32, bytes: u64) {
        self.tenants[tenant].name_bytes += bytes;
        self.name_bytes += bytes;
    }

    pub(super) fn remove_name_bytes(&mut self, tenant: u32, bytes: u64) {
        self.tenants[tenant].name_bytes -= bytes;
        self.name_bytes -= bytes;
    }

    /// Checks the tenant's limits on replicas and names. If the update exceeds one, refuses it and returns false.
    pub(super) fn admit_update(&mut self, guard: &CatalogGuard<'_>, update: &Update, applied: &mut Applied) -> bool {
        let has_room =
            self.make_room_for_replica(guard, update, applied) && self.make_room_for_names(guard, update, applied);
        if !has_room {
            applied.refuse_replica(update.replica_id());
        }
        has_room
    }

    /// True if the update's replica exists, or its tenant may have another replica. The deferred evictions may remove
    /// replicas, so they run before an update is refused.
    fn make_room_for_replica(&mut self, guard: &CatalogGuard<'_>, update: &Update, applied: &mut Applied) -> bool {
        if !self.is_at_replica_limit(guard, &update.tenant) {
            return true;
        }
        self.evict_deferred(guard, applied);
        !self.is_at_replica_limit(guard, &update.tenant)
            || self.find_replica(guard, &update.tenant, &update.model, &update.replica).is_some()
    }

    fn is_at_replica_limit(&self, guard: &CatalogGuard<'_>, tenant: &str) -> bool {
        let Some(limit) = self.meta.tenant_limits.replica_limit() else { return false };
        guard.tables.tenant(tenant, &guard.names).is_some_and(|tenant| self.tenants[tenant.number].replicas >= limit)
    }

    /// Bytes that the names of one tenant may take; `None` for no limit.
    fn max_name_bytes(&self) -> Option<u64> {
        let max_bytes = self.meta.byte_limit()?;
        Some((max_bytes / NAME_BYTES_DIVISOR).max(MIN_NAME_BYTES))
    }

    /// True if the tenant may have more names, or the update adds none. Before refusing an update, runs the evictions
    /// that were deferred to the end of the log entry, because they may remove names.
    fn make_room_for_names(&mut self, guard: &CatalogGuard<'_>, update: &Update, applied: &mut Applied) -> bool {
        if !self.is_at_name_limit(guard, &update.tenant) {
            return true;
        }
        self.evict_deferred(guard, applied);
        !self.is_at_name_limit(guard, &update.tenant) || self.has_all_names(guard, update)
    }

    fn is_at_name_limit(&self, guard: &CatalogGuard<'_>, tenant: &str) -> bool {
        let Some(limit) = self.max_name_bytes() else { return false };
        // Fast path: the names of all tenants together are within the limit.
        if self.name_bytes < limit {
            return false;
        }
        let tenant = guard.tables.tenant(tenant, &guard.names);
        tenant.is_some_and(|tenant| self.tenants[tenant.number].name_bytes >= limit)
    }

    /// True if the update needs no new replica, scope or partition.
    fn has_all_names(&self, guard: &CatalogGuard<'_>, update: &Update) -> bool {
        let Some(replica) = self.find_replica(guard, &update.tenant, &update.model, &update.replica) else {
            return false;
        };
        if update.entries.is_empty() {
            return true;
        }
        let Some(scope) = guard.tables.scope(replica.domain.id, &update.scheme, &guard.names) else { return false };
        let is_in_scope = self.replicas[replica.number].scopes.contains_key(&scope.number);
        let has_partition = |adapter: &str| guard.tables.partition(scope.id, adapter, &guard.names).is_some();
        is_in_scope && update.entries.iter().all(|group| has_partition(&group.adapter))
    }

    /// True if the tenant has memory for a registration, which replaces `old`.
    pub(super) fn admits_registration(&self, new: &Registration, old: Option<&Registration>) -> bool {
        let Some(max_name_bytes) = self.max_name_bytes() else { return true };
        let growth = new.counted_bytes().saturating_sub(old.map_or(0, Registration::counted_bytes));
        let limit = max_name_bytes / REGISTRATION_BYTES_DIVISOR;
        growth == 0 || self.tables.engines.load().bytes_of(&new.id.tenant) + growth <= limit
    }
}
