//! Merges short slabs. If many chains grow at the same time, block by block, each block ends up in a slab of its own.
//! When such a chain is reported as a whole, its slabs are merged. This moves keys and changes no entry.

use crate::store::insert::OwnerIds;
use crate::store::slab::{self, SHAPE, Shape, Slab};
use crate::store::span::{self, Span};
use crate::store::span_list::Block;
use crate::store::table::{KeyLocation, SharedStore};
use crate::store::{ChainTail, Store};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Longest slab that is moved, in positions.
const MAX_SHORT: u32 = 16;
/// At least a quarter of a merged slab must come from short slabs. Otherwise a growing chain would be copied for each
/// block.
const MIN_SHORT_SHARE: u32 = 4;

/// Slab that a single span of one replica covers completely.
#[derive(Copy, Clone)]
struct SingleSpanSlab {
    number: u32,
    used: u32,
    span: Span,
}

impl Store {
    /// Merges the short slabs that hold the first of `blocks`, and appends them to the slab of `last` if they fit.
    /// `number` is the slab of the first block. Returns true if the blocks were moved.
    pub(super) fn merge_short_slabs(
        &mut self,
        owner: &OwnerIds,
        number: u32,
        blocks: &[Block<'_>],
        tail: Option<ChainTail>,
    ) -> bool {
        let Some(first) = self.single_span_slab(owner, number).filter(|part| part.used <= MAX_SHORT) else {
            return false;
        };
        let width = self.width_of(number) as u32;
        let before = tail.and_then(|tail| {
            let part = self.single_span_slab(owner, tail.slab)?;
            (tail.slab != number && tail.position + 1 == part.used && self.width_of(tail.slab) as u32 == width)
                .then_some(part)
        });
        let mut parts: Vec<SingleSpanSlab> = before.into_iter().collect();
        let (mut total, mut short, mut at) = (before.map_or(0, |part| part.used), 0, 0);
        let mut next = Some(first);
        while let Some(part) = next {
            let rest = blocks.get(at..).unwrap_or(&[]);
            let is_whole = self.slab(part.number).is_some_and(|slab| {
                slab.shape().width == width && slab.matching(0, rest, |block| block.0) == part.used
            });
            let is_new = parts.iter().all(|held| held.number != part.number);
            if !is_whole || !is_new || part.used > MAX_SHORT || total + part.used > slab::max_positions(width) {
                break;
            }
            parts.push(part);
            total += part.used;
            short += part.used;
            at += part.used as usize;
            let follower = blocks.get(at).and_then(|(hash, _)| self.find(owner.domain, owner.partition, hash));
            next = follower
                .filter(|(_, position)| *position == 0)
                .and_then(|(number, _)| self.single_span_slab(owner, number));
        }
        let is_worthwhile = short * MIN_SHORT_SHARE >= total && parts.len() > 1;
        let same_accesses = parts.iter().all(|part| part.span.accesses == first.span.accesses);
        is_worthwhile && same_accesses && self.merge(owner, &parts, total, width).is_some()
    }

    /// Returns the slab if a single span covers it. Those with pending spans have several published ones.
    fn single_span_slab(&self, owner: &OwnerIds, number: u32) -> Option<SingleSpanSlab> {
        self.record(number).filter(|record| record.partition == owner.partition_number)?;
        let slab = self.slab(number)?;
        let [only] = slab.spans() else { return None };
        let (span, used) = (span::read(only), slab.shape().used);
        (span.slot == owner.slot && (span.start, span.end) == (0, used)).then_some(SingleSpanSlab {
            number,
            used,
            span,
        })
    }

    /// Merges slabs into one. It keeps the number of the slab that was seen longest ago: the lazy heaps that order
    /// slabs by age then still have a valid lower bound for it.
    fn merge(&mut self, owner: &OwnerIds, parts: &[SingleSpanSlab], total: u32, width: u32) -> Option<()> {
        let number = parts.iter().min_by_key(|part| part.span.seen_us)?.number;
        let record = *self.record(number)?;
        let shared = Arc::clone(&self.shared);
        let SharedStore { memory, table, .. } = &*shared;
        for part in parts {
            let granule = self.record(part.number)?.granule;
            self.save_preimage(part.number, &Slab::at(memory, granule), None, 0);
        }
        let target = self.allocate_slab(number, &record, width, total)?;
        let new = Slab::at(memory, target);
        let (mut spans, mut next) = (Vec::with_capacity(parts.len()), 0);
        for part in parts {
            let old = self.slab(part.number)?;
            (0..part.used).for_each(|at| slab::copy_hash(&old, at, &new, next + at, width));
            let by = i32::try_from(next).ok()?;
            let base = part.span.base.wrapping_sub(part.span.step.wrapping_mul(by));
            spans.push(Span { base, ..part.span.cut(next, next + part.used) });
            next += part.used;
        }
        crate::store::span_list::join(&new, &mut spans);
        new.header[SHAPE].store(Shape { used: total, ..new.shape() }.encode(), Ordering::Release);
        if self.publish(&new, (0, &[], &spans)).is_none() {
            self.allocator.free(memory, target, slab::granules(new.shape().capacity, width));
            return None;
        }
        let mut position = 0;
        for part in parts {
            let Some(old) = self.record(part.number).map(|record| record.granule) else { continue };
            if part.number != number {
                self.slabs.remove(part.number);
                self.merged += 1;
                self.moves.record(part.number, number);
            }
            let slab = Slab::at(memory, old);
            for at in 0..part.used {
                let hash = table.hash(owner.domain, &slab.hash(at));
                let places = (KeyLocation { granule: old, position: at }, KeyLocation { granule: target, position });
                self.keys.repoint(table, memory, hash, places);
                position += 1;
            }
            self.retire_slab(&slab);
        }
        if let Some(of) = self.slabs.get_mut(number) {
            *of = super::SlabRecord { granule: target, held: total, ..record };
        }
        Some(())
    }
}
