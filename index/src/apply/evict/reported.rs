//! Removes entries that producers report as evicted. Engines evict chains block by block, each with its own event.
//! Events of a batch whose blocks are neighbours in a slab are collected and removed together. Anything else in between
//! first removes what was collected, so the result is the same.

use crate::apply::Index;
use crate::apply::registry::CatalogGuard;
use crate::catalog::names::{Replica, is_same_name};
use std::sync::Arc;

/// Neighbouring positions of a slab that will be removed from a replica.
#[derive(Copy, Clone)]
pub(crate) struct PendingEviction {
    /// Number of the replica.
    replica: u32,
    slab: u32,
    start: u32,
    end: u32,
    /// Span that contains the positions.
    span_start: u32,
    span_end: u32,
    /// True if the domain has only this partition. Then no other one can contain the hashes.
    is_only_partition: bool,
}

impl PendingEviction {
    /// Adds a position that is next to the collected ones. Returns false if it isn't.
    fn try_extend(&mut self, position: u32) -> bool {
        if position >= self.span_start && position + 1 == self.start {
            self.start = position;
            true
        } else if position < self.span_end && position == self.end {
            self.end = position + 1;
            true
        } else {
            false
        }
    }
}

impl Index {
    /// Removes a hash from a replica, in all partitions or only in that of `adapter`.
    pub(crate) fn evict_reported(
        &mut self,
        guard: &CatalogGuard<'_>,
        (tenant, model, name): (&str, &str, &str),
        hash: &[u8],
        adapter: Option<&str>,
    ) {
        if self.extend_pending_eviction((tenant, model, name), hash, adapter) {
            return;
        }
        let Some(replica) = self.find_replica(guard, tenant, model, name) else { return };
        let mut positions = std::mem::take(&mut self.positions);
        self.find_evicted(&replica, hash, adapter, &mut positions);
        let is_joined = match (&positions[..], &mut self.pending_eviction) {
            (&[(slab, position)], Some(pending)) => {
                pending.replica == replica.number && pending.slab == slab && pending.try_extend(position)
            }
            _ => false,
        };
        if !is_joined {
            let is_moved =
                self.pending_eviction.is_some_and(|pending| positions.iter().any(|(slab, _)| *slab == pending.slab));
            self.finish_pending_eviction(guard);
            if is_moved {
                self.find_evicted(&replica, hash, adapter, &mut positions);
            }
            match positions[..] {
                [(slab, position)] => self.pending_eviction = self.start_pending_eviction(&replica, slab, position),
                _ => {
                    for &(slab, position) in &positions {
                        self.remove_entries(guard, replica.number, slab, &[(position, position + 1)]);
                    }
                    self.split_crowded_slabs();
                }
            }
            self.last_replica = self.replicas.get(replica.number).map(|state| Arc::clone(&state.shared));
        }
        positions.clear();
        self.positions = positions;
    }

    /// Removes the collected entries.
    pub(crate) fn finish_pending_eviction(&mut self, guard: &CatalogGuard<'_>) {
        if let Some(PendingEviction { replica, slab, start, end, .. }) = self.pending_eviction.take() {
            self.remove_entries(guard, replica, slab, &[(start, end)]);
            self.split_crowded_slabs();
        }
    }

    /// Fast path: adds the hash if it is next to the collected ones, without a lookup in the table. Returns false if it
    /// isn't.
    fn extend_pending_eviction(
        &mut self,
        (tenant, model, name): (&str, &str, &str),
        hash: &[u8],
        adapter: Option<&str>,
    ) -> bool {
        let Some(pending) =
            self.pending_eviction.as_mut().filter(|pending| pending.is_only_partition && adapter.is_none())
        else {
            return false;
        };
        let Some(replica) = &self.last_replica else { return false };
        if replica.number != pending.replica
            || !is_same_name(&replica.name, name)
            || !is_same_name(&replica.domain.model, model)
            || !is_same_name(&replica.domain.tenant.name, tenant)
        {
            return false;
        }
        let PendingEviction { slab, start, end, .. } = *pending;
        let store = &self.store;
        let before = start.checked_sub(1).filter(|&before| store.is_at(slab, before, hash));
        let position = before.or_else(|| store.is_at(slab, end, hash).then_some(end));
        position.is_some_and(|position| pending.try_extend(position))
    }

    /// Finds all positions at which a replica has a hash, or only that in the partition of `adapter`.
    fn find_evicted(&self, replica: &Replica, hash: &[u8], adapter: Option<&str>, positions: &mut Vec<(u32, u32)>) {
        positions.clear();
        self.store.find_all(replica.domain.id, hash, positions);
        positions.retain(|&(slab, position)| {
            let partition = self.store.partition_of(slab).and_then(|at| self.partitions.get(at));
            let is_named = partition.is_some_and(|p| adapter.is_none_or(|adapter| *p.shared.adapter == *adapter));
            is_named && self.store.span(slab, replica.slot, position).is_some()
        });
    }

    fn start_pending_eviction(&self, replica: &Replica, slab: u32, position: u32) -> Option<PendingEviction> {
        let span = self.store.span(slab, replica.slot, position)?;
        let is_only_partition = self.domains.get(replica.domain.number).is_some_and(|domain| domain.partitions == 1);
        let (span_start, span_end) = (span.start, span.end);
        Some(PendingEviction {
            replica: replica.number,
            slab,
            start: position,
            end: position + 1,
            span_start,
            span_end,
            is_only_partition,
        })
    }
}
