//! Batches the changes to [slabs](crate::store::slab) that many replicas share. Adding or removing a published
//! [span](crate::store::span) copies all other spans of its slab. So the writer copies the spans of such a slab once,
//! changes this *pending* copy, and publishes it at the end of the log entry. Until then, lookups read the old spans.

use crate::store::Store;
use crate::store::memory::OutOfMemory;
use crate::store::slab::{Slab, SpanArray};
use crate::store::span::{self, Span, SpanWords};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Changes are batched for slabs with at least this many spans. Tests have small slabs.
const MANY_SPANS: usize = if cfg!(test) { 3 } else { 256 };
/// Publish early once more than this many spans (8 MiB) are pending.
const MAX_PENDING_SPANS: usize = if cfg!(test) { 64 } else { 1 << 18 };

/// Copy of a slab's spans that isn't published yet. Removed spans are only emptied, so that the others stay where they
/// are.
pub(super) struct SpansCopy {
    /// Atomic only so that the same code reads pending and published spans.
    words: Vec<SpanWords>,
    /// Number of spans without the empty ones.
    non_empty_count: usize,
}

impl SpansCopy {
    /// Copies the spans of a slab if there are at least [`MANY_SPANS`].
    pub(super) fn new_if_many(spans: &[SpanWords]) -> Option<Self> {
        if spans.len() < MANY_SPANS {
            return None;
        }
        let copy = |words: &SpanWords| words.each_ref().map(|word| AtomicU64::new(word.load(Ordering::Relaxed)));
        Some(Self { words: spans.iter().map(copy).collect(), non_empty_count: spans.len() })
    }

    /// All spans, ascending by replica slot.
    pub(super) fn words(&self) -> &[SpanWords] {
        &self.words
    }

    /// Number of spans without the empty ones.
    pub(super) fn non_empty_count(&self) -> usize {
        self.non_empty_count
    }

    /// Replaces the spans at `indexes`, which belong to the replica in `slot`. `old_count` of them aren't empty.
    pub(super) fn replace(&mut self, slot: u32, indexes: Range<usize>, old_count: usize, new: &[Span]) {
        self.non_empty_count = self.non_empty_count + new.len() - old_count;
        match self.words.get(indexes.clone()).filter(|places| places.len() >= new.len()) {
            Some(places) => {
                let spans = new.iter().copied().chain(std::iter::repeat(Span::empty(slot)));
                for (words, span) in places.iter().zip(spans) {
                    span::write(words, &span);
                }
            }
            None => {
                let encoded = new.iter().map(|span| span.encode().map(AtomicU64::new));
                self.words.splice(indexes, encoded);
            }
        }
    }
}

/// Changed copies of the spans of slabs, by slab number. Usually there are none, so the accessors check that first.
#[derive(Default)]
pub(super) struct PendingSpans {
    copies: BTreeMap<u32, SpansCopy>,
    /// Number of spans in all copies.
    span_count: usize,
    /// Slabs that may have lost most of their keys.
    sparse_slabs: Vec<u32>,
}

impl PendingSpans {
    /// Current spans of a slab, if they aren't published yet.
    #[inline]
    pub(super) fn get(&self, slab_number: u32) -> Option<&SpansCopy> {
        if self.copies.is_empty() { None } else { self.copies.get(&slab_number) }
    }

    /// Takes the copy of a slab's spans out, to change it.
    #[inline]
    pub(super) fn take(&mut self, slab_number: u32) -> Option<SpansCopy> {
        if self.copies.is_empty() {
            return None;
        }
        let copy = self.copies.remove(&slab_number)?;
        self.span_count -= copy.words.len();
        Some(copy)
    }

    /// Marks a slab for [`Store::compact_sparse`].
    pub(super) fn note_sparse(&mut self, slab_number: u32) {
        if self.sparse_slabs.last() != Some(&slab_number) {
            self.sparse_slabs.push(slab_number);
        }
    }

    fn put(&mut self, slab_number: u32, copy: SpansCopy) {
        self.span_count += copy.words.len();
        self.copies.insert(slab_number, copy);
    }
}

