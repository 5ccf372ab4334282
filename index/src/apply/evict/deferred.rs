//! Defers evictions at the cap to the end of a log entry. In a full index, every update evicts as many entries as it
//! adds. Evicting after each update would change the same old chains repeatedly, so it is done once for all updates.
//!
//! The state after the log entry must be the same as with immediate eviction. So the deferred evictions run before
//! anything that could observe a difference:
//!
//! - an event, or the refresh of an entry that might be due for eviction;
//! - an update with an older timestamp, or of a tenant with a quota;
//! - any update while there are LFU tenants or cleared replicas.
//!
//! Nothing is deferred for a tenant with registered engines, whose entries rank after even the newest other entries.

use crate::applied::Applied;
use crate::apply::Index;
use crate::apply::evict::limits::Excess;
use crate::apply::registry::CatalogGuard;

/// The evictions that are still to be made, and a count of the *fresh* entries, which they must not reach.
#[derive(Default)]
pub(crate) struct DeferredEvictions {
    excess: Option<Excess>,
    /// Upper bound of the number of entries that were last seen at `fresh_us`.
    fresh_entries: u64,
    /// Cluster time of the latest write.
    fresh_us: u64,
}

impl Index {
    pub(crate) fn has_deferred_evictions(&self) -> bool {
        self.deferred.excess.is_some()
    }

    /// Runs the deferred evictions, and records when the index was last full.
    pub(crate) fn evict_deferred(&mut self, guard: &CatalogGuard<'_>, applied: &mut Applied) {
        let Some(Excess { tenant, entries }) = self.deferred.excess.take() else { return };
        if self.evict_from_tenant(guard, tenant, entries, applied) > 0 {
            self.period.full_us = self.time_us;
        }
    }

    /// True if evictions may stay deferred while an update of this tenant is applied. Entries that the update refreshes
    /// are checked when they are written.
    pub(crate) fn can_defer(&self, tenant: &str, seen_us: u64) -> bool {
        // The oldest entries are evicted first, and those of the current log entry are the newest.
        seen_us == self.time_us
            && !self.has_lfu_tenants
            && !self.has_cleared_replicas()
            && !self.policies.quotas.contains_key(tenant)
    }

    /// Defers the evictions that an update with `added` new entries requires. Returns false if they must be made at
    /// once.
    pub(crate) fn try_defer(&mut self, added: u64, tenant: &str, seen_us: u64) -> bool {
        let excess = self.excess_entries();
        let deferred_entries = self.deferred.excess.map_or(0, |deferred| deferred.entries);
        // An older excess, for example after the cap was lowered, is removed in bounded steps instead.
        let has_older_excess = excess > deferred_entries + added;
        if has_older_excess || !self.can_defer(tenant, seen_us) {
            return false;
        }
        if excess == 0 {
            // This update requires nothing, but evictions that earlier updates deferred must not be dropped.
            return !self.has_deferred_evictions();
        }
        // All entries must come from one tenant, because later updates can change which tenant is the largest.
        let Some(largest) = self.largest_tenant() else { return false };
        let changes_tenant = self.deferred.excess.is_some_and(|deferred| deferred.tenant != largest.number);
        if changes_tenant || largest.limit_to_lead(excess) < excess {
            return false;
        }
        if self.has_engines(largest.number) {
            return false;
        }
        // Later updates add entries with the current time, which could change the choice among such entries.
        let older_entries = self.tenants[largest.number].shared.entries.get().saturating_sub(self.fresh_entries());
        if older_entries < excess {
            return false;
        }
        self.deferred.excess = Some(Excess { tenant: largest.number, entries: excess });
        true
    }

    fn has_engines(&self, tenant: u32) -> bool {
        let engines = self.tables.engines.load();
        !engines.is_empty() && engines.of_tenant(&self.tenants[tenant].shared.name).next().is_some()
    }

    /// Upper bound of the entries last seen at the current cluster time. All others are older.
    fn fresh_entries(&self) -> u64 {
        if self.deferred.fresh_us == self.time_us { self.deferred.fresh_entries } else { 0 }
    }

    /// Counts entries that were written or refreshed with this last-seen time.
    pub(crate) fn count_fresh_entries(&mut self, entries: u64, seen_us: u64) {
        if seen_us == self.time_us {
            self.deferred.fresh_entries = self.fresh_entries().saturating_add(entries);
            self.deferred.fresh_us = seen_us;
        }
    }
}
