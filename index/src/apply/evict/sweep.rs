//! Applies a `Sweep` command, which is one bounded step of cleanup. It removes, in this order and with a shared budget
//! of [`Index::slice_entries`]: the entries of cleared replicas, expired entries, prefixes over quota, and entries
//! above the cap. Expired stats, idle sessions and inactive engines each have a separate budget of the same size.

use crate::applied::Applied;
use crate::apply::Index;
use crate::apply::registry::CatalogGuard;
use crate::store::{EvictionRank, RankBy};
use std::sync::Arc;

impl Index {
    pub(crate) fn sweep(&mut self, applied: &mut Applied) {
        let tables = Arc::clone(&self.tables);
        let guard = CatalogGuard::new(&tables);
        let slice = self.slice_entries();
        let purged = self.purge(&guard, slice);
        applied.purged += purged;
        let mut budget = slice - purged;
        budget -= self.expire_entries(&guard, budget, applied);
        if budget > 0 {
            let tenants: Vec<String> = self.policies.quotas.keys().cloned().collect();
            for tenant in tenants {
                // A prefix is evicted from all replicas at once, which can exceed the budget.
                budget = budget.saturating_sub(self.enforce_quota(&guard, &tenant, budget, applied));
            }
        }
        budget -= self.enforce_cap(&guard, budget, applied);
        let stats = self.expire_oldest_stats(&guard, slice);
        applied.expired_stats += stats;
        let sessions = self.sessions.expire(self.time_us, self.meta.session_ttl_us, slice);
        let engines = self.expire_engines(&guard, slice);
        self.sweep_was_full = budget == 0 || stats == slice || sessions == slice || engines == slice;
    }

    /// Removes at most `limit` expired entries, oldest first. Returns how many.
    fn expire_entries(&mut self, guard: &CatalogGuard<'_>, limit: u64, applied: &mut Applied) -> u64 {
        let mut expired = 0;
        // Last-seen time of a group that is too large to remove together. It isn't searched again.
        let mut too_large_us = None;
        while expired < limit {
            let Some(candidate) = self.first_expired() else { break };
            let seen_us = candidate.top.first.seen_us;
            if too_large_us != Some(seen_us)
                && let Some(count) = self.expire_same_age(guard, seen_us, limit - expired, applied)
            {
                expired += count;
                continue;
            }
            too_large_us = Some(seen_us);
            let is_lfu = self.is_lfu(candidate.replica);
            // Stop at the replica's unexpired entries, or when the first entry of another replica is due.
            let mut bound = self.lowest_unexpired_rank(candidate.replica);
            if let Some(next) = self.orders.ages.second_expired(self.time_us, self.meta.default_ttl_us) {
                bound = bound.min(next.rank());
            }
            let evicted_count = self.evict_from(guard, candidate, RankBy::Age, limit - expired, Some(bound));
            if is_lfu {
                applied.evictions.lfu_ttl += evicted_count;
            } else {
                applied.evictions.lru_ttl += evicted_count;
            }
            expired += evicted_count;
            if evicted_count == 0 {
                break;
            }
        }
        expired
    }

    /// Removes expired entries that were last seen at `seen_us` together. Returns how many, or `None` without a change
    /// if the group is too large.
    fn expire_same_age(
        &mut self,
        guard: &CatalogGuard<'_>,
        seen_us: u64,
        limit: u64,
        applied: &mut Applied,
    ) -> Option<u64> {
        let replicas = self.orders.ages.expired_at(seen_us, self.time_us, self.meta.default_ttl_us);
        // Read the policies first, because a replica is removed with its last entry.
        let lfu_replicas: Vec<u32> = replicas.iter().copied().filter(|&replica| self.is_lfu(replica)).collect();
        let mut expired = 0;
        for eviction in self.evict_same_age(guard, &replicas, seen_us, limit)? {
            if lfu_replicas.contains(&eviction.replica) {
                applied.evictions.lfu_ttl += eviction.entries;
            } else {
                applied.evictions.lru_ttl += eviction.entries;
            }
            expired += eviction.entries;
        }
        Some(expired)
    }

    /// Returns the lowest rank that an unexpired entry of a replica can have.
    fn lowest_unexpired_rank(&self, replica: u32) -> EvictionRank {
        let ttl = self.tenants[self.replicas[replica].shared.domain.tenant.number].ttl;
        let ttl_us = ttl.ttl_us(self.meta.default_ttl_us);
        EvictionRank::lowest(0, self.time_us.saturating_sub(ttl_us).saturating_add(1))
    }

    fn expire_oldest_stats(&mut self, guard: &CatalogGuard<'_>, limit: u64) -> u64 {
        let mut expired = 0;
        while expired < limit {
            let first = self.orders.stats.first_expired(self.time_us, self.meta.default_ttl_us);
            let Some(replica) = first.map(|key| key.number) else { break };
            self.expire_stats(guard, replica);
            expired += 1;
        }
        expired
    }
}
