//! Enforces the *quota* on the prefixes of a tenant, by evicting its oldest prefixes. A prefix is as old as its newest
//! entry. A quota also limits entries, because one prefix may have an entry on each of many replicas.
//!
//! The order of a tenant's prefixes is built when the tenant first exceeds its quota, and maintained from then on.
//! Its *first* prefix is the next to be evicted.
//!
//! The [spans](crate::store::span) of a [slab](crate::store::slab) name their replica by its *slot*, see
//! [`crate::store`].

use crate::applied::Applied;
use crate::apply::Index;
use crate::apply::order::lazy_heap::{HeapTop, LazyHeap, SlabEntry};
use crate::apply::registry::CatalogGuard;
use crate::catalog::names::{Replica, Tenant};
use crate::limits::RESERVED_TENANT;
use crate::store::{EvictionRank, PositionRange, RankBy, RankedEntry, SlabEdit, Store};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A lower bound of every last-seen time.
const EARLIEST_US: u64 = 0;

/// Caches [`Store::prefixes_by_falling_rank`] by slab number, so that a slab whose prefixes are evicted one by one
/// is sorted only once. The cache must not outlive any other change of the index.
#[derive(Default)]
struct PrefixesBySlab(BTreeMap<u32, Vec<RankedEntry>>);

impl PrefixesBySlab {
    /// First prefix of a slab in eviction order.
    fn first(&mut self, store: &Store, slab: u32) -> Option<RankedEntry> {
        if let Some(first) = store.next_to_evict_of_only_span(slab) {
            // Evictions from this slab now bypass the cache, and a split may reuse its number once it is empty.
            self.0.remove(&slab);
            return Some(first);
        }
        let prefixes = self.0.entry(slab).or_default();
        // An eviction may have compacted the slab, which changes the positions.
        if prefixes.last().is_none_or(|first| !store.has_hash_at(slab, first.position, first.hash.as_bytes())) {
            *prefixes = store.prefixes_by_falling_rank(slab);
        }
        prefixes.last().cloned()
    }

    /// Removes the first prefix of a slab after it was evicted.
    fn pop_first(&mut self, slab: u32) {
        if let Some(prefixes) = self.0.get_mut(&slab) {
            prefixes.pop();
        }
    }
}

/// The number of evicted prefixes, and of their entries.
#[derive(Default)]
struct Evicted {
    prefixes: u64,
    entries: u64,
}

impl Index {
    /// Evicts the oldest prefixes of a tenant until it is within its quota, or until `budget` entries are removed.
    /// Returns the number of entries, which can exceed the budget because a prefix leaves all replicas at once.
    ///
    /// The entries of the tenant's cleared replicas are purged first, because their prefixes count too.
    pub(crate) fn enforce_quota(
        &mut self,
        guard: &CatalogGuard<'_>,
        tenant: &str,
        budget: u64,
        applied: &mut Applied,
    ) -> u64 {
        if tenant == RESERVED_TENANT {
            return 0;
        }
        let Some(&quota) = self.policies.quotas.get(tenant) else { return 0 };
        let Some(tenant) = guard.tables.tenant(tenant, &guard.names).map(Arc::clone) else { return 0 };
        let mut removed = self.purge_over_quota(guard, &tenant, quota, budget);
        applied.purged += removed;

        let evicted = self.evict_over_quota(guard, &tenant, quota, budget - removed);
        if evicted.prefixes > 0 {
            *applied.evictions.over_quota.entry(tenant.name.to_string()).or_default() += evicted.prefixes;
        }
        tenant.evicted_entries.add(evicted.entries);
        removed += evicted.entries;

        let excess = self.entries_over_quota(&tenant, quota);
        let limit = excess.min(budget.saturating_sub(removed));
        removed + self.evict_from_tenant(guard, tenant.number, limit, applied)
    }

    /// Purges entries of a tenant's cleared replicas while it is over quota, at most `budget`. Returns how many.
    fn purge_over_quota(&mut self, guard: &CatalogGuard<'_>, tenant: &Tenant, quota: u64, budget: u64) -> u64 {
        let mut purged = 0;
        while purged < budget && tenant.prefixes.get() > quota {
            let Some(&clear_number) = self.tenants[tenant.number].cleared.first() else { break };
            if self.purge_replica(guard, clear_number, 1) == 0 {
                break;
            }
            purged += 1;
        }
        purged
    }

    /// Evicts prefixes while a tenant is over quota, unless it still has entries to purge.
    fn evict_over_quota(&mut self, guard: &CatalogGuard<'_>, tenant: &Tenant, quota: u64, budget: u64) -> Evicted {
        let mut total = Evicted::default();
        let mut cache = PrefixesBySlab::default();
        while total.entries < budget && tenant.prefixes.get() > quota && self.tenants[tenant.number].cleared.is_empty()
        {
            let limit = (tenant.prefixes.get() - quota).min(budget - total.entries);
            let evicted = self.evict_oldest_prefixes(guard, tenant, &mut cache, limit);
            if evicted.prefixes == 0 {
                break;
            }
            total.prefixes += evicted.prefixes;
            total.entries += evicted.entries;
        }
        total
    }

