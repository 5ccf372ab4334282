//! Pre-images for a snapshot in progress: before a slab that the snapshot hasn't reached yet changes for the first
//! time, its content is copied. The number of changed entries is limited; beyond the limit the snapshot is given up.

use crate::store::slab::Slab;
use crate::store::span::Span;
use std::collections::BTreeMap;

/// Hashes and spans that may be copied beyond the limit on entries, since a slab is always copied whole.
const EXTRA_SIZE: usize = 65_536;

/// Copy of a slab's content.
#[derive(Clone, Debug)]
pub(crate) struct SlabImage {
    pub(crate) partition: u32,
    width: usize,
    bytes: Vec<u8>,
    pub(crate) spans: Vec<Span>,
}

impl SlabImage {
    pub(super) fn of(partition: u32, slab: &Slab<'_>, spans: impl Iterator<Item = Span>) -> Self {
        let shape = slab.shape();
        let mut bytes = Vec::with_capacity((shape.used * shape.width) as usize);
        (0..shape.used).for_each(|position| bytes.extend_from_slice(&slab.hash(position)));
        Self { partition, width: shape.width as usize, bytes, spans: spans.filter(|span| span.len() > 0).collect() }
    }

    /// Hash at a position.
    pub(crate) fn hash(&self, position: u32) -> &[u8] {
        let at = position as usize * self.width;
        self.bytes.get(at..at + self.width).unwrap_or(&[])
    }

    fn size(&self) -> usize {
        self.bytes.len() / 8 + self.spans.len() * 4
    }
}

/// Pre-images of one snapshot, and how far it has come.
pub(crate) struct Preimages {
    /// Next slab number that the snapshot reads, and the end of the numbers that existed when it began.
    pub(crate) next: u32,
    pub(crate) end: u32,
    pub(crate) limit: usize,
    pub(crate) has_overflowed: bool,
    /// Copies of changed slabs that the snapshot hasn't reached, with the number of changed entries. `None` if the
    /// number was free when the snapshot began.
    pub(crate) saved: BTreeMap<u32, (Option<SlabImage>, usize)>,
    changed: usize,
    size: usize,
}

impl Preimages {
    pub(crate) fn new(end: u32, limit: usize) -> Self {
        Self { next: 0, end, limit, has_overflowed: false, saved: BTreeMap::new(), changed: 0, size: 0 }
    }

    /// Copies a slab before `entries` of its entries change, if the snapshot still needs it.
    pub(super) fn save(&mut self, slab_number: u32, entries: usize, was: impl FnOnce() -> Option<SlabImage>) {
        if slab_number < self.next || slab_number >= self.end || self.has_overflowed {
            return;
        }
        let size = &mut self.size;
        let (was, changed) = self.saved.entry(slab_number).or_insert_with(|| {
            let was = was();
            *size += was.as_ref().map_or(0, SlabImage::size);
            (was, 0)
        });
        let all: usize = was.as_ref().map_or(0, |was| was.spans.iter().map(|span| span.len() as usize).sum());
        let more = entries.min(all.saturating_sub(*changed));
        *changed += more;
        self.changed += more;
        if self.changed > self.limit || self.size > self.limit.saturating_mul(4).saturating_add(EXTRA_SIZE) {
            self.has_overflowed = true;
            self.saved.clear();
        }
    }
}