impl Store {
    /// Encoded spans of a slab, ascending by replica slot. Some may be empty.
    fn span_words(&self, slab_number: u32) -> &[SpanWords] {
        match self.pending.get(slab_number) {
            Some(copy) => copy.words(),
            None => self.slab(slab_number).map_or(&[], |slab| slab.spans()),
        }
    }

    /// The part of [`Store::span_words`] from a replica slot on.
    fn span_words_from(&self, slab_number: u32, slot: u32) -> &[SpanWords] {
        let spans = self.span_words(slab_number);
        &spans[spans.partition_point(|words| span::slot(words) < slot)..]
    }

    /// Current spans of a slab, ascending by replica slot, then start.
    pub(super) fn spans(&self, slab_number: u32) -> impl Iterator<Item = Span> + '_ {
        self.span_words(slab_number).iter().map(span::read).filter(|span| span.len() > 0)
    }

    /// Current spans of a replica in a slab, ascending by start.
    pub(super) fn spans_of(&self, slab_number: u32, slot: u32) -> impl Iterator<Item = Span> + '_ {
        // Unlike `spans_from`, this doesn't scan the empty spans of later slots.
        let later = self.span_words_from(slab_number, slot).iter().map(span::read);
        later.take_while(move |span| span.slot == slot).filter(|span| span.len() > 0)
    }

    /// Current spans of a slab from a replica slot on, ascending by replica slot, then start.
    pub(crate) fn spans_from(&self, slab_number: u32, slot: u32) -> impl Iterator<Item = Span> + '_ {
        self.span_words_from(slab_number, slot).iter().map(span::read).filter(|span| span.len() > 0)
    }

    /// Keeps the changed spans of a slab until they are published.
    pub(super) fn keep_pending(&mut self, slab_number: u32, copy: SpansCopy) {
        self.pending.put(slab_number, copy);
        if self.pending.span_count > MAX_PENDING_SPANS {
            self.publish_pending();
        }
    }

    /// Publishes all changed spans. This moves no key, so it can happen at any time.
    pub(crate) fn publish_pending(&mut self) {
        self.pending.span_count = 0;
        for (slab_number, copy) in std::mem::take(&mut self.pending.copies) {
            // Without memory, the copy stays pending until the next call.
            _ = self.publish_copy(slab_number, copy);
        }
    }

    /// Compacts the slabs that have lost most of their keys while their spans were pending. Invalidates positions.
    pub(crate) fn compact_sparse(&mut self) {
        for slab_number in std::mem::take(&mut self.pending.sparse_slabs) {
            if self.publish_pending_of(slab_number).is_err() {
                continue;
            }
            let Some(record) = self.record(slab_number) else { continue };
            let shared = Arc::clone(&self.shared);
            let slab = Slab::at(&shared.memory, record.granule);
            if slab.is_sparse(record.held) {
                self.compact(slab_number, &slab);
            }
        }
    }

    /// Publishes the pending spans of a slab, if it has any.
    pub(super) fn publish_pending_of(&mut self, slab_number: u32) -> Result<(), OutOfMemory> {
        match self.pending.take(slab_number) {
            Some(copy) => self.publish_copy(slab_number, copy),
            None => Ok(()),
        }
    }

    /// Publishes a copy. On failure, it stays pending.
    fn publish_copy(&mut self, slab_number: u32, copy: SpansCopy) -> Result<(), OutOfMemory> {
        let shared = Arc::clone(&self.shared);
        let Some(record) = self.record(slab_number) else { return Ok(()) };
        let slab = Slab::at(&shared.memory, record.granule);
        let write = |places: &[SpanWords]| {
            let non_empty = copy.words.iter().filter(|words| !span::is_empty(words));
            for (from, to) in non_empty.zip(places) {
                span::copy(from, to);
            }
        };
        if self.publish_array(&slab, copy.non_empty_count, write).is_err() {
            // Lookups must not find what was removed, so they find nothing here until there is memory.
            let old = slab.span_array();
            slab.publish_span_array(SpanArray::EMPTY);
            self.retire_array(old);
            self.pending.put(slab_number, copy);
            return Err(OutOfMemory);
        }
        self.recount_bytes(slab_number);
        Ok(())
    }
}
