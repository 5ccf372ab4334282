//! Applies a Sweep: one limited step of background removal. In this order it removes dead entries, expired entries,
//! prefixes over quota and entries above the cap, together at most [`Index::slice_entries`]. It also removes as many
//! expired stats, idle sessions and registrations of engines that are gone.

use crate::applied::Applied;
use crate::apply::Index;
use crate::apply::registry::CatalogGuard;
use crate::store::EvictionRank;
use std::cmp::Reverse;
use std::sync::Arc;

impl Index {
    pub(crate) fn sweep(&mut self, applied: &mut Applied) {
        let tables = Arc::clone(&self.tables);
        let guard = CatalogGuard::new(&tables);
        let slice = self.slice_entries();
        let purged = self.purge(&guard, slice);
        applied.purged += purged;
        let mut left = slice - purged;
        left -= self.expire_entries(&guard, left, applied);
        let tenants: Vec<String> = match left {
            0 => Vec::new(),
            _ => self.policies.quotas.keys().cloned().collect(),
        };
        for tenant in tenants {
            // The last prefix may have had more entries than the limit had left.
            left = left.saturating_sub(self.enforce_quota(&guard, &tenant, left, applied));
        }
        left -= self.enforce_cap(&guard, left, applied);
        let stats = self.expire_all_stats(&guard, slice);
        applied.expired_stats += stats;
        let sessions = self.sessions.expire(self.time_us, self.meta.session_ttl_us, slice);
        let engines = self.expire_engines(&guard, slice);
        self.sweep_was_full = left == 0 || stats == slice || sessions == slice || engines == slice;
    }

    fn expire_entries(&mut self, guard: &CatalogGuard<'_>, limit: u64, applied: &mut Applied) -> u64 {
        let mut expired = 0;
        // Last-seen time of a group that is too large to remove together. It stays so, since the limit only shrinks.
        let mut too_large_us = None;
        while expired < limit {
            let Some(candidate) = self.first_expired() else { break };
            let seen_us = candidate.top.first.seen_us;
            let replicas = self.orders.ages.expired_at(seen_us, self.time_us, self.meta.default_ttl_us);
            let are_lfu: Vec<bool> = replicas.iter().map(|&replica| self.is_lfu(replica)).collect();
            let fits = too_large_us != Some(seen_us);
            if fits && let Some(evicted_count) = self.evict_same_age(guard, &replicas, seen_us, limit - expired) {
                for (replica, removed) in evicted_count {
                    let is_lfu = replicas.iter().zip(&are_lfu).any(|(held, is_lfu)| *held == replica && *is_lfu);
                    match is_lfu {
                        true => applied.evictions.lfu_ttl += removed,
                        false => applied.evictions.lru_ttl += removed,
                    }
                    expired += removed;
                }
                continue;
            }
            too_large_us = Some(seen_us);
            let is_lfu = self.is_lfu(candidate.replica);
            let next = self.orders.ages.second_expired(self.time_us, self.meta.default_ttl_us);
            let next = next.map(|next| (0, next.last_seen_us, next.tokens));
            let bound = next.into_iter().chain([self.first_unexpired(candidate.replica)]).min();
            let evicted_count = self.evict_from(guard, candidate, false, limit - expired, bound);
            match is_lfu {
                true => applied.evictions.lfu_ttl += evicted_count,
                false => applied.evictions.lru_ttl += evicted_count,
            }
            expired += evicted_count;
            if evicted_count == 0 {
                break;
            }
        }
        expired
    }

    /// Rank between the expired entries of a replica and the others.
    fn first_unexpired(&self, replica: u32) -> EvictionRank {
        let ttl = self.tenants[self.replicas[replica].shared.domain.tenant.number].ttl;
        let ttl_us = ttl.ttl_us(self.meta.default_ttl_us);
        (0, self.time_us.saturating_sub(ttl_us).saturating_add(1), Reverse(i32::MAX))
    }

    fn expire_all_stats(&mut self, guard: &CatalogGuard<'_>, limit: u64) -> u64 {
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
