//! Enforces the limits on size: the cap on entries, and the quotas of tenants. Entries are evicted in the
//! order that the API contract defines. Every step has a budget.
//!
//! The cap evicts from the largest tenant. That is always one with more than its share of the cap, so a tenant that
//! keeps to its share loses nothing. A quota also limits entries, because one prefix may have an entry on each of many
//! replicas.

use crate::applied::Applied;
use crate::apply::Index;
use crate::apply::evict::quota::PrefixesBySlab;
use crate::apply::evict::same_age::SMALL_GROUP;
use crate::apply::order::eviction_order::VictimClass;
use crate::apply::order::replica::EvictionCandidate;
use crate::apply::registry::CatalogGuard;
use crate::catalog::names::Tenant;
use crate::limits::RESERVED_TENANT;
use crate::period::REGISTERED;
use std::sync::Arc;

/// Entries that a class of victims has to lose; above 0.
#[derive(Copy, Clone)]
struct Excess {
    class: VictimClass,
    entries: u64,
}

impl Index {
    /// Maximum number of entries removed in one step.
    pub(crate) fn slice_entries(&self) -> u64 {
        u64::from(self.meta.slice_entries).max(1)
    }

    /// Number of entries that count for the cap. The reserved tenant is excluded.
    pub(crate) fn capped_entries(&self) -> u64 {
        self.totals.entries - self.totals.reserved_entries
    }

    /// Entries above the cap.
    pub(crate) fn excess_entries(&self) -> u64 {
        excess(self.capped_entries(), self.meta.max_entries)
    }

    /// Evicts entries until the index is within the cap, at most `budget`. Returns how many.
    pub(crate) fn enforce_cap(&mut self, guard: &CatalogGuard<'_>, budget: u64, applied: &mut Applied) -> u64 {
        let (mut removed, mut too_large) = (0, None);
        while removed < budget
            && let Some(excess) = self.next_excess()
        {
            match self.evict_excess(guard, &excess, budget - removed, &mut too_large, applied) {
                0 => break,
                evicted_count => removed += evicted_count,
            }
            self.period.full_us = self.time_us;
        }
        removed
    }

    /// Evicts the first entries of a class. Returns how many.
    pub(crate) fn evict_from_tenant(
        &mut self,
        guard: &CatalogGuard<'_>,
        class: VictimClass,
        entries: u64,
        applied: &mut Applied,
    ) -> u64 {
        let (mut removed, mut too_large) = (0, None);
        while removed < entries {
            let excess = Excess { class, entries: entries - removed };
            match self.evict_excess(guard, &excess, entries - removed, &mut too_large, applied) {
                0 => break,
                evicted_count => removed += evicted_count,
            }
        }
        removed
    }

    /// Entries that the next class of victims has to lose for the cap; `None` if the index is within it.
    fn next_excess(&mut self) -> Option<Excess> {
        let entries = Some(self.excess_entries()).filter(|entries| *entries > 0)?;
        let (tenant, lead) = self.largest_tenant()?;
        Some(Excess { class: VictimClass(tenant), entries: entries.min(lead) })
    }

    /// Evicts the first entries of a class: at least one, and not more than it has to lose. Returns how many.
    /// `too_large` remembers the last-seen time of a group that is too large to evict together.
    fn evict_excess(
        &mut self,
        guard: &CatalogGuard<'_>,
        excess: &Excess,
        budget: u64,
        too_large: &mut Option<(VictimClass, u64)>,
        applied: &mut Applied,
    ) -> u64 {
        let Some(candidate) = self.first_victim(excess.class) else { return 0 };
        let is_lfu = self.is_lfu(candidate.replica);
        let next = self.orders.victims.iter(excess.class).nth(1);
        let bound = next.map(|next| (next.accesses, next.age.last_seen_us, next.age.tokens));
        let group = Some((excess.class, candidate.top.first.seen_us));
        if *too_large != group {
            if let Some(evicted_count) = self.evict_same_age_victims(guard, &candidate, excess, budget) {
                applied.evictions.lru_cap += evicted_count;
                return evicted_count;
            }
            *too_large = group;
        }
        // Not more than would be evicted one by one.
        let limit = excess.entries.clamp(1, budget);
        // Engines lose the ends of many chains at once, which would free nothing for a long time.
        self.store.compacts_early = candidate.top.first.seen_us & REGISTERED != 0;
        let evicted_count = self.evict_from(guard, candidate, is_lfu, limit, bound);
        self.store.compacts_early = false;
        match is_lfu {
            true => applied.evictions.lfu_cap += evicted_count,
            false => applied.evictions.lru_cap += evicted_count,
        }
        evicted_count
    }

