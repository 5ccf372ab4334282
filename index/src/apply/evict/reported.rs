//! Removes entries that producers report as evicted. Engines evict a chain block by block, with one event for each.
//! Consecutive events for adjacent positions of a [slab](crate::store::slab) are collected in a *pending eviction*, and
//! removed together. Any other change finishes the pending eviction first, so the result is the same.
//!
//! A *domain* is a tenant and a model, with a *partition* for each hash scheme and adapter. The [store](crate::store)
//! names a domain by its *id* and the replica of a [span](crate::store::span) by its *slot*, whereas a *number* is an
//! index into one of the writer's arenas.

use crate::apply::Index;
use crate::apply::registry::CatalogGuard;
use crate::catalog::names::Replica;
use crate::delta::Event;
use crate::store::{PositionRange, SlabPosition};
use std::sync::Arc;

/// Neighbouring positions of a slab that will be removed from a replica.
#[derive(Copy, Clone)]
pub(crate) struct PendingEviction {
    replica_number: u32,
    slab: u32,
    range: PositionRange,
    /// Span that contains the positions.
    span: PositionRange,
    /// True if the domain has only this partition. Then no other one can contain the hashes.
    is_only_partition: bool,
}

impl PendingEviction {
    /// Adds a position that is next to the collected ones. Returns false if it isn't.
    fn try_extend(&mut self, position: u32) -> bool {
        if position >= self.span.start && position + 1 == self.range.start {
            self.range.start = position;
            true
        } else if position < self.span.end && position == self.range.end {
            self.range.end = position + 1;
            true
        } else {
            false
        }
    }
}

impl Index {
    /// Removes a hash from the event's replica: in the partitions of `adapter`, or in all partitions if it is `None`.
    pub(crate) fn evict_reported(
        &mut self,
        guard: &CatalogGuard<'_>,
        event: &Event,
        hash: &[u8],
        adapter: Option<&str>,
    ) {
        if self.try_collect_hash(event, hash, adapter) {
            return;
        }
        let Some(replica) = self.find_replica(guard, &event.tenant, &event.model, &event.replica) else { return };
        // The buffer is reused to avoid an allocation for each event.
        let mut positions = std::mem::take(&mut self.position_buffer);
        self.find_evicted(&replica, hash, adapter, &mut positions);
        if !self.try_collect_position(&replica, &positions) {
            // Finishing the pending eviction may compact or split its slab.
            let may_move =
                self.pending_eviction.is_some_and(|pending| positions.iter().any(|found| found.slab == pending.slab));
            self.finish_pending_eviction(guard);
            if may_move {
                self.find_evicted(&replica, hash, adapter, &mut positions);
            }
            if let [SlabPosition { slab, position }] = positions[..] {
                self.pending_eviction = self.new_pending_eviction(&replica, slab, position);
            } else {
                self.remove_positions(guard, &replica, &positions);
            }
            // Enables `try_collect_hash` for the next event. The replica may have been removed with its last entry.
            self.last_replica = self.replicas.get(replica.number).map(|state| Arc::clone(&state.shared));
        }
        self.position_buffer = positions;
    }

    fn remove_positions(&mut self, guard: &CatalogGuard<'_>, replica: &Replica, positions: &[SlabPosition]) {
        for &SlabPosition { slab, position } in positions {
            self.remove_entries(guard, replica.number, slab, &[PositionRange::single(position)]);
        }
        self.split_crowded_slabs();
    }

    /// Removes the collected entries.
    pub(crate) fn finish_pending_eviction(&mut self, guard: &CatalogGuard<'_>) {
        if let Some(PendingEviction { replica_number, slab, range, .. }) = self.pending_eviction.take() {
            self.remove_entries(guard, replica_number, slab, &[range]);
            self.split_crowded_slabs();
        }
    }

    /// Fast path without a table lookup. Collects the hash if it is adjacent to the pending eviction, and returns true
    /// in that case.
    fn try_collect_hash(&mut self, event: &Event, hash: &[u8], adapter: Option<&str>) -> bool {
        let Some(pending) = &mut self.pending_eviction else { return false };
        if !pending.is_only_partition || adapter.is_some() {
            return false;
        }
        // Reading the names from this cache keeps `PendingEviction` `Copy`. After a miss, the caller looks them up.
        let Some(replica) = &self.last_replica else { return false };
        if replica.number != pending.replica_number || !replica.has_names(&event.tenant, &event.model, &event.replica) {
            return false;
        }
        let PendingEviction { slab, range, .. } = *pending;
        if range.start > 0 && self.store.has_hash_at(slab, range.start - 1, hash) {
            return pending.try_extend(range.start - 1);
        }
        self.store.has_hash_at(slab, range.end, hash) && pending.try_extend(range.end)
    }

    /// Collects the position if there is exactly one, adjacent to the pending eviction. Returns true in that case.
    fn try_collect_position(&mut self, replica: &Replica, positions: &[SlabPosition]) -> bool {
        let &[SlabPosition { slab, position }] = positions else { return false };
        let Some(pending) = &mut self.pending_eviction else { return false };
        pending.replica_number == replica.number && pending.slab == slab && pending.try_extend(position)
    }

    /// Replaces `positions` with the places at which a replica holds a hash, for one adapter or for all.
    fn find_evicted(&self, replica: &Replica, hash: &[u8], adapter: Option<&str>, positions: &mut Vec<SlabPosition>) {
        positions.clear();
        self.store.find_all(replica.domain.id, hash, positions);
        positions.retain(|&SlabPosition { slab, position }| {
            let Some(partition) = self.partition_of_slab(slab) else { return false };
            let matches_adapter = adapter.is_none_or(|adapter| *partition.adapter == *adapter);
            matches_adapter && self.store.span(slab, replica.slot, position).is_some()
        });
    }

    fn new_pending_eviction(&self, replica: &Replica, slab: u32, position: u32) -> Option<PendingEviction> {
        let span = self.store.span(slab, replica.slot, position)?;
        let is_only_partition = self.domains.get(replica.domain.number).is_some_and(|domain| domain.partitions == 1);
        Some(PendingEviction {
            replica_number: replica.number,
            slab,
            range: PositionRange::single(position),
            span: span.range(),
            is_only_partition,
        })
    }
}
