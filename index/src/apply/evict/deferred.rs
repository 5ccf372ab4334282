//! Defers evictions at the cap to the end of a log entry. At the cap every update evicts as many entries as it adds.
//! Evicting after each update would change the same old chains again and again, so it is done once for all updates of a
//! log entry.
//!
//! The state after the log entry must be the same as with immediate eviction. So the deferred evictions are made at
//! once before anything that could observe a difference: the refresh of an entry that might be due for eviction, an
//! event, an update with an older timestamp or of a tenant with a quota, LFU tenants, dead entries, and
//! entries of registered engines, which are evicted after those of the current log entry.

use crate::applied::Applied;
use crate::apply::Index;
use crate::apply::order::eviction_order::VictimClass;
use crate::apply::registry::CatalogGuard;

/// Evictions that are still to be made.
#[derive(Default)]
pub(crate) struct DeferredEvictions {
    /// Number of entries to evict.
    entries: u64,
    /// Class from which they are evicted.
    class: VictimClass,
    /// Last cluster time, and an upper bound of the entries last seen at that time.
    fresh: (u64, u64),
}

impl Index {
    /// True if evictions are deferred.
    pub(crate) fn has_deferred(&self) -> bool {
        self.deferred.entries > 0
    }

    /// Makes the deferred evictions.
    pub(crate) fn evict_deferred(&mut self, guard: &CatalogGuard<'_>, applied: &mut Applied) {
        let entries = std::mem::take(&mut self.deferred.entries);
        if self.evict_from_tenant(guard, self.deferred.class, entries, applied) > 0 {
            self.period.full_us = self.time_us;
        }
    }

    /// True if evictions may stay deferred while an update of this tenant is applied. Entries that the update refreshes
    /// are checked separately.
    pub(crate) fn can_defer(&self, tenant: &str, at_us: u64) -> bool {
        // The oldest entries are evicted first, and those of the current log entry are the newest.
        at_us == self.time_us
            && !self.has_lfu
            && !self.has_cleared_replicas()
            && !self.policies.quotas.contains_key(tenant)
    }

    /// Defers the evictions that an update with `added` new entries requires. Returns false if they must be made at
    /// once.
    pub(crate) fn try_defer(&mut self, added: u64, tenant: &str, at_us: u64) -> bool {
        let over = self.excess_entries();
        // An excess from before, say after the cap was lowered, is removed in limited steps instead.
        let is_own = over <= self.deferred.entries + added;
        if !is_own || !self.can_defer(tenant, at_us) {
            return false;
        }
        let (class, entries) = match over > 0 {
            false => (self.deferred.class, 0),
            // All of them must come from one tenant, because updates in between change which one is the largest.
            true => match self.largest_tenant() {
                Some((tenant, lead)) if lead >= over && !self.has_engines(tenant) => {
                    (VictimClass(tenant), self.tenants[tenant].shared.entries.get())
                }
                _ => return false,
            },
        };
        let is_same_class = !self.has_deferred() || over > 0 && self.deferred.class == class;
        let may = is_same_class && over <= entries.saturating_sub(self.fresh());
        if may {
            (self.deferred.entries, self.deferred.class) = (over, class);
        }
        may
    }

    fn has_engines(&self, tenant: u32) -> bool {
        let engines = self.tables.engines.load();
        engines.len() > 0 && engines.of_tenant(&self.tenants[tenant].shared.name).next().is_some()
    }

    /// Upper bound of the entries last seen at the current cluster time. All others are older.
    fn fresh(&self) -> u64 {
        let (stamp_us, entries) = self.deferred.fresh;
        if stamp_us == self.time_us { entries } else { 0 }
    }

    /// Counts entries that were written or refreshed with this last-seen time.
    pub(crate) fn count_fresh_entries(&mut self, entries: u64, seen_us: u64) {
        if seen_us == self.time_us {
            self.deferred.fresh = (seen_us, self.fresh().saturating_add(entries));
        }
    }
}
