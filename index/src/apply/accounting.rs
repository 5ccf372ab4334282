//! Updates all counters after a change of the store.
//!
//! The entries of a cleared replica are *dead* until they are purged, and all other entries are *visible*. Dead entries
//! count only in `Totals::dead_entries`, in the numbers of prefixes, and in their partition, which they keep alive.

use crate::apply::Index;
use crate::apply::registry::CatalogGuard;
use crate::apply::tenant_memory::REPLICA_IN_SCOPE_BYTES;
use crate::catalog::names::{Domain, Replica};
use crate::store::SlabEdit;
use std::sync::Arc;

impl Index {
    /// Counts the result of one change to a replica's entries in a partition. Consumes the token changes that the
    /// store has collected, and marks the slab for [`Index::split_crowded_slabs`] if necessary.
    pub(crate) fn count_edit(&mut self, replica_number: u32, partition_number: u32, edit: &SlabEdit) {
        let added = u64::from(edit.added);
        let removed = u64::from(edit.removed);
        let partition = &mut self.partitions[partition_number];
        partition.entries = partition.entries + added - removed;
        let scope_number = partition.scope;

        let replica = &mut self.replicas[replica_number];
        replica.forget_victim_entry();
        replica.entries = replica.entries + added - removed;
        replica.open_chains.limit_to(replica.entries);
        let shared = Arc::clone(&replica.shared);
        shared.entries.set(replica.entries);

        if replica.is_cleared() {
            self.totals.dead_entries = self.totals.dead_entries + added - removed;
        } else {
            replica.digest = replica.digest.wrapping_add(edit.digest_change);
            self.digest = self.digest.wrapping_add(edit.digest_change);
            self.count_token_changes(scope_number, replica_number);
            if added != removed {
                self.count_in_scope(&shared, scope_number, added, removed);
                self.add_visible_entries(&shared.domain, added);
                self.remove_visible_entries(&shared.domain, removed);
            }
        }
        self.store.token_changes.clear();
        if edit.prefixes_added != edit.prefixes_removed {
            self.count_prefixes(&shared.domain, u64::from(edit.prefixes_added), u64::from(edit.prefixes_removed));
        }
        self.mark_if_crowded(shared.domain.number, edit);
    }

    /// Counts a replica's entries in a scope. The replica serves the scope from its first entry to its last.
    /// `added` and `removed` must differ.
    fn count_in_scope(&mut self, replica: &Arc<Replica>, scope_number: u32, added: u64, removed: u64) {
        let scope = &self.scopes[scope_number].shared;
        scope.entries.add(added);
        scope.entries.sub(removed);
        let in_scope = self.replicas[replica.number].scopes.entry(scope_number).or_insert(0);
        let enters_scope = *in_scope == 0;
        *in_scope = *in_scope + added - removed;
        let leaves_scope = *in_scope == 0;
        if enters_scope {
            self.add_name_bytes(replica.domain.tenant.number, REPLICA_IN_SCOPE_BYTES);
            if !self.replicas[replica.number].is_hidden {
                self.add_serving(scope_number, replica);
            }
        } else if leaves_scope {
            self.replicas[replica.number].scopes.remove(&scope_number);
            self.remove_name_bytes(replica.domain.tenant.number, REPLICA_IN_SCOPE_BYTES);
            self.remove_serving(scope_number, replica);
        }
    }

    fn add_visible_entries(&mut self, domain: &Domain, entries: u64) {
        domain.entries.add(entries);
        domain.tenant.entries.add(entries);
        self.totals.entries += entries;
        if domain.tenant.is_reserved {
            self.totals.reserved_entries += entries;
        } else {
            self.tables.entries.add(entries);
            self.mark_tenant_resized(domain.tenant.number);
        }
    }

    /// Subtracts entries that are removed or no longer visible.
    pub(crate) fn remove_visible_entries(&mut self, domain: &Domain, entries: u64) {
        domain.entries.sub(entries);
        domain.tenant.entries.sub(entries);
        self.totals.entries -= entries;
        if domain.tenant.is_reserved {
            self.totals.reserved_entries -= entries;
        } else {
            self.tables.entries.sub(entries);
            self.mark_tenant_resized(domain.tenant.number);
        }
    }

    fn count_prefixes(&mut self, domain: &Domain, prefixes_added: u64, prefixes_removed: u64) {
        self.totals.prefixes = self.totals.prefixes + prefixes_added - prefixes_removed;
        let model_prefixes = self.domains[domain.number].model.as_ref().map(|model| &model.prefixes);
        for count in [&domain.prefixes, &domain.tenant.prefixes].into_iter().chain(model_prefixes) {
            count.add(prefixes_added);
            count.sub(prefixes_removed);
        }
    }

    /// Removes the partition and the replica from the registry if nothing of them is left.
    pub(crate) fn remove_if_unused(&mut self, guard: &CatalogGuard<'_>, replica: u32, partition: u32) {
        if self.partitions[partition].entries == 0 {
            self.remove_partition(guard, partition);
        }
        self.remove_replica_if_empty(guard, replica);
    }
}
