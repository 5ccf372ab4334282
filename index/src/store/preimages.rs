//! Pre-images for a snapshot in progress: before a [slab](crate::store::slab) that the snapshot hasn't reached yet
//! changes for the first time, its content is copied. The number of changed entries is limited; beyond the limit the
//! snapshot is aborted.

use crate::store::Store;
use crate::store::slab::Slab;
use crate::store::span::{SPAN_WORDS, Span};
use std::collections::BTreeMap;
use std::ops::Range;

/// Words that the copies may take for each entry that is allowed to change.
const WORDS_PER_ENTRY: usize = 4;
/// Additional words that the copies may take, since a slab is always copied whole.
const EXTRA_WORDS: usize = 65_536;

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

    fn word_count(&self) -> usize {
        self.bytes.len() / size_of::<u64>() + self.spans.len() * SPAN_WORDS
    }

    fn entry_count(&self) -> usize {
        self.spans.iter().map(|span| span.len() as usize).sum()
    }
}

/// A slab as it was when the snapshot began.
struct Preimage {
    /// `None` if the slab number was free.
    image: Option<SlabImage>,
    /// Number of its entries that have changed since.
    changed_entries: usize,
}

/// The pre-images and the progress of one snapshot.
pub(super) struct Preimages {
    /// Maximum of `changed_entries`.
    limit: usize,
    /// True if a limit was exceeded, so the snapshot must be aborted.
    has_overflowed: bool,
    /// Slab numbers that the snapshot has yet to read.
    unread: Range<u32>,
    /// The unread slabs that have changed, by number.
    saved: BTreeMap<u32, Preimage>,
    /// Entries that have changed before the snapshot read them.
    changed_entries: usize,
    /// Size of all copies that were made, including those that the snapshot has since read.
    copied_words: usize,
}

impl Preimages {
    /// Begins a snapshot of the slabs with numbers below `slab_end`.
    fn new(slab_end: u32, limit: usize) -> Self {
        Self {
            limit,
            has_overflowed: false,
            unread: 0..slab_end,
            saved: BTreeMap::new(),
            changed_entries: 0,
            copied_words: 0,
        }
    }

    /// Copies a slab before `changing` of its entries change, if the snapshot still needs it. `copy` returns `None` if
    /// the slab number is free.
    pub(super) fn save(&mut self, slab_number: u32, changing: usize, copy: impl FnOnce() -> Option<SlabImage>) {
        if !self.unread.contains(&slab_number) || self.has_overflowed {
            return;
        }
        let preimage = self.saved.entry(slab_number).or_insert_with(|| {
            let image = copy();
            self.copied_words += image.as_ref().map_or(0, SlabImage::word_count);
            Preimage { image, changed_entries: 0 }
        });
        // The same entries may change repeatedly, so the count is capped at the entries that the slab had.
        let original_entries = preimage.image.as_ref().map_or(0, SlabImage::entry_count);
        let newly_changed = changing.min(original_entries.saturating_sub(preimage.changed_entries));
        preimage.changed_entries += newly_changed;
        self.changed_entries += newly_changed;
        let max_words = self.limit.saturating_mul(WORDS_PER_ENTRY).saturating_add(EXTRA_WORDS);
        if self.changed_entries > self.limit || self.copied_words > max_words {
            self.has_overflowed = true;
            self.saved.clear();
        }
    }

    /// Records that a slab number is free, before a new slab takes it.
    pub(super) fn save_free(&mut self, slab_number: u32) {
        self.save(slab_number, 0, || None);
    }
}

impl Store {
    /// Starts to save pre-images, for at most `limit` changed entries.
    pub(crate) fn begin_snapshot(&mut self, limit: usize) {
        self.preimages = Some(Preimages::new(self.slab_end(), limit));
    }

    /// Discards the pre-images, and saves no more.
    pub(crate) fn end_snapshot(&mut self) {
        self.preimages = None;
    }

    /// Ends the snapshot if too much has changed, and then returns its limit of changed entries.
    pub(crate) fn end_overflowed_snapshot(&mut self) -> Option<usize> {
        self.preimages.take_if(|preimages| preimages.has_overflowed).map(|preimages| preimages.limit)
    }

    /// True if a snapshot is in progress and hasn't read all slab numbers.
    pub(crate) fn has_unread_slabs(&self) -> bool {
        self.preimages.as_ref().is_some_and(|preimages| !preimages.unread.is_empty())
    }

    /// Advances the snapshot by one slab number. Returns the slab that had this number when the snapshot began, or
    /// `None` if the number was free. Call it only while [`Store::has_unread_slabs`].
    pub(crate) fn read_next_slab(&mut self) -> Option<SlabImage> {
        let preimages = self.preimages.as_mut()?;
        let slab_number = preimages.unread.next()?;
        match preimages.saved.remove(&slab_number) {
            Some(preimage) => preimage.image,
            None => self.image(slab_number),
        }
    }
}
