//! Splits *crowded* [slabs](crate::store::slab), which have too many [spans](crate::store::span). A change of one
//! replica's entries may copy all spans of the slab, so without a limit its cost would grow with what other replicas
//! hold.

use crate::apply::Index;
use crate::store::SlabEdit;

/// Slabs with up to this many spans are never split. Tests have small slabs.
const MANY_SPANS: u32 = if cfg!(test) { 2 } else { 1_024 };
/// A slab is split only if it has more than this many spans for each replica of the model. A split can't reduce the
/// count below one span per replica if all replicas hold the whole slab.
const SPANS_PER_REPLICA: u32 = if cfg!(test) { 1 } else { 3 };

impl Index {
    /// Marks the edited slab for splitting if it has become crowded.
    pub(crate) fn mark_if_crowded(&mut self, domain: u32, edit: &SlabEdit) {
        let Some(spans) = edit.grown_span_count.filter(|spans| *spans > MANY_SPANS) else { return };
        let replicas = self.domains[domain].slots.len() as u32;
        if spans > replicas.saturating_mul(SPANS_PER_REPLICA) {
            self.crowded_slabs.push(edit.slab);
        }
    }

    /// Splits the marked slabs. Invalidates all slab positions that the caller holds.
    pub(crate) fn split_crowded_slabs(&mut self) {
        while let Some(slab) = self.crowded_slabs.pop() {
            if let Some(new) = self.store.split(slab) {
                self.add_to_orders(new);
            }
        }
    }

    /// Adds a slab to the eviction orders of its replicas and of its tenant, after it has received keys of other slabs.
    pub(super) fn add_to_orders(&mut self, slab: u32) {
        let Some(partition) = self.partition_of_slab(slab) else { return };
        let domain = &partition.domain;
        let tenant = domain.tenant.clone();
        let slots = &self.domains[domain.number].slots;
        for oldest in self.store.oldest_by_slot(slab) {
            if let Some(replica) = slots.get(oldest.slot as usize).and_then(|&number| self.replicas.get_mut(number)) {
                replica.add_slab(slab, oldest.seen_us);
            }
        }
        if let Some(oldest_us) = self.store.oldest_us(slab) {
            self.add_to_prefix_order(&tenant, slab, oldest_us);
        }
    }
}
