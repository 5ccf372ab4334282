//! Pre-images for a snapshot in progress: before a [slab](crate::store::slab) that the snapshot hasn't reached yet
//! changes for the first time, its content is copied. The snapshot reads these copies before any further slab, so a
//! copy takes memory only until the next slices.

use crate::store::Store;
use crate::store::slab::Slab;
use crate::store::span::Span;
use std::collections::VecDeque;
use std::ops::Range;

/// Copy of a slab's content.
#[derive(Clone, Debug)]
pub(crate) struct SlabImage {
    pub(crate) partition_number: u32,
    /// Length of each hash in bytes.
    width: usize,
    /// All hashes, concatenated.
    bytes: Vec<u8>,
    pub(crate) spans: Vec<Span>,
}

impl SlabImage {
    pub(super) fn of(partition_number: u32, slab: &Slab<'_>, spans: impl Iterator<Item = Span>) -> Self {
        let shape = slab.shape();
        let mut bytes = Vec::with_capacity((shape.used * shape.width) as usize);
        for position in 0..shape.used {
            bytes.extend_from_slice(&slab.hash(position));
        }
        let spans = spans.filter(|span| span.len() > 0).collect();
        Self { partition_number, width: shape.width as usize, bytes, spans }
    }

    /// Hash at a position, which one of the `spans` must cover.
    pub(crate) fn hash(&self, position: u32) -> &[u8] {
        let at = position as usize * self.width;
        &self.bytes[at..at + self.width]
    }

    fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.bytes.capacity() + self.spans.capacity() * size_of::<Span>()
    }
}

/// The pre-images and the progress of one snapshot.
pub(super) struct Preimages {
    /// Slab numbers that the snapshot has yet to visit.
    unvisited: Range<u32>,
    /// One bit for each slab number, which is set once the slab has changed.
    changed_bits: Vec<u64>,
    /// The copies that the snapshot hasn't read.
    saved: VecDeque<SlabImage>,
    /// Memory of `saved`.
    saved_bytes: usize,
}

impl Preimages {
    /// Begins a snapshot of the slabs with numbers below `slab_end`.
    fn new(slab_end: u32) -> Self {
        let changed_bits = vec![0; slab_end.div_ceil(u64::BITS) as usize];
        Self { unvisited: 0..slab_end, changed_bits, saved: VecDeque::new(), saved_bytes: 0 }
    }

    /// Copies a slab before it changes, if the snapshot still needs it. `copy` returns `None` if the slab number is
    /// free.
    pub(super) fn save(&mut self, slab_number: u32, copy: impl FnOnce() -> Option<SlabImage>) {
        if !self.unvisited.contains(&slab_number) || self.has_changed(slab_number) {
            return;
        }
        self.changed_bits[(slab_number / u64::BITS) as usize] |= 1 << (slab_number % u64::BITS);
        if let Some(image) = copy() {
            self.saved_bytes += image.memory_bytes();
            self.saved.push_back(image);
        }
    }

    /// Records that a slab number is free, before a new slab takes it.
    pub(super) fn save_free(&mut self, slab_number: u32) {
        self.save(slab_number, || None);
    }

    fn has_changed(&self, slab_number: u32) -> bool {
        self.changed_bits[(slab_number / u64::BITS) as usize] & (1 << (slab_number % u64::BITS)) != 0
    }
}

impl Store {
    /// Starts to save pre-images.
    pub(crate) fn begin_snapshot(&mut self) {
        self.preimages = Some(Preimages::new(self.slab_end()));
    }

    /// Discards the pre-images, and saves no more.
    pub(crate) fn end_snapshot(&mut self) {
        self.preimages = None;
    }

    /// Memory of the pre-images that the snapshot hasn't read.
    pub(crate) fn preimage_bytes(&self) -> usize {
        self.preimages.as_ref().map_or(0, |preimages| preimages.saved_bytes)
    }

    /// True if a snapshot is in progress and hasn't read all slabs.
    pub(crate) fn has_unread_slabs(&self) -> bool {
        self.preimages.as_ref().is_some_and(|preimages| !preimages.unvisited.is_empty() || !preimages.saved.is_empty())
    }

    /// Returns a pre-image, or else advances the snapshot by one slab number. Returns `None` if that number was free
    /// when the snapshot began, or if its pre-image was already read. Call it only while [`Store::has_unread_slabs`].
    pub(crate) fn read_next_slab(&mut self) -> Option<SlabImage> {
        let preimages = self.preimages.as_mut()?;
        if let Some(image) = preimages.saved.pop_front() {
            preimages.saved_bytes -= image.memory_bytes();
            return Some(image);
        }
        let slab_number = preimages.unvisited.next()?;
        if preimages.has_changed(slab_number) { None } else { self.image(slab_number) }
    }
}
