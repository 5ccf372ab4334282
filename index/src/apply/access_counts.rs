//! Applies the access counts of LFU tenants: how often lookups have used each entry.

use crate::apply::Index;
use crate::apply::registry::CatalogGuard;
use crate::catalog::settings;
use crate::command::EntryAccesses;
use crate::digest::EntryDigester;
use std::sync::Arc;

impl Index {
    /// Adds access counts to entries that still exist. Entries without tokens aren't counted.
    pub(crate) fn record_accesses(&mut self, entry_accesses: &EntryAccesses) {
        if !settings::is_lfu(&self.policies, &entry_accesses.tenant) {
            return;
        }
        let tables = Arc::clone(&self.tables);
        let guard = CatalogGuard::new(&tables);
        let Some(replica) =
            self.find_replica(&guard, &entry_accesses.tenant, &entry_accesses.model, &entry_accesses.replica)
        else {
            return;
        };
        let scope = tables.scope(replica.domain.id, &entry_accesses.scheme, &guard.names);
        let partition = scope.and_then(|scope| tables.partition(scope.id, &entry_accesses.adapter, &guard.names));
        let Some(partition) = partition else { return };
        let (replica_number, slot) = (replica.number, replica.slot);
        let mut digest =
            EntryDigester::new(&self.replicas[replica_number].name_hash, &self.partitions[partition.number].name_hash);
        let mut accesses = entry_accesses.hashes.iter().zip(entry_accesses.counts.iter().copied()).peekable();
        while let Some((hash, count)) = accesses.next() {
            let Some((slab, position)) = self.store.find(replica.domain.id, partition.id, hash) else { continue };
            // Consecutive entries of a slab with equal counts are changed together.
            let mut end = position + 1;
            while accesses.next_if(|&(hash, more)| more == count && self.store.is_at(slab, end, hash)).is_some() {
                end += 1;
            }
            if count == 0 {
                continue;
            }
            let edit = self.store.add_accesses(slab, slot, (position, end), count, &mut digest);
            if let Some(edit) = edit.filter(|edit| edit.changed) {
                self.count_edit(replica_number, partition.number, &edit);
                self.split_crowded_slabs();
            }
        }
    }
}
