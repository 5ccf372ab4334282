//! Changes which replica holds what in a slab. Each change computes the new spans of one replica from its old ones:
//!
//! - If a single word differs, that word is stored in place.
//! - Otherwise a new span array is written and published by storing its address; the old array is retired. For slabs
//!   with many spans this waits until the end of the log entry, see `pending_spans`.
//!
//! The result is a [`SlabEdit`]. Counting is up to the caller.

use crate::digest::EntryDigester;
use crate::store::memory::{CHUNK_WORDS, GRANULE_WORDS};
use crate::store::pending_spans::{SpanWords, SpansCopy};
use crate::store::slab::{self, SPANS, Slab};
use crate::store::span::{self, SPAN_WORDS, Span};
use crate::store::table::{KeyLocation, SharedStore};
use crate::store::{HashList, MAX_RETIRED_GRANULES, Store};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Most spans of a slab: as many as a chunk of memory has space for. Only replicas that all hold the same block can
/// reach it, since slabs with many spans are split. Tests reach it sooner.
const MAX_SPANS: usize = if cfg!(test) { 4_096 } else { CHUNK_WORDS / SPAN_WORDS };

/// Changes to one replica's entries in one slab.
#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct SlabEdit {
    pub(crate) slab: u32,
    /// Entries added and removed.
    pub(crate) added: u32,
    pub(crate) removed: u32,
    /// Keys that had no entry before, and keys that have none now.
    pub(crate) prefixes_added: u32,
    pub(crate) prefixes_removed: u32,
    /// Change of the digest of the replica's entries.
    pub(crate) digest: u128,
    /// Oldest last-seen time of the replica in the slab before the change, if it had entries there.
    pub(crate) oldest_us: Option<u64>,
    /// Newest last-seen time of the replica in the slab before the change.
    pub(crate) newest_us: Option<u64>,
    /// Slabs of the replica that were merged into this one before the change.
    pub(crate) merged: u32,
    /// True if anything changed.
    pub(crate) changed: bool,
    /// Spans of the slab, of all replicas, if the change added some; otherwise 0.
    pub(crate) grown_span_count: u32,
}

/// Change of a replica's spans in a slab.
struct SpanChange<'s> {
    slot: u32,
    /// Where they are among all spans, empty ones included.
    low: usize,
    high: usize,
    old: &'s [Span],
    new: &'s [Span],
}

/// Encoded spans of a slab that may have an unpublished copy.
fn current_spans<'s>(pending: &'s Option<SpansCopy>, slab: &Slab<'s>) -> &'s [SpanWords] {
    match pending {
        Some(copy) => copy.words(),
        None => slab.spans(),
    }
}

/// Bitmap of positions.
pub(super) type Positions = [u64; 4];

fn positions((start, end): (u32, u32)) -> Positions {
    std::array::from_fn(|at| {
        let low = 64 * at as u32;
        let below = |end: u32| match end.saturating_sub(low) {
            64.. => u64::MAX,
            bits => (1u64 << bits) - 1,
        };
        below(end) & !below(start)
    })
}

fn count(set: Positions) -> u32 {
    set.iter().map(|word| word.count_ones()).sum()
}

fn zip(a: Positions, b: Positions, f: impl Fn(u64, u64) -> u64) -> Positions {
    std::array::from_fn(|at| f(a[at], b[at]))
}

pub(super) fn union<'s>(spans: impl IntoIterator<Item = &'s Span>) -> Positions {
    spans.into_iter().fold([0; 4], |set, span| zip(set, positions((span.start, span.end)), |a, b| a | b))
}

