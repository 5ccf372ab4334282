//! Moves the keys of a slab to smaller slabs: to one if most keys have no entry any more, and to two if the slab has
//! too many spans. This changes no entry.

use crate::store::slab::{self, PARTITION, SHAPE, Shape, Slab};
use crate::store::span::{self, Span};
use crate::store::table::{KeyLocation, SharedStore};
use crate::store::update::{Positions, union};
use crate::store::{SlabRecord, Store};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Copy of a range of a slab's positions, without those that have no entry.
struct SlabPart {
    granule: u32,
    /// Number of positions.
    held: u32,
    /// First position in the old slab, and the new position of each from there on.
    start: u32,
    places: Vec<Option<u32>>,
}

impl Store {
    /// Moves a slab that mostly has keys without entries to a smaller one without them. Does nothing if that saves no
    /// memory.
    pub(super) fn compact(&mut self, slab_number: u32, slab: &Slab<'_>) -> Option<()> {
        let record = *self.record(slab_number)?;
        let shape = slab.shape();
        let (before, after) = (slab::granules(shape.capacity, shape.width), slab::granules(record.held, shape.width));
        if self.allocator.rounded(after) >= self.allocator.rounded(before) && !self.compacts_early {
            return None;
        }
        let part = self.copy_part(slab_number, slab, (0, shape.used))?;
        self.replace_slab(slab_number, slab, &[(slab_number, part)]);
        Some(())
    }

    /// Splits a slab so that about as many spans start in both halves. The first half keeps the number. Returns the
    /// number of the second; `None` if only one position has entries, or there is no memory.
    pub(crate) fn split(&mut self, slab_number: u32) -> Option<u32> {
        self.publish_pending_of(slab_number)?;
        let shared = Arc::clone(&self.shared);
        let slab = Slab::at(&shared.memory, self.record(slab_number)?.granule);
        let middle = middle(&slab)?;
        let other = self.slabs.next()?;
        self.save_preimage(slab_number, &slab, None, 0);
        let first = self.copy_part(slab_number, &slab, (0, middle))?;
        let Some(second) = self.copy_part(other, &slab, (middle, slab.shape().used)) else {
            self.retire_slab(&Slab::at(&shared.memory, first.granule));
            return None;
        };
        if let Some(preimages) = &mut self.preimages {
            preimages.save(other, 0, || None);
        }
        let record = *self.record(slab_number)?;
        self.slabs.insert(SlabRecord { granule: second.granule, held: second.held, bytes: 0, ..record });
        self.replace_slab(slab_number, &slab, &[(slab_number, first), (other, second)]);
        self.moves.record(slab_number, other);
        Some(other)
    }

    /// Copies the positions of `start..end` that have entries to a new slab with this number.
    fn copy_part(&mut self, slab_number: u32, slab: &Slab<'_>, (start, end): (u32, u32)) -> Option<SlabPart> {
        let width = slab.shape().width;
        let cut = |span: Span| {
            let (low, high) = (span.start.max(start), span.end.min(end));
            (low < high).then(|| span.cut(low, high))
        };
        let mut spans: Vec<Span> = slab.spans().iter().map(span::read).filter_map(cut).collect();
        let held: Positions = union(&spans);
        let mut next = 0;
        let mut place = |at: u32| {
            let is_held = held.get(at as usize / 64).is_some_and(|word| word >> (at % 64) & 1 == 1);
            let place = is_held.then_some(next);
            next += u32::from(is_held);
            place
        };
        let places: Vec<Option<u32>> = (start..end).map(&mut place).collect();
        let held = next;
        for span in &mut spans {
            // All positions of a span have an entry, so its range stays contiguous.
            let to = (*places.get((span.start - start) as usize)?)?;
            let by = i32::try_from(span.start - to).ok()?;
            *span = Span { base: span.base.wrapping_add(span.step.wrapping_mul(by)), ..span.cut(to, to + span.len()) };
        }
        let record = SlabRecord { granule: 0, partition: 0, held, bytes: 0 };
        let granule = self.allocate_slab(slab_number, &record, width, held)?;
        let shared = Arc::clone(&self.shared);
        let new = Slab::at(&shared.memory, granule);
        new.header[PARTITION].store(slab.partition(), Ordering::Relaxed);
        for (at, place) in (start..).zip(&places) {
            if let Some(place) = place {
                slab::copy_hash(slab, at, &new, *place, width);
            }
        }
        new.header[SHAPE].store(Shape { used: held, ..new.shape() }.encode(), Ordering::Release);
        if self.publish(&new, (0, &[], &spans)).is_none() {
            self.allocator.free(&shared.memory, granule, slab::granules(new.shape().capacity, width));
            return None;
        }
        Some(SlabPart { granule, held, start, places })
    }

    /// Points the keys of a slab to its parts, which have these slab numbers, and retires the slab.
    fn replace_slab(&mut self, slab_number: u32, slab: &Slab<'_>, parts: &[(u32, SlabPart)]) {
        let Some(domain) = self.record(slab_number).map(|record| self.slabs.domain(record)) else { return };
        let shared = Arc::clone(&self.shared);
        let SharedStore { memory, table, .. } = &*shared;
        for (slab_number, part) in parts {
            if let Some(record) = self.slabs.get_mut(*slab_number) {
                (record.granule, record.held) = (part.granule, part.held);
            }
            self.count_bytes(*slab_number);
            for (position, place) in (part.start..).zip(&part.places) {
                let hash = table.hash(domain, &slab.hash(position));
                let old = KeyLocation { granule: slab.granule, position };
                match *place {
                    Some(position) => {
                        self.keys.repoint(table, memory, hash, (old, KeyLocation { granule: part.granule, position }))
                    }
                    None => self.keys.remove((table, memory, &mut self.allocator), hash, old, &mut self.retired),
                }
            }
        }
        self.retire_old_buckets();
        self.retire_slab(slab);
    }
}

/// Position before which about half of the spans start. Both sides have entries. `None` if only one position has any.
fn middle(slab: &Slab<'_>) -> Option<u32> {
    let mut starts = [0usize; 256];
    let mut last = 0;
    for span in slab.spans().iter().map(span::read) {
        *starts.get_mut(span.start as usize)? += 1;
        last = last.max(span.end - 1);
    }
    let half = slab.spans().len().div_ceil(2);
    let mut before = 0;
    let is_middle = |at: &u32| {
        before += starts.get(*at as usize - 1).copied().unwrap_or(0);
        before >= half || (before > 0 && *at == last)
    };
    (1..=last).find(is_middle)
}