    /// Evicts entries that are as old as the candidate together, as many as the class has to lose. Returns `None` if
    /// that is only one, if LFU tenants are involved, or if the group is too large.
    fn evict_same_age_victims(
        &mut self,
        guard: &CatalogGuard<'_>,
        candidate: &EvictionCandidate,
        excess: &Excess,
        budget: u64,
    ) -> Option<u64> {
        let seen_us = candidate.top.first.seen_us;
        let victims = self.orders.victims.iter(excess.class);
        let as_old = victims.take_while(|key| key.age.last_seen_us <= seen_us && key.accesses == 0);
        // Each replica has at least one slab, so more of them would be too large a group.
        let most = usize::try_from(excess.entries.max(SMALL_GROUP)).unwrap_or(usize::MAX);
        let replicas: Vec<u32> = as_old.take(most.saturating_add(1)).map(|key| key.age.replica.number).collect();
        if excess.entries < 2
            || !(1..=most).contains(&replicas.len())
            || replicas.iter().any(|&replica| self.is_lfu(replica))
        {
            return None;
        }
        let evicted_count = self.evict_same_age(guard, &replicas, seen_us, excess.entries.min(budget))?;
        Some(evicted_count.iter().map(|(_, removed)| removed).sum())
    }

    /// Evicts the oldest prefixes of a tenant until it is within its quota, or until `budget` entries are removed.
    /// Returns the number of entries. Purges the tenant's dead entries first, so that no visible entry is evicted for
    /// them.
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
        let (mut removed, mut prefixes, mut known) = (0, 0, PrefixesBySlab::default());
        while removed < budget && tenant.prefixes.get() > quota {
            if let Some(&number) = self.tenants[tenant.number].cleared.first() {
                if self.purge_replica(guard, number, 1) == 0 {
                    break;
                }
                known = PrefixesBySlab::default();
                applied.purged += 1;
                removed += 1;
                continue;
            }
            let too_many = tenant.prefixes.get() - quota;
            let (gone, entries) = self.evict_prefixes(guard, &tenant, &mut known, too_many, budget - removed);
            prefixes += gone;
            removed += entries;
            if gone == 0 {
                break;
            }
        }
        if prefixes > 0 {
            *applied.evictions.over_quota.entry(tenant.name.to_string()).or_insert(0) += prefixes;
        }
        removed + self.enforce_entry_limit(guard, &tenant, quota, budget.saturating_sub(removed), applied)
    }

    /// Evicts entries of a tenant until it has no more than its quota of prefixes allows, at most `budget`. Returns how
    /// many.
    fn enforce_entry_limit(
        &mut self,
        guard: &CatalogGuard<'_>,
        tenant: &Tenant,
        quota: u64,
        budget: u64,
        applied: &mut Applied,
    ) -> u64 {
        let each = u64::from(self.meta.tenant_limits.entries_per_prefix);
        if each == 0 {
            return 0;
        }
        let over = tenant.entries.get().saturating_sub(quota.saturating_mul(each));
        self.evict_from_tenant(guard, VictimClass(tenant.number), over.min(budget), applied)
    }

    /// True if the replica's tenant has an LFU policy.
    pub(crate) fn is_lfu(&self, replica: u32) -> bool {
        self.tenants[self.replicas[replica].shared.domain.tenant.number].is_lfu
    }
}

/// Amount by which `value` exceeds `cap`; a cap of 0 means no limit.
fn excess(value: u64, cap: u64) -> u64 {
    if cap > 0 { value.saturating_sub(cap) } else { 0 }
}