impl Store {
    /// Replaces the spans of a replica in a slab by those that `change` computes. It may only change positions in
    /// `start..end`. `digest`, if given, computes the change of the replica's digest. Returns `None` if the slab
    /// doesn't exist or there is no memory.
    pub(super) fn edit(
        &mut self,
        slab_number: u32,
        slot: u32,
        (start, end): (u32, u32),
        digest: Option<&mut EntryDigester>,
        change: impl FnOnce(&Slab<'_>, &[Span], &mut Vec<Span>),
    ) -> Option<SlabEdit> {
        if self.retired_granules > MAX_RETIRED_GRANULES {
            self.reclaim();
        }
        let shared = Arc::clone(&self.shared);
        let slab = Slab::at(&shared.memory, self.record(slab_number)?.granule);
        let mut pending = self.pending.take(slab_number);
        let spans = current_spans(&pending, &slab);
        let low = spans.partition_point(|words| span::slot(words) < slot);
        let own = spans.get(low..).unwrap_or(&[]).iter().map(span::read).take_while(|span| span.slot == slot);
        let (mut old, mut new) = (std::mem::take(&mut self.old), std::mem::take(&mut self.new));
        old.clear();
        new.clear();
        old.extend(own);
        let high = low + old.len();
        if pending.is_some() {
            old.retain(|span| span.len() > 0);
        }
        change(&slab, &old, &mut new);
        let span_change = SpanChange { slot, low, high, old: &old, new: &new };
        let hash_bytes = slab.shape().width;
        let edit = self.replace(slab_number, &slab, &mut pending, &span_change, (start, end), digest);
        if edit.is_some_and(|edit| edit.changed) {
            self.token_changes.record(hash_bytes, (start, end), &old, &new);
        }
        (self.old, self.new) = (old, new);
        if let Some(copy) = pending {
            self.keep_pending(slab_number, copy);
        }
        self.count_bytes(slab_number);
        edit
    }

    /// Replaces the spans of a replica. `pending` are the slab's spans if they aren't published yet.
    fn replace(
        &mut self,
        slab_number: u32,
        slab: &Slab<'_>,
        pending: &mut Option<SpansCopy>,
        span_change: &SpanChange<'_>,
        (start, end): (u32, u32),
        digest: Option<&mut EntryDigester>,
    ) -> Option<SlabEdit> {
        let &SpanChange { low, high, old, new, .. } = span_change;
        let oldest_us = old.iter().map(|span| span.seen_us).min();
        let newest_us = old.iter().map(|span| span.seen_us).max();
        let mut edit = SlabEdit { slab: slab_number, oldest_us, newest_us, ..SlabEdit::default() };
        if old == new {
            return Some(edit);
        }
        let spans = current_spans(pending, slab);
        self.save_preimage(slab_number, slab, Some(spans), (end - start) as usize);
        let (was, is) = (union(old), union(new));
        let (added, removed) = (zip(is, was, |is, was| is & !was), zip(was, is, |was, is| was & !is));
        let other = covered_by_others(spans, (low, high), zip(added, removed, |a, b| a | b));
        (edit.added, edit.removed) = (count(added), count(removed));
        edit.prefixes_added = count(zip(added, other, |set, other| set & !other));
        edit.prefixes_removed = count(zip(removed, other, |set, other| set & !other));
        edit.changed = true;
        edit.merged = std::mem::take(&mut self.merged);
        if let Some(digest) = digest {
            let sum = |digest: &mut EntryDigester, spans: &[Span]| sum(slab, spans, (start, end), digest);
            edit.digest = sum(digest, new).wrapping_sub(sum(digest, old));
        }
        let record = self.slabs.get_mut(slab_number)?;
        let held = record.held + edit.prefixes_added - edit.prefixes_removed;
        if held == 0 {
            *pending = None;
            self.remove_slab(slab_number, slab);
            return Some(edit);
        }
        self.change_spans(slab, pending, span_change)?;
        if let Some(record) = self.slabs.get_mut(slab_number) {
            record.held = held;
        }
        if new.len() > old.len() {
            edit.grown_span_count = pending.as_ref().map_or_else(|| slab.spans().len(), SpansCopy::used) as u32;
        }
        let used = slab.shape().used;
        if edit.prefixes_removed > 0 && (held * 3 < used || self.compacts_early && held * 8 <= used * 7) {
            match pending {
                Some(_) => self.pending.note_sparse(slab_number),
                None => _ = self.compact(slab_number, slab),
            }
        }
        Some(edit)
    }

    /// Changes the spans of a replica, in place if that takes a single word.
    fn change_spans(
        &mut self,
        slab: &Slab<'_>,
        pending: &mut Option<SpansCopy>,
        &SpanChange { slot, low, high, old, new }: &SpanChange<'_>,
    ) -> Option<()> {
        let spans = current_spans(pending, slab);
        if old.len() == new.len() && high - low == old.len() {
            let mut changed = old.iter().zip(new).enumerate().filter(|(_, (old, new))| old != new);
            if let (Some((at, (_, new))), None) = (changed.next(), changed.next())
                && spans.get(low + at).is_some_and(|words| span::change(words, new))
            {
                return Some(());
            }
        }
        let count = pending.as_ref().map_or(spans.len(), SpansCopy::used);
        if count - old.len() + new.len() > MAX_SPANS {
            return None;
        }
        if pending.is_none() {
            *pending = SpansCopy::if_many(spans);
        }
        match pending {
            Some(copy) => copy.replace(slot, (low, high), old.len(), new),
            None => self.publish(slab, (low, old, new))?,
        }
        Some(())
    }

    /// Publishes the new spans of a replica.
    pub(super) fn publish(&mut self, slab: &Slab<'_>, (low, old, new): (usize, &[Span], &[Span])) -> Option<()> {
        if let ([], [only], (0, 0)) = (old, new, slab.spans_word()) {
            // New slab: write its only span into the header, which happens once.
            let words = slab.header.get(1..1 + SPAN_WORDS).and_then(|words| words.as_chunks().0.first())?;
            span::write(words, only);
            slab.header[SPANS].store(1, Ordering::Release);
            return Some(());
        }
        let spans = slab.spans();
        let (head, tail) = (spans.get(..low)?, spans.get(low + old.len()..)?);
        self.publish_array(slab, head.len() + new.len() + tail.len(), |places| {
            let mut places = places.iter();
            head.iter().zip(places.by_ref()).for_each(|(from, to)| span::copy(from, to));
            new.iter().zip(places.by_ref()).for_each(|(span, to)| span::write(to, span));
            tail.iter().zip(places).for_each(|(from, to)| span::copy(from, to));
        })
    }

    /// Publishes a new array of `count` spans, which `write` fills, and retires the old one.
    pub(super) fn publish_array(
        &mut self,
        slab: &Slab<'_>,
        count: usize,
        write: impl FnOnce(&[SpanWords]),
    ) -> Option<()> {
        if count > MAX_SPANS {
            return None;
        }
        let place = self.allocator.allocate(&self.shared.memory, array_granules(count))?;
        write(self.shared.memory.words(place, 0, count * SPAN_WORDS).as_chunks().0);
        let old = slab.spans_word();
        slab.header[SPANS].store((u64::from(place) << 32) | count as u64, Ordering::Release);
        self.retire_array(old);
        Some(())
    }

    /// Retires a span array: its first granule, 0 if there is none, and its number of spans.
    pub(super) fn retire_array(&mut self, (granule, len): (u32, usize)) {
        if granule != 0 {
            self.retire(granule, array_granules(len));
        }
    }

    /// Removes a slab without entries, and its keys. Readers that have found it still see its old content.
    fn remove_slab(&mut self, slab_number: u32, slab: &Slab<'_>) {
        let Some(record) = self.slabs.remove(slab_number) else { return };
        let (domain, granule) = (self.slabs.domain(&record), record.granule);
        let shape = slab.shape();
        let shared = Arc::clone(&self.shared);
        let SharedStore { memory, table, .. } = &*shared;
        self.hashes.clear();
        for hash in HashList::of_slab(slab, &[(0, shape.used)]).iter() {
            let hash = table.hash(domain, hash);
            table.prefetch(memory, hash);
            self.hashes.push(hash);
        }
        for (position, &hash) in (0..).zip(&self.hashes) {
            let parts = (table, memory, &mut self.allocator);
            self.keys.remove(parts, hash, KeyLocation { granule, position }, &mut self.retired);
        }
        self.retire_old_buckets();
        self.retire_slab(slab);
    }

    /// Retires the memory of a slab that can no longer be found.
    pub(super) fn retire_slab(&mut self, slab: &Slab<'_>) {
        let shape = slab.shape();
        self.retire_array(slab.spans_word());
        self.retire(slab.granule, slab::granules(shape.capacity, shape.width));
    }

    /// Removes a replica's entries in these ranges, which ascend.
    pub(crate) fn remove(
        &mut self,
        slab_number: u32,
        slot: u32,
        ranges: &[(u32, u32)],
        digest: Option<&mut EntryDigester>,
    ) -> Option<SlabEdit> {
        let (start, end) = (ranges.first()?.0, ranges.last()?.1);
        self.edit(slab_number, slot, (start, end), digest, |_, old, new| {
            for span in old {
                let mut from = span.start;
                for &(start, end) in ranges.iter().filter(|(start, end)| *start < span.end && *end > span.start) {
                    new.extend((from < start).then(|| span.cut(from, start)));
                    from = end;
                }
                new.extend((from < span.end).then(|| span.cut(from, span.end)));
            }
        })
    }

    /// Adds accesses to a replica's entries in `start..end` that cover any tokens.
    pub(crate) fn add_accesses(
        &mut self,
        slab_number: u32,
        slot: u32,
        (start, end): (u32, u32),
        count: u32,
        digest: &mut EntryDigester,
    ) -> Option<SlabEdit> {
        self.edit(slab_number, slot, (start, end), Some(digest), |slab, old, new| {
            for span in old {
                let (low, high) = (span.start.max(start), span.end.min(end));
                if low >= high {
                    new.push(*span);
                    continue;
                }
                new.extend((span.start < low).then(|| span.cut(span.start, low)));
                let accessed = Span { accesses: span.accesses.saturating_add(count), ..*span };
                for at in low..high {
                    let attributes = if span.tokens(at) == 0 { span } else { &accessed };
                    new.push(attributes.cut(at, at + 1));
                }
                new.extend((high < span.end).then(|| span.cut(high, span.end)));
            }
            crate::store::span_list::join(slab, new);
        })
    }

    /// Copies a slab before it changes, if a snapshot in progress needs it. `spans` are its current spans if the caller
    /// has them.
    pub(super) fn save_preimage(
        &mut self,
        slab_number: u32,
        slab: &Slab<'_>,
        spans: Option<&[SpanWords]>,
        entries: usize,
    ) {
        if let Some(preimages) = &mut self.preimages {
            let partition = self.slabs.get(slab_number).map_or(0, |record| record.partition);
            let spans = spans.or_else(|| self.pending.get(slab_number).map(SpansCopy::words));
            let spans = spans.unwrap_or_else(|| slab.spans());
            preimages.save(slab_number, entries, || {
                Some(super::SlabImage::of(partition, slab, spans.iter().map(span::read)))
            });
        }
    }
}

/// Granules of a span array.
pub(super) fn array_granules(spans: usize) -> u32 {
    // Can't overflow: a slab has at most one span per replica slot and position.
    u32::try_from((spans * SPAN_WORDS).div_ceil(GRANULE_WORDS)).unwrap_or(u32::MAX)
}

/// Positions that spans outside of `low..high` cover. May stop early once all of `wanted` are covered.
fn covered_by_others(spans: &[SpanWords], (low, high): (usize, usize), wanted: Positions) -> Positions {
    let mut set = [0; 4];
    if wanted == set {
        return set;
    }
    let bits = || wanted.iter().zip(0..).filter(|(word, _)| **word != 0);
    let first = bits().next().map_or(0, |(word, at)| 64 * at + word.trailing_zeros());
    let last = bits().last().map_or(0, |(word, at)| 64 * at + word.ilog2());
    // Those behind first: replicas often lose a block one after the other, which leaves empty spans.
    let others = spans.get(high..).unwrap_or(&[]).iter().chain(spans.get(..low).unwrap_or(&[]));
    for range in others.map(span::positions).filter(|(start, end)| *start <= last && *end > first) {
        let covered = zip(positions(range), wanted, |covered, wanted| covered & wanted);
        if covered != [0; 4] {
            set = zip(set, covered, |a, b| a | b);
            if set == wanted {
                break;
            }
        }
    }
    set
}

/// Sum of the digests of the entries of `spans` in `start..end`.
fn sum(slab: &Slab<'_>, spans: &[Span], (start, end): (u32, u32), digest: &mut EntryDigester) -> u128 {
    let mut sum = 0u128;
    let width = slab.shape().width;
    let each = slab::words_per_hash(width).max(1);
    for span in spans {
        let (low, high) = (span.start.max(start), span.end.min(end));
        if low >= high {
            continue;
        }
        digest.set_attributes(span.seen_us, span.tier, span.accesses);
        let words = slab.hash_words(low, high - low, width);
        for (at, words) in (low..high).zip(words.chunks_exact(each)) {
            let words = words.iter().map(|word| word.load(Ordering::Relaxed));
            sum = sum.wrapping_add(digest.entry(span.tokens(at), words, width as usize));
        }
    }
    sum
}
