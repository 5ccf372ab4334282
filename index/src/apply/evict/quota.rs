//! Evicts the oldest prefixes of a tenant that is over its quota. The order of prefixes is only kept for tenants that
//! have been over quota; it is built by a scan of all slabs.

use crate::apply::Index;
use crate::apply::order::lazy_heap::{HeapTop, LazyHeap};
use crate::apply::registry::CatalogGuard;
use crate::catalog::names::{Replica, Tenant};
use crate::store::{FirstEntry, SlabEdit, Store};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Prefixes of the slabs that were read since the last other change of the index, see [`Store::prefixes_from_last`]. So
/// a slab whose prefixes are evicted one by one is read only once.
#[derive(Default)]
pub(crate) struct PrefixesBySlab(BTreeMap<u32, Vec<FirstEntry>>);

impl PrefixesBySlab {
    /// First prefix of a slab in eviction order.
    fn first(&mut self, store: &Store, slab: u32) -> Option<FirstEntry> {
        if let Some(first) = store.first_of_only_span(slab) {
            return Some(first);
        }
        let prefixes = self.0.entry(slab).or_default();
        // An eviction may have moved the others.
        if prefixes.last().is_none_or(|first| !store.is_at(slab, first.position, first.hash.as_bytes())) {
            *prefixes = store.prefixes_from_last(slab);
        }
        prefixes.last().cloned()
    }

    /// Removes the first prefix of a slab after it was evicted.
    fn evicted(&mut self, slab: u32) {
        if let Some(prefixes) = self.0.get_mut(&slab) {
            prefixes.pop();
        }
    }
}

impl Index {
    /// Updates the order of prefixes after entries were added or refreshed.
    pub(crate) fn update_prefix_order(&mut self, replica: &Replica, edit: &SlabEdit, seen_us: u64) {
        let tenant = &replica.domain.tenant;
        let Some(prefixes) = &self.tenants[tenant.number].prefix_order else { return };
        // With equal last-seen times, a larger token count moves the prefix forward.
        let is_older = edit.newest_us.is_some_and(|newest_us| seen_us <= newest_us);
        if edit.prefixes_added > 0 || is_older || prefixes.is_exact_at(seen_us) {
            self.push_prefix(tenant, edit.slab, seen_us);
        }
    }

    /// Updates the order of prefixes after a replica lost a prefix that others still have. The slab gets the lowest
    /// bound, so that it is read once before the next eviction, and not for each replica that loses the prefix.
    pub(crate) fn reset_prefix_bound(&mut self, replica: &Replica, slab: u32) {
        self.push_prefix(&replica.domain.tenant, slab, 0);
    }

    /// Adds a slab to the order of prefixes, if there is one.
    pub(crate) fn push_prefix(&mut self, tenant: &Tenant, slab: u32, seen_us: u64) {
        let Self { tenants, store, .. } = self;
        if let Some(prefixes) = &mut tenants[tenant.number].prefix_order {
            prefixes.push(0, seen_us, slab);
            prefixes.compact(|slab| store.oldest_us(slab).map(|oldest_us| (0, oldest_us)));
        }
    }

    /// First prefix in eviction order.
    fn first_prefix(&mut self, tenant: &Tenant, known: &mut PrefixesBySlab) -> Option<HeapTop> {
        if self.tenants[tenant.number].prefix_order.is_none() {
            let mut prefixes = LazyHeap::default();
            for slab in 0..self.store.slab_end() {
                let partition = self.store.partition_of(slab).and_then(|at| self.partitions.get(at));
                if partition.is_some_and(|partition| partition.shared.domain.tenant.id == tenant.id) {
                    prefixes.push(0, self.store.oldest_us(slab).unwrap_or(0), slab);
                }
            }
            self.tenants[tenant.number].prefix_order = Some(prefixes);
        }
        let Self { tenants, store, partitions, .. } = self;
        let prefixes = tenants[tenant.number].prefix_order.as_mut()?;
        prefixes.first(|slab| {
            let partition = &partitions.get(store.partition_of(slab)?)?.shared;
            let is_own = partition.domain.tenant.id == tenant.id;
            is_own.then(|| known.first(store, slab)).flatten().map(|first| (first, Arc::clone(partition)))
        })
    }

    /// Evicts the first prefix of a tenant from all replicas. Continues with the next ones of the same span, if only
    /// one replica has them. Evicts at most `limit` prefixes. Returns the numbers of prefixes and entries.
    pub(crate) fn evict_prefixes(
        &mut self,
        guard: &CatalogGuard<'_>,
        tenant: &Tenant,
        known: &mut PrefixesBySlab,
        limit: u64,
        budget: u64,
    ) -> (u64, u64) {
        let Some(top) = self.first_prefix(tenant, known) else { return (0, 0) };
        let slots = self.store.slots_at(top.slab, top.first.position);
        if let [slot] = slots[..]
            && top.first.start < top.first.position
        {
            let first = self.store.first_entries(top.slab, (slot, false), &top.first, top.next, limit.min(budget));
            let removed = self.remove_from_slot(guard, &top, slot, &first);
            return (removed, removed);
        }
        let position = top.first.position;
        let removed =
            slots.into_iter().map(|slot| self.remove_from_slot(guard, &top, slot, &[(position, position + 1)])).sum();
        known.evicted(top.slab);
        self.split_crowded_slabs();
        (u64::from(removed > 0), removed)
    }

    fn remove_from_slot(&mut self, guard: &CatalogGuard<'_>, top: &HeapTop, slot: u32, ranges: &[(u32, u32)]) -> u64 {
        let domain = self.domains.get(top.partition.domain.number);
        let replica = domain.and_then(|domain| domain.slots.get(slot as usize).copied());
        match replica.filter(|&at| self.replicas.get(at).is_some()) {
            Some(at) => self.remove_entries(guard, at, top.slab, ranges),
            None => 0,
        }
    }
}