    /// Number of entries that a tenant has beyond what its quota of prefixes allows.
    fn entries_over_quota(&self, tenant: &Tenant, quota: u64) -> u64 {
        let limit = self.meta.tenant_limits.entry_limit(quota);
        limit.map_or(0, |limit| tenant.entries.get().saturating_sub(limit))
    }

    /// Updates the order of prefixes after entries were added or refreshed.
    pub(crate) fn update_prefix_order(&mut self, replica: &Replica, edit: &SlabEdit, seen_us: u64) {
        let tenant = &replica.domain.tenant;
        let Some(order) = &self.tenants[tenant.number].prefix_order else { return };
        // With equal last-seen times, a larger token count makes the prefix due for eviction earlier.
        let may_rank_earlier = edit.prior_newest_us.is_some_and(|newest_us| seen_us <= newest_us);
        if edit.prefixes_added > 0 || may_rank_earlier || order.may_precede_exact_key(seen_us) {
            self.add_to_prefix_order(tenant, edit.slab, seen_us);
        }
    }

    /// Moves a slab to the front of the order, after a replica lost a prefix that other replicas still hold. The slab
    /// is then ranked again once before the next eviction, instead of once for each such replica.
    pub(crate) fn reset_prefix_bound(&mut self, replica: &Replica, slab: u32) {
        self.add_to_prefix_order(&replica.domain.tenant, slab, EARLIEST_US);
    }

    /// Adds a slab to the order of prefixes, if there is one.
    pub(crate) fn add_to_prefix_order(&mut self, tenant: &Tenant, slab: u32, seen_us: u64) {
        let Self { tenants, store, .. } = self;
        if let Some(order) = &mut tenants[tenant.number].prefix_order {
            order.push_by_age(slab, seen_us);
            order.compact_if_due(|slab| store.oldest_us(slab).map(|oldest_us| EvictionRank::lowest(0, oldest_us)));
        }
    }

    /// First prefix in eviction order.
    fn first_prefix(&mut self, tenant: &Tenant, cache: &mut PrefixesBySlab) -> Option<HeapTop> {
        if self.tenants[tenant.number].prefix_order.is_none() {
            self.tenants[tenant.number].prefix_order = Some(self.build_prefix_order(tenant));
        }
        let Self { tenants, store, partitions, .. } = self;
        let order = tenants[tenant.number].prefix_order.as_mut()?;
        order.first(|slab| {
            let partition = &partitions.get(store.partition_number(slab)?)?.shared;
            // The slab number may have been reused for another tenant.
            if partition.domain.tenant.id != tenant.id {
                return None;
            }
            Some(SlabEntry { slab, partition: Arc::clone(partition), first: cache.first(store, slab)? })
        })
    }

    fn build_prefix_order(&self, tenant: &Tenant) -> LazyHeap {
        let mut order = LazyHeap::default();
        for slab in 0..self.store.slab_end() {
            if self.partition_of_slab(slab).is_some_and(|partition| partition.domain.tenant.id == tenant.id) {
                order.push_by_age(slab, self.store.oldest_us(slab).unwrap_or(EARLIEST_US));
            }
        }
        order
    }

    /// Evicts the oldest prefix of a tenant from all replicas. If a single replica holds it, may also evict the next
    /// prefixes of the slab, up to `limit` in total.
    fn evict_oldest_prefixes(
        &mut self,
        guard: &CatalogGuard<'_>,
        tenant: &Tenant,
        cache: &mut PrefixesBySlab,
        limit: u64,
    ) -> Evicted {
        let Some(top) = self.first_prefix(tenant, cache) else { return Evicted::default() };
        let slots = self.store.slots_at(top.slab, top.first.position);
        if top.first.span_has_more
            && let [slot] = slots[..]
        {
            let ranges = self.store.ranges_to_evict(top.position(), slot, RankBy::Age, top.others_bound, limit);
            let removed = self.remove_from_slot(guard, &top, slot, &ranges);
            return Evicted { prefixes: removed, entries: removed };
        }
        let mut removed = 0;
        for slot in slots {
            removed += self.remove_from_slot(guard, &top, slot, &[PositionRange::single(top.first.position)]);
        }
        cache.pop_first(top.slab);
        self.split_crowded_slabs();
        Evicted { prefixes: u64::from(removed > 0), entries: removed }
    }

    fn remove_from_slot(
        &mut self,
        guard: &CatalogGuard<'_>,
        top: &HeapTop,
        slot: u32,
        ranges: &[PositionRange],
    ) -> u64 {
        let Some(replica) = self.replica_in_slot(&top.partition.domain, slot) else { return 0 };
        self.remove_entries(guard, replica.shared.number, top.slab, ranges)
    }
}
