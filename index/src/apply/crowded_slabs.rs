//! Splits slabs with many spans. A change of a replica's entries may copy all spans of their slab, so without a limit
//! the cost of one entry would grow with what other replicas hold.

use crate::apply::Index;
use crate::store::SlabEdit;

/// Slabs with up to this many spans are never split. Tests have small slabs.
const MANY_SPANS: u32 = if cfg!(test) { 2 } else { 1_024 };
/// Nor are slabs with up to this many spans for each replica of the model. If all replicas hold the whole slab, both
/// halves still have a span of each, so a lower limit could split a slab without need.
const SPANS_PER_REPLICA: u32 = if cfg!(test) { 1 } else { 3 };

impl Index {
    /// Notes the slab of a change if it has too many spans now.
    pub(crate) fn note_crowded(&mut self, domain: u32, edit: &SlabEdit) {
        if edit.grown_span_count <= MANY_SPANS {
            return;
        }
        let replicas = self.domains[domain].slots.len() as u32;
        if edit.grown_span_count > replicas.saturating_mul(SPANS_PER_REPLICA) {
            self.crowded.push(edit.slab);
        }
    }

    /// Splits the slabs that were noted. Slab numbers and positions that the caller has may be wrong afterwards.
    pub(crate) fn split_crowded_slabs(&mut self) {
        while let Some(slab) = self.crowded.pop() {
            if let Some(new) = self.store.split(slab) {
                self.add_to_orders(new);
            }
        }
    }

    /// Adds a slab to the orders of all replicas that have entries in it, and to that of the tenant's prefixes.
    fn add_to_orders(&mut self, slab: u32) {
        let Some(partition) = self.store.partition_of(slab).and_then(|at| self.partitions.get(at)) else { return };
        let domain = &partition.shared.domain;
        let tenant = domain.tenant.clone();
        let slots = &self.domains[domain.number].slots;
        for (slot, oldest_us) in self.store.oldest_by_slot(slab) {
            if let Some(replica) = slots.get(slot as usize).and_then(|&number| self.replicas.get_mut(number)) {
                replica.add_slab(slab, oldest_us);
            }
        }
        if let Some(oldest_us) = self.store.oldest_us(slab) {
            self.push_prefix(&tenant, slab, oldest_us);
        }
    }
}
