//! Applies the access counts of LFU tenants: how often lookups have used each entry.

use crate::apply::Index;
use crate::apply::registry::CatalogGuard;
use crate::catalog::settings;
use crate::command::EntryAccesses;
use crate::digest::EntryDigester;
use crate::store::{PositionRange, SlabPosition};
use std::sync::Arc;

impl Index {
    /// Adds access counts to entries that still exist. The store skips entries without tokens.
    pub(crate) fn record_accesses(&mut self, entry_accesses: &EntryAccesses) {
        let EntryAccesses { tenant, model, scheme, adapter, replica, hashes, counts } = entry_accesses;
        if !settings::is_lfu(&self.policies, tenant) {
            return;
        }
        let tables = Arc::clone(&self.tables);
        let guard = CatalogGuard::new(&tables);
        let Some(replica) = self.find_replica(&guard, tenant, model, replica) else {
            return;
        };
        let Some(scope) = tables.scope(replica.domain.id, scheme, &guard.names) else { return };
        let Some(partition) = tables.partition(scope.id, adapter, &guard.names) else { return };

        let mut digester =
            EntryDigester::new(&self.replicas[replica.number].name_hash, &self.partitions[partition.number].name_hash);
        let mut accesses = hashes.iter().zip(counts.iter().copied()).peekable();
        while let Some((hash, count)) = accesses.next() {
            let Some(SlabPosition { slab, position }) = self.store.find(replica.domain.id, partition.id, hash) else {
                continue;
            };
            // Consecutive entries of a slab with equal counts are changed together.
            let mut end = position + 1;
            while let Some(&(next_hash, next_count)) = accesses.peek()
                && next_count == count
                && self.store.has_hash_at(slab, end, next_hash)
            {
                accesses.next();
                end += 1;
            }
            if count == 0 {
                continue;
            }
            let edit =
                self.store.add_accesses(slab, replica.slot, PositionRange::new(position, end), count, &mut digester);
            if let Some(edit) = edit.filter(|edit| edit.changed) {
                self.count_edit(replica.number, partition.number, &edit);
                self.split_crowded_slabs();
            }
        }
    }
}
