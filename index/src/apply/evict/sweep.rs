//! Applies a `Sweep` command, which is one bounded step of cleanup. It removes, in this order and with a shared budget
//! of [`Index::slice_entries`]: the entries of cleared replicas, expired entries, prefixes over quota, and entries
//! above the cap. Expired stats, idle sessions and inactive engines each have a separate budget of the same size.

use crate::applied::Applied;
use crate::apply::Index;
use crate::apply::order::replica::EvictionCandidate;
use crate::apply::registry::{CatalogGuard, TenantState};
use crate::store::{EvictionRank, RankBy};
use std::sync::Arc;

impl Index {
    pub(crate) fn sweep(&mut self, applied: &mut Applied) {
        let tables = Arc::clone(&self.tables);
        let guard = CatalogGuard::new(&tables);
        let full_budget = self.slice_entries();
        let purged = self.purge(&guard, full_budget);
        applied.purged += purged;
        let mut budget = full_budget - purged;
        budget -= self.expire_entries(&guard, budget, applied);
        if budget > 0 {
            budget -= self.enforce_all_quotas(&guard, budget, applied);
        }
        budget -= self.enforce_cap(&guard, budget, applied);

        let expired_stats = self.expire_oldest_stats(&guard, full_budget);
        applied.expired_stats += expired_stats;
        let expired_sessions = self.sessions.expire(self.time_us, self.meta.session_ttl_us, full_budget);
        let expired_engines = self.expire_engines(&guard, full_budget);
        self.sweep_exhausted_budget =
            budget == 0 || [expired_stats, expired_sessions, expired_engines].contains(&full_budget);
    }

    /// Enforces the quota of each tenant. Returns the part of `budget` that was used.
    fn enforce_all_quotas(&mut self, guard: &CatalogGuard<'_>, budget: u64, applied: &mut Applied) -> u64 {
        let tenants: Vec<String> = self.policies.quotas.keys().cloned().collect();
        let mut remaining = budget;
        for tenant in tenants {
            // A prefix is evicted from all replicas at once, which can exceed the budget.
            remaining = remaining.saturating_sub(self.enforce_quota(guard, &tenant, remaining, applied));
        }
        budget - remaining
    }

    /// Removes at most `limit` expired entries, oldest first. Returns how many.
    fn expire_entries(&mut self, guard: &CatalogGuard<'_>, limit: u64, applied: &mut Applied) -> u64 {
        let mut expired = 0;
        // Entries of the same age are removed as a group. A group that proves too large isn't searched again.
        let mut skipped_group_us = None;
        self.update_due_age_keys();
        while expired < limit {
            let Some(candidate) = self.first_expired() else { break };
            let seen_us = candidate.top.first.rank.seen_us;
            if skipped_group_us != Some(seen_us) {
                if let Some(count) = self.expire_same_age(guard, seen_us, limit - expired, applied) {
                    expired += count;
                    continue;
                }
                skipped_group_us = Some(seen_us);
            }
            match self.expire_from_replica(guard, candidate, limit - expired, applied) {
                0 => break,
                count => expired += count,
            }
        }
        expired
    }

    /// Removes expired entries of the candidate's replica, until an entry of another replica is due. Returns how many.
    fn expire_from_replica(
        &mut self,
        guard: &CatalogGuard<'_>,
        candidate: EvictionCandidate,
        limit: u64,
        applied: &mut Applied,
    ) -> u64 {
        let tenant = self.tenant_of_replica(candidate.replica);
        let counter = if tenant.is_lfu { &mut applied.evictions.lfu_ttl } else { &mut applied.evictions.lru_ttl };
        let ttl_us = tenant.ttl.ttl_us(self.meta.default_ttl_us);
        let oldest_unexpired_us = self.time_us.saturating_sub(ttl_us).saturating_add(1);
        let mut bound = EvictionRank::lowest(0, oldest_unexpired_us);
        if let Some(next) = self.orders.ages.second_expired(self.time_us, self.meta.default_ttl_us) {
            bound = bound.min(next.rank());
        }
        let expired = self.evict_from(guard, candidate, RankBy::Age, limit, Some(bound));
        *counter += expired;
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
        let replicas = self.orders.ages.replicas_with_expired(seen_us, self.time_us, self.meta.default_ttl_us);
        // Read the policies first, because a replica is removed with its last entry.
        let lfu_replicas: Vec<u32> =
            replicas.iter().copied().filter(|&replica| self.tenant_of_replica(replica).is_lfu).collect();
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

    fn tenant_of_replica(&self, replica: u32) -> &TenantState {
        &self.tenants[self.replicas[replica].shared.domain.tenant.number]
    }

    /// Removes at most `limit` expired stats rows. Returns how many.
    fn expire_oldest_stats(&mut self, guard: &CatalogGuard<'_>, limit: u64) -> u64 {
        let mut expired = 0;
        while expired < limit {
            let first = self.orders.stats.first_expired(self.time_us, self.meta.default_ttl_us);
            let Some(replica) = first.map(|key| key.replica_number) else { break };
            self.expire_stats(guard, replica);
            expired += 1;
        }
        expired
    }
}
