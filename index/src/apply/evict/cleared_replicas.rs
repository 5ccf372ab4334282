//! Clears replicas (ALL_CLEARED) without visiting their entries. The replica receives the next *clear number*, and its
//! entries become *dead*: lookups, entry counts, the digest and the cap ignore them.
//!
//! Dead entries are *purged* from the store later, in bounded steps: by ascending clear number, and the oldest entries
//! of a replica first. Until then, their prefixes still count.

use crate::apply::Index;
use crate::apply::order::replica::EvictionCandidate;
use crate::apply::registry::CatalogGuard;
use crate::apply::tenant_memory::REPLICA_IN_SCOPE_BYTES;
use crate::catalog::names::Replica;
use crate::store::RankBy;
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl Index {
    /// Clears a replica: removes its stats and makes its entries dead.
    pub(crate) fn clear_replica(&mut self, guard: &CatalogGuard<'_>, replica: &Arc<Replica>) {
        self.changes.record_cleared(replica);
        self.set_logged_stats(replica, None);
        let entries = self.replicas[replica.number].entries;
        if entries == 0 {
            self.remove_replica_if_empty(guard, replica.number);
            return;
        }
        replica.is_cleared.store(true, Ordering::Relaxed);
        self.remove_from_orders(replica.number);
        self.remove_replica_name(guard, replica);
        self.count_as_dead(replica, entries);
        self.queue_for_purge(replica, self.next_clear_number);
        self.next_clear_number = self.next_clear_number.wrapping_add(1);
    }

    /// Subtracts all entries of a replica from the digest and the counters, and adds them to the dead entries.
    fn count_as_dead(&mut self, replica: &Arc<Replica>, entries: u64) {
        let state = &mut self.replicas[replica.number];
        let scopes = std::mem::take(&mut state.scopes);
        let digest = std::mem::take(&mut state.digest);
        self.digest = self.digest.wrapping_sub(digest);
        self.remove_visible_entries(&replica.domain, entries);
        for (scope, in_scope) in scopes {
            self.scopes[scope].shared.entries.sub(in_scope);
            self.remove_serving(scope, replica);
            self.forget_block_size(scope, replica.number);
            self.remove_name_bytes(replica.domain.tenant.number, REPLICA_IN_SCOPE_BYTES);
        }
        self.totals.dead_entries += entries;
    }

    /// Sets the clear number of a replica, and queues the replica for purging.
    pub(crate) fn queue_for_purge(&mut self, replica: &Replica, clear_number: u64) {
        self.replicas[replica.number].clear_number = Some(clear_number);
        self.cleared.insert(clear_number, replica.number);
        self.tenants[replica.domain.tenant.number].cleared.insert(clear_number);
    }

    /// True if there are dead entries.
    pub(crate) fn has_cleared_replicas(&self) -> bool {
        !self.cleared.is_empty()
    }

    /// Purges at most `limit` dead entries. Returns how many.
    pub(crate) fn purge(&mut self, guard: &CatalogGuard<'_>, limit: u64) -> u64 {
        let mut purged = 0;
        while purged < limit
            && let Some((&clear_number, _)) = self.cleared.first_key_value()
        {
            match self.purge_same_age(guard, clear_number, limit - purged) {
                0 => break,
                count => purged += count,
            }
        }
        purged
    }

    /// Purges at most `limit` entries that share a replica's oldest last-seen time. Returns how many. Falls back to the
    /// slower [`Index::purge_replica`] if there are too many such entries to search.
    fn purge_same_age(&mut self, guard: &CatalogGuard<'_>, clear_number: u64, limit: u64) -> u64 {
        let Some(&replica) = self.cleared.get(&clear_number) else { return 0 };
        let Some(top) = self.first_of_replica(replica, RankBy::Age) else { return 0 };
        match self.evict_same_age(guard, &[replica], top.first.rank.seen_us, limit) {
            Some(evictions) => evictions.iter().map(|eviction| eviction.entries).sum(),
            None => self.purge_replica(guard, clear_number, limit),
        }
    }

    /// Purges at most `limit` dead entries of one replica. Returns how many.
    pub(crate) fn purge_replica(&mut self, guard: &CatalogGuard<'_>, clear_number: u64, limit: u64) -> u64 {
        let Some(&replica) = self.cleared.get(&clear_number) else { return 0 };
        match self.first_of_replica(replica, RankBy::Age) {
            Some(top) => self.evict_from(guard, EvictionCandidate { replica, top }, RankBy::Age, limit, None),
            None => 0,
        }
    }
}
