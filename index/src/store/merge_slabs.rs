//! Merges short [slabs](crate::store::slab). If many chains grow at the same time, block by block, each block ends up
//! in a slab of its own. When such a chain is reported as a whole, its slabs are merged. This moves keys and changes no
//! entry.
//!
//! See also [spans](crate::store::span).

use crate::block_hash::Block;
use crate::store::insert::OwnerIds;
use crate::store::memory::OutOfMemory;
use crate::store::positions::PositionRange;
use crate::store::slab::{self, Shape, Slab};
use crate::store::span::{self, Span};
use crate::store::span_list::join;
use crate::store::{ChainTail, Store};
use std::sync::Arc;

/// A slab with at most this many positions is short.
const MAX_SHORT_POSITIONS: u32 = 16;
/// A merged slab is at most this many times as long as the short slabs in it. Otherwise a growing chain would be copied
/// for each block.
const MAX_COPY_FACTOR: u32 = 4;

/// The result of a merge.
pub(crate) struct MergedSlab {
    /// Number of the slab that now has the keys of all parts.
    pub(crate) slab: u32,
    /// Number of parts whose slab numbers became free.
    pub(crate) removed_slabs: u32,
}

/// Slab that a single span of one replica covers completely. Only such slabs become *parts* of a merged slab.
#[derive(Copy, Clone)]
struct SingleSpanSlab {
    number: u32,
    /// Address of the slab.
    granule: u32,
    /// Length of each hash in bytes.
    width: u32,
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
        let preceding = tail.and_then(|tail| self.slab_ending_at(owner, tail));
        let preceding = preceding.filter(|slab| slab.number != first.number && slab.width == first.width);
        let mut parts = Vec::from_iter(preceding);
        let preceding_positions = total_positions(&parts);
        self.push_short_slabs(owner, first, blocks, &mut parts);

        let merged_positions = total_positions(&parts);
        let short_positions = merged_positions - preceding_positions;
        let is_worthwhile = parts.len() > 1 && merged_positions <= short_positions * MAX_COPY_FACTOR;
        let have_same_accesses = parts.iter().all(|part| part.span.accesses == first.span.accesses);
        if !is_worthwhile || !have_same_accesses {
            return false;
        }
        // Merging is an optimization, so it is skipped if there is no memory.
        self.merge(owner, &parts).is_ok()
    }

    /// Follows `blocks` from the slab `first` on, and appends each short slab that they match in full to `parts`.
    /// Stops before `parts` would exceed the largest slab.
    fn push_short_slabs(
        &self,
        owner: &OwnerIds,
        first: SingleSpanSlab,
        mut blocks: &[Block<'_>],
        parts: &mut Vec<SingleSpanSlab>,
    ) {
        let mut free_positions = slab::max_positions(first.width) - total_positions(parts);
        let mut next = Some(first);
        while let Some(part) = next {
            let is_repeated = parts.iter().any(|earlier| earlier.number == part.number);
            let fits = part.is_short() && part.width == first.width && part.used <= free_positions;
            if is_repeated || !fits || !self.is_prefix_of(&part, blocks) {
                break;
            }
            parts.push(part);
            free_positions -= part.used;
            blocks = &blocks[part.used as usize..];
            next = blocks.first().and_then(|block| self.slab_starting_with(owner, block.hash));
        }
    }

    /// True if `blocks` begins with all hashes of `part`.
    fn is_prefix_of(&self, part: &SingleSpanSlab, blocks: &[Block<'_>]) -> bool {
        Slab::at(&self.shared.memory, part.granule).count_matching(0, blocks, |block| block.hash) == part.used
    }

    fn slab_ending_at(&self, owner: &OwnerIds, tail: ChainTail) -> Option<SingleSpanSlab> {
        self.single_span_slab(owner, tail.slab).filter(|slab| tail.position + 1 == slab.used)
    }

    fn slab_starting_with(&self, owner: &OwnerIds, hash: &[u8]) -> Option<SingleSpanSlab> {
        let found = self.find(owner.domain, owner.partition, hash).filter(|found| found.position == 0)?;
        self.single_span_slab(owner, found.slab)
    }

    /// Returns the slab if a single span of `owner` covers it. Pending spans needn't be checked, because only slabs
    /// with many published spans have them.
    fn single_span_slab(&self, owner: &OwnerIds, number: u32) -> Option<SingleSpanSlab> {
        if self.record(number)?.partition_number != owner.partition_number {
            return None;
        }
        let slab = self.slab(number)?;
        let [only] = slab.spans() else { return None };
        let span = span::read(only);
        let Shape { width, used, .. } = slab.shape();
        let covers_slab = span.slot == owner.slot && span.range() == PositionRange::new(0, used);
        covers_slab.then_some(SingleSpanSlab { number, granule: slab.granule, width, used, span })
    }

    /// Replaces `parts` with one slab. It takes the number of the oldest part.
    fn merge(&mut self, owner: &OwnerIds, parts: &[SingleSpanSlab]) -> Result<(), OutOfMemory> {
        let Some(oldest) = parts.iter().min_by_key(|part| part.span.seen_us) else { return Ok(()) };
        let shared = Arc::clone(&self.shared);
        for part in parts {
            self.save_preimage(part.number, &Slab::at(&shared.memory, part.granule));
        }
        let merged_positions = total_positions(parts);
        let granule = self.allocate_slab(oldest.number, owner.partition, oldest.width, merged_positions)?;
        let new = Slab::at(&shared.memory, granule);
        self.copy_parts(parts, &new)?;

        let mut start = 0;
        for part in parts {
            if part.number != oldest.number {
                self.slabs.remove(part.number);
                self.moves.record(part.number, oldest.number);
            }
            let old = Slab::at(&shared.memory, part.granule);
            self.repoint_keys(owner.domain, &old, &new, start);
            self.retire_slab(&old);
            start += part.used;
        }
        if let Some(record) = self.slabs.get_mut(oldest.number) {
            record.granule = granule;
            record.held = merged_positions;
        }
        self.merged_slabs.push(MergedSlab { slab: oldest.number, removed_slabs: parts.len() as u32 - 1 });
        Ok(())
    }

    /// Fills the empty slab `new` with the hashes and spans of `parts`. Frees it on failure.
    fn copy_parts(&mut self, parts: &[SingleSpanSlab], new: &Slab<'_>) -> Result<(), OutOfMemory> {
        let mut spans = Vec::with_capacity(parts.len());
        let mut used = 0;
        for part in parts {
            new.copy_hashes_from(&Slab::at(&self.shared.memory, part.granule), used);
            spans.push(part.span.moved_to(used));
            used += part.used;
        }
        join(new, &mut spans);
        self.finish_new_slab(new, used, &spans)
    }
}

fn total_positions(parts: &[SingleSpanSlab]) -> u32 {
    parts.iter().map(|part| part.used).sum()
}
