//! Merges short slabs. If many chains grow at the same time, block by block, each block ends up in a slab of its own.
//! When such a chain is reported as a whole, its slabs are merged. This moves keys and changes no entry.
//!
//! A *slab* stores adjacent hashes of one partition, and a *span* is a range of them that one replica holds, see
//! [`crate::store`].

use crate::store::insert::OwnerIds;
use crate::store::positions::PositionRange;
use crate::store::slab::{self, Slab};
use crate::store::span::{self, Span};
use crate::store::span_list::{Block, join};
use crate::store::table::SharedStore;
use crate::store::{ChainTail, SlabRecord, Store};
use std::sync::Arc;

/// A slab with at most this many positions is short.
const MAX_SHORT_POSITIONS: u32 = 16;
/// A merged slab is at most this many times as long as the short slabs in it. Otherwise a growing chain would be copied
/// for each block.
const MAX_COPY_FACTOR: u32 = 4;

/// Slab that a single span of one replica covers completely.
#[derive(Copy, Clone)]
struct SingleSpanSlab {
    number: u32,
    /// Number of positions.
    used: u32,
    span: Span,
}

impl SingleSpanSlab {
    fn is_short(&self) -> bool {
        self.used <= MAX_SHORT_POSITIONS
    }
}

impl Store {
    /// Merges the short slabs that contain the leading `blocks`, together with the slab that ends at `tail`.
    /// `first_slab` is the number of the first block's slab. Returns true if the blocks were moved.
    pub(super) fn merge_short_slabs(
        &mut self,
        owner: &OwnerIds,
        first_slab: u32,
        blocks: &[Block<'_>],
        tail: Option<ChainTail>,
    ) -> bool {
        let Some(first) = self.single_span_slab(owner, first_slab).filter(SingleSpanSlab::is_short) else {
            return false;
        };
        let width = self.width_of(first_slab);
        let mut parts = Vec::new();
        let mut total = 0;
        if let Some(tail) = tail
            && let Some(preceding) = self.single_span_slab(owner, tail.slab)
            && tail.slab != first_slab
            && tail.position + 1 == preceding.used
            && self.width_of(tail.slab) == width
        {
            parts.push(preceding);
            total = preceding.used;
        }

        let mut short_positions = 0;
        let mut rest = blocks;
        let mut next = Some(first);
        while let Some(part) = next {
            let is_repeated = parts.iter().any(|earlier| earlier.number == part.number);
            let fits = part.is_short() && total + part.used <= slab::max_positions(width);
            if is_repeated || !fits || !self.is_prefix_of(&part, rest, width) {
                break;
            }
            parts.push(part);
            total += part.used;
            short_positions += part.used;
            rest = &rest[part.used as usize..];
            next = rest.first().and_then(|(hash, _)| self.slab_starting_with(owner, hash));
        }

        let is_worthwhile = parts.len() > 1 && total <= short_positions * MAX_COPY_FACTOR;
        let have_same_accesses = parts.iter().all(|part| part.span.accesses == first.span.accesses);
        is_worthwhile && have_same_accesses && self.merge(owner, &parts, total, width).is_some()
    }

    /// True if the hashes of `part` have this width, and `blocks` begins with all of them.
    fn is_prefix_of(&self, part: &SingleSpanSlab, blocks: &[Block<'_>], width: u32) -> bool {
        let Some(slab) = self.slab(part.number) else { return false };
        slab.shape().width == width && slab.matching(0, blocks, |(hash, _)| hash) == part.used
    }

    fn slab_starting_with(&self, owner: &OwnerIds, hash: &[u8]) -> Option<SingleSpanSlab> {
        let found = self.find(owner.domain, owner.partition, hash).filter(|found| found.position == 0)?;
        self.single_span_slab(owner, found.slab)
    }

    /// Returns the slab if a single span of `owner` covers it. Pending spans needn't be checked, because only slabs
    /// with many published spans have them.
    fn single_span_slab(&self, owner: &OwnerIds, number: u32) -> Option<SingleSpanSlab> {
        self.record(number).filter(|record| record.partition == owner.partition_number)?;
        let slab = self.slab(number)?;
        let [only] = slab.spans() else { return None };
        let span = span::read(only);
        let used = slab.shape().used;
        let covers_slab = span.slot == owner.slot && span.range() == PositionRange::new(0, used);
        covers_slab.then_some(SingleSpanSlab { number, used, span })
    }

    /// Merges `parts` into one slab of `total` positions. Returns `None` if there is no memory.
    ///
    /// The result takes the number of the oldest part, so that the heaps that order slabs by age still have a valid
    /// lower bound for it.
    fn merge(&mut self, owner: &OwnerIds, parts: &[SingleSpanSlab], total: u32, width: u32) -> Option<()> {
        let number = parts.iter().min_by_key(|part| part.span.seen_us)?.number;
        let record = *self.record(number)?;
        let shared = Arc::clone(&self.shared);
        let SharedStore { memory, table, .. } = &*shared;
        for part in parts {
            let granule = self.record(part.number)?.granule;
            self.save_preimage(part.number, &Slab::at(memory, granule));
        }
        let target = self.allocate_slab(number, owner.partition, width, total)?;
        let new = Slab::at(memory, target);
        let mut spans = Vec::with_capacity(parts.len());
        let mut offset = 0;
        for part in parts {
            let old = self.slab(part.number)?;
            for position in 0..part.used {
                slab::copy_hash(&old, position, &new, offset + position, width);
            }
            spans.push(part.span.moved_to(offset));
            offset += part.used;
        }
        join(&new, &mut spans);
        self.finish_new_slab(&new, total, &spans)?;

        let mut position = 0;
        for part in parts {
            let Some(old) = self.record(part.number).map(|record| record.granule) else { continue };
            if part.number != number {
                self.slabs.remove(part.number);
                self.merged_slabs += 1;
                self.moves.record(part.number, number);
            }
            let slab = Slab::at(memory, old);
            for at in 0..part.used {
                let hash = table.hash(owner.domain, &slab.hash(at));
                self.keys.repoint(&shared, hash, slab.location(at), new.location(position));
                position += 1;
            }
            self.retire_slab(&slab);
        }
        if let Some(merged) = self.slabs.get_mut(number) {
            *merged = SlabRecord { granule: target, held: total, ..record };
        }
        Some(())
    }
}
