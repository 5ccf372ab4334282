//! Enforces the *cap* on the entries of the whole index, and the *quotas* on the prefixes of each tenant. Entries are
//! evicted in the order that the API contract defines. Every step has a budget of entries.
//!
//! The cap evicts from the largest tenant, which always has more than an equal share. So a tenant that keeps to its
//! share loses nothing. A quota also limits entries, because one prefix may have an entry on each of many replicas.

use crate::applied::Applied;
use crate::apply::Index;
use crate::apply::evict::quota::PrefixesBySlab;
use crate::apply::evict::same_age::SMALL_GROUP;
use crate::apply::order::eviction_order::VictimKey;
use crate::apply::order::replica::EvictionCandidate;
use crate::apply::registry::CatalogGuard;
use crate::catalog::names::Tenant;
use crate::limits::RESERVED_TENANT;
use crate::period;
use crate::store::RankBy;
use std::sync::Arc;

/// The entries that a tenant has to lose.
struct Excess {
    tenant: u32,
    /// At least 1.
    entries: u64,
}

/// The entries of a tenant that have the same last-seen time.
#[derive(Copy, Clone, PartialEq, Eq)]
struct AgeGroup {
    tenant: u32,
    seen_us: u64,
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
        let has_cap = self.meta.max_entries > 0;
        if has_cap { self.capped_entries().saturating_sub(self.meta.max_entries) } else { 0 }
    }

    /// Evicts entries until the index is within the cap, at most `budget`. Returns how many.
    pub(crate) fn enforce_cap(&mut self, guard: &CatalogGuard<'_>, budget: u64, applied: &mut Applied) -> u64 {
        let mut removed = 0;
        let mut too_large = None;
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

    /// Evicts up to `entries` entries of the tenant with this number. Returns how many.
    pub(crate) fn evict_from_tenant(
        &mut self,
        guard: &CatalogGuard<'_>,
        tenant: u32,
        entries: u64,
        applied: &mut Applied,
    ) -> u64 {
        let mut removed = 0;
        let mut too_large = None;
        while removed < entries {
            let excess = Excess { tenant, entries: entries - removed };
            match self.evict_excess(guard, &excess, entries - removed, &mut too_large, applied) {
                0 => break,
                evicted_count => removed += evicted_count,
            }
        }
        removed
    }

    /// Chooses the next tenant to evict from. Returns `None` if the index is within the cap.
    fn next_excess(&mut self) -> Option<Excess> {
        let entries = self.excess_entries();
        if entries == 0 {
            return None;
        }
        let largest = self.largest_tenant()?;
        Some(Excess { tenant: largest.number, entries: entries.min(largest.lead_entries) })
    }

    /// Evicts a part of the excess, at most `budget` entries. Returns how many. `too_large` remembers the last group
    /// that couldn't be evicted together, so that it isn't searched again.
    fn evict_excess(
        &mut self,
        guard: &CatalogGuard<'_>,
        excess: &Excess,
        budget: u64,
        too_large: &mut Option<AgeGroup>,
        applied: &mut Applied,
    ) -> u64 {
        let Some(candidate) = self.first_victim(excess.tenant) else { return 0 };
        let rank_by = self.tenants[excess.tenant].rank_by();
        // Evict from this replica until the first entry of the next replica is due.
        let bound = self.orders.victims.iter(excess.tenant).nth(1).map(VictimKey::rank);
        let seen_us = candidate.top.first.seen_us;
        let group = Some(AgeGroup { tenant: excess.tenant, seen_us });
        if *too_large != group {
            if let Some(evicted_count) = self.evict_same_age_victims(guard, &candidate, excess, budget) {
                applied.evictions.lru_cap += evicted_count;
                return evicted_count;
            }
            *too_large = group;
        }
        let limit = excess.entries.clamp(1, budget);
        // Registered engines lose the ends of many chains at once, which frees no memory until the slabs are compacted.
        self.store.compacts_early = period::is_registered(seen_us);
        let evicted_count = self.evict_from(guard, candidate, rank_by, limit, bound);
        self.store.compacts_early = false;
        match rank_by {
            RankBy::Accesses => applied.evictions.lfu_cap += evicted_count,
            RankBy::Age => applied.evictions.lru_cap += evicted_count,
        }
        evicted_count
    }

    /// Evicts the entries that are as old as the candidate together, up to the excess. Returns `None` without a change
    /// if the excess is a single entry, the tenant uses LFU, or the group is too large.
    fn evict_same_age_victims(
        &mut self,
        guard: &CatalogGuard<'_>,
        candidate: &EvictionCandidate,
        excess: &Excess,
        budget: u64,
    ) -> Option<u64> {
        let seen_us = candidate.top.first.seen_us;
        let victims = self.orders.victims.iter(excess.tenant);
        let as_old = victims.take_while(|key| key.age.last_seen_us <= seen_us && key.accesses == 0);
        // Each replica has at least one slab, so more of them would be too large a group.
        let max_replicas = usize::try_from(excess.entries.max(SMALL_GROUP)).unwrap_or(usize::MAX);
        let replicas: Vec<u32> =
            as_old.take(max_replicas.saturating_add(1)).map(|key| key.age.replica.number).collect();
        let is_searchable = (1..=max_replicas).contains(&replicas.len());
        if excess.entries < 2 || !is_searchable || self.tenants[excess.tenant].is_lfu {
            return None;
        }
        let evictions = self.evict_same_age(guard, &replicas, seen_us, excess.entries.min(budget))?;
        Some(evictions.iter().map(|eviction| eviction.entries).sum())
    }

    /// Evicts the oldest prefixes of a tenant until it is within its quota, or until `budget` entries are removed.
    /// Returns the number of entries. The entries of the tenant's cleared replicas are purged first, because their
    /// prefixes count too.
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
        let mut removed = 0;
        let mut prefixes = 0;
        let mut cache = PrefixesBySlab::default();
        while removed < budget && tenant.prefixes.get() > quota {
            if let Some(&clear_number) = self.tenants[tenant.number].cleared.first() {
                if self.purge_replica(guard, clear_number, 1) == 0 {
                    break;
                }
                cache = PrefixesBySlab::default();
                applied.purged += 1;
                removed += 1;
                continue;
            }
            let too_many = tenant.prefixes.get() - quota;
            let evicted = self.evict_prefixes(guard, &tenant, &mut cache, too_many, budget - removed);
            prefixes += evicted.prefixes;
            removed += evicted.entries;
            if evicted.prefixes == 0 {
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
        let entries_per_prefix = u64::from(self.meta.tenant_limits.entries_per_prefix);
        if entries_per_prefix == 0 {
            return 0;
        }
        let excess = tenant.entries.get().saturating_sub(quota.saturating_mul(entries_per_prefix));
        self.evict_from_tenant(guard, tenant.number, excess.min(budget), applied)
    }

    /// True if the replica's tenant has an LFU policy.
    pub(crate) fn is_lfu(&self, replica: u32) -> bool {
        self.tenants[self.replicas[replica].shared.domain.tenant.number].is_lfu
    }
}
