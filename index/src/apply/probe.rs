//! Writes and removes the block of the self-test (POST /probe), the only entry of the reserved tenant. If it isn't
//! removed, it expires like any other entry.

use crate::applied::Applied;
use crate::apply::Index;
use crate::apply::registry::CatalogGuard;
use crate::apply::write::EntryOwner;
use crate::command::Probe;
use crate::limits::{RESERVED_TENANT, is_valid_hash, is_valid_name};
use crate::store::{Block, EntryAttributes, PositionRange, SlabPosition};
use std::sync::Arc;

/// Token count of the block.
const PROBE_TOKENS: i32 = 1;
/// Cache tier of the block.
const PROBE_TIER: i32 = 1;
/// The block belongs to the base model.
const PROBE_ADAPTER: &str = "";

impl Index {
    pub(crate) fn apply_probe(&mut self, probe: &Probe, applied: &mut Applied) {
        let Probe { replica, model, scheme, hash, present } = probe;
        let has_valid_names = [replica, model, scheme].into_iter().all(|name| is_valid_name(name));
        if !has_valid_names || !is_valid_hash(hash) {
            applied.refused += 1;
            return;
        }
        let tables = Arc::clone(&self.tables);
        let guard = CatalogGuard::new(&tables);
        if *present {
            self.write_probe_entry(&guard, probe);
        } else {
            self.remove_probe_entry(&guard, probe);
        }
    }

    /// Writes nothing if the index can't create the replica or the partition, so that the self-test fails.
    fn write_probe_entry(&mut self, guard: &CatalogGuard<'_>, probe: &Probe) {
        let Probe { replica, model, scheme, hash, .. } = probe;
        let Some(replica) = self.ensure_replica(guard, RESERVED_TENANT, model, replica) else { return };
        let Some(partition) = self.ensure_partition(guard, &replica.domain, scheme, PROBE_ADAPTER) else { return };
        let attributes = EntryAttributes { seen_us: self.time_us, tier: PROBE_TIER, accesses: 0 };
        self.write(&EntryOwner { replica, partition }, &[Block { hash, tokens: PROBE_TOKENS }], attributes, None);
    }

    fn remove_probe_entry(&mut self, guard: &CatalogGuard<'_>, probe: &Probe) {
        if let Some(replica) = self.find_replica(guard, RESERVED_TENANT, &probe.model, &probe.replica)
            && let Some(scope) = guard.tables.scope(replica.domain.id, &probe.scheme, &guard.names)
            && let Some(partition) = guard.tables.partition(scope.id, PROBE_ADAPTER, &guard.names)
            && let Some(SlabPosition { slab, position }) = self.store.find(replica.domain.id, partition.id, &probe.hash)
            && self.store.span(slab, replica.slot, position).is_some()
        {
            self.remove_entries(guard, replica.number, slab, &[PositionRange::single(position)]);
        }
    }
}
