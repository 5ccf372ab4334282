//! A *span* is a range of positions of a [slab](crate::store::slab) that one replica holds. All entries of a span have
//! the same last-seen time, tier and access count, and token counts that grow by a constant step.
//!
//! A span takes four words. A change in place stores a single one of them, and each intermediate state is valid; a
//! reader loads all words and retries if the range changed meanwhile. So readers never wait for the writer.

use crate::store::atomic_word::AtomicWord;
use crate::store::positions::PositionRange;
use std::sync::atomic::{AtomicU64, Ordering};

/// Words of a span.
pub(crate) const SPAN_WORDS: usize = 4;
/// Bits of a replica slot.
pub(crate) const REPLICA_SLOT_BITS: u32 = 24;

/// Word with the last-seen time.
const SEEN: usize = 0;
/// Word with, from the highest bit: a version (24 bits), the replica slot (24), the start (8) and the end (8). Each
/// change increments the version, so that a reader notices a range that has changed and changed back.
const RANGE: usize = 1;
/// Word with the base and the step of the token counts.
const TOKENS: usize = 2;
/// Word with the tier and the access count.
const TIER_AND_ACCESSES: usize = 3;

const START_SHIFT: u32 = 8;
const SLOT_SHIFT: u32 = 16;
const VERSION_SHIFT: u32 = SLOT_SHIFT + REPLICA_SLOT_BITS;

/// The coldest tier that the API defines.
const COLDEST_TIER: u32 = 3;
/// The API's value for an unknown tier.
const UNSPECIFIED_TIER: i32 = 0;

/// Encoded span.
pub(super) type SpanWords = [AtomicU64; SPAN_WORDS];

/// Decoded span.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    /// Replica slot: the replica's number in its (tenant, model).
    pub(crate) slot: u32,
    /// Positions `start..end`.
    pub(crate) start: u32,
    pub(crate) end: u32,
    pub(crate) seen_us: u64,
    pub(crate) tier: i32,
    pub(crate) accesses: u32,
    /// Token count at position `p` is `base + step * p`, so that the range can change without changing these.
    pub(crate) base: i32,
    pub(crate) step: i32,
}

impl Span {
    /// Token count at a position.
    pub(crate) fn tokens(&self, position: u32) -> i32 {
        self.base.wrapping_add(self.step.wrapping_mul(position as i32))
    }

    /// A span without positions.
    pub(crate) fn empty(slot: u32) -> Self {
        Self { slot, start: 0, end: 0, seen_us: 0, tier: 0, accesses: 0, base: 0, step: 0 }
    }

    /// Number of positions.
    pub(crate) fn len(&self) -> u32 {
        self.end - self.start
    }

    /// Highest position. The span must not be empty.
    #[inline]
    pub(super) fn last_position(&self) -> u32 {
        self.end - 1
    }

    /// True if the span covers the position.
    pub(crate) fn covers(&self, position: u32) -> bool {
        self.start <= position && position < self.end
    }

    /// Same span with another range.
    pub(crate) fn with_range(&self, start: u32, end: u32) -> Self {
        Self { start, end, ..*self }
    }

    #[inline]
    pub(crate) fn range(&self) -> PositionRange {
        PositionRange::new(self.start, self.end)
    }

    /// Returns the part of the span before `position`, if there is any.
    #[inline]
    pub(super) fn part_before(&self, position: u32) -> Option<Self> {
        (self.start < position).then(|| self.with_range(self.start, self.end.min(position)))
    }

    /// Returns the part of the span from `position` on, if there is any.
    #[inline]
    pub(super) fn part_from(&self, position: u32) -> Option<Self> {
        (self.end > position).then(|| self.with_range(self.start.max(position), self.end))
    }

    /// Returns the part of the span within `range`, if there is any.
    #[inline]
    pub(super) fn part_in(&self, range: PositionRange) -> Option<Self> {
        self.range().intersection(range).map(|part| self.with_range(part.start, part.end))
    }

    /// Returns the same entries, with the same token counts, at the positions from `start` on.
    pub(super) fn moved_to(&self, start: u32) -> Self {
        let base = self.tokens(self.start).wrapping_sub(self.step.wrapping_mul(start as i32));
        Self { base, ..self.with_range(start, start + self.len()) }
    }

    /// Encodes the [`RANGE`] word.
    fn range_word(&self, version: u64) -> u64 {
        (version << VERSION_SHIFT)
            | (u64::from(self.slot) << SLOT_SHIFT)
            | (u64::from(self.start) << START_SHIFT)
            | u64::from(self.end)
    }

    /// Encodes the span, with version 0.
    pub(crate) fn encode(&self) -> [u64; SPAN_WORDS] {
        let range_word = self.range_word(0);
        let pair = |high: u32, low: u32| (u64::from(high) << 32) | u64::from(low);
        [self.seen_us, range_word, pair(self.base as u32, self.step as u32), pair(self.tier as u32, self.accesses)]
    }

    #[inline]
    fn decode(words: [u64; SPAN_WORDS]) -> Self {
        let [seen_us, range_word, tokens, tier_and_accesses] = words;
        let PositionRange { start, end } = positions_of(range_word);
        Self {
            slot: slot_of(range_word),
            start,
            end,
            seen_us,
            tier: (tier_and_accesses >> 32) as i32,
            accesses: tier_and_accesses as u32,
            base: (tokens >> 32) as i32,
            step: tokens as i32,
        }
    }
}

/// Reads the positions `start..end` alone. Only the writer may call it.
#[inline]
pub(crate) fn positions<W: AtomicWord>(words: &[W; SPAN_WORDS]) -> PositionRange {
    positions_of(words[RANGE].load(Ordering::Relaxed))
}

/// True if the span has no positions. Only the writer may call it.
pub(crate) fn is_empty<W: AtomicWord>(words: &[W; SPAN_WORDS]) -> bool {
    let PositionRange { start, end } = positions(words);
    start == end
}

fn positions_of(range_word: u64) -> PositionRange {
    PositionRange::new((range_word >> START_SHIFT) as u32 & 0xff, range_word as u32 & 0xff)
}

fn slot_of(range_word: u64) -> u32 {
    (range_word >> SLOT_SHIFT) as u32 & ((1 << REPLICA_SLOT_BITS) - 1)
}

/// Reads a consistent span.
#[inline]
pub(crate) fn read<W: AtomicWord>(words: &[W; SPAN_WORDS]) -> Span {
    let mut values = read_changing_words(words);
    // Token counts never change in place.
    values[TOKENS] = words[TOKENS].load(Ordering::Relaxed);
    Span::decode(values)
}

/// Part of a span that chain matching needs: no token counts, no accesses.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) struct HeldRange {
    pub(crate) slot: u32,
    pub(crate) start: u32,
    pub(crate) end: u32,
    pub(crate) seen_us: u64,
    pub(crate) tier: i32,
}

/// Reads the part of a span that chain matching needs.
#[inline]
pub(crate) fn read_held_range<W: AtomicWord>(words: &[W; SPAN_WORDS]) -> HeldRange {
    let Span { slot, start, end, seen_us, tier, .. } = Span::decode(read_changing_words(words));
    HeldRange { slot, start, end, seen_us, tier }
}

/// Loads a consistent copy of the words that can change in place. The [`TOKENS`] word of the result is 0.
#[inline]
fn read_changing_words<W: AtomicWord>(words: &[W; SPAN_WORDS]) -> [u64; SPAN_WORDS] {
    loop {
        let range_word = words[RANGE].load(Ordering::Acquire);
        let seen_us = words[SEEN].load(Ordering::Acquire);
        let tier_and_accesses = words[TIER_AND_ACCESSES].load(Ordering::Relaxed);
        // If `seen_us` was stored after a change of the range, then the acquire load above makes that change visible
        // here.
        if words[RANGE].load(Ordering::Relaxed) == range_word {
            return [seen_us, range_word, 0, tier_and_accesses];
        }
    }
}

/// Reads the replica slot alone. It never changes in place.
#[inline]
pub(crate) fn slot<W: AtomicWord>(words: &[W; SPAN_WORDS]) -> u32 {
    slot_of(words[RANGE].load(Ordering::Relaxed))
}

/// Writes a span that isn't published yet.
pub(crate) fn write<W: AtomicWord>(words: &[W; SPAN_WORDS], span: &Span) {
    for (word, value) in words.iter().zip(span.encode()) {
        word.store(value, Ordering::Relaxed);
    }
}

/// Copies a span into memory that isn't published yet. Only the writer may call it.
pub(crate) fn copy<W: AtomicWord>(from: &[W; SPAN_WORDS], to: &[W; SPAN_WORDS]) {
    for (to, from) in to.iter().zip(from) {
        to.store(from.load(Ordering::Relaxed), Ordering::Relaxed);
    }
}

/// Changes a published span into `new` if that takes a single word. Returns false, and changes nothing, otherwise.
/// Only the writer may call it.
pub(crate) fn try_change_in_place<W: AtomicWord>(words: &[W; SPAN_WORDS], new: &Span) -> bool {
    let old = read(words);
    let only_time_differs = *new == Span { seen_us: new.seen_us, ..old };
    let only_range_differs = *new == old.with_range(new.start, new.end);
    let only_accesses_differ = *new == Span { accesses: new.accesses, ..old };
    if only_time_differs {
        words[SEEN].store(new.seen_us, Ordering::Release);
    } else if only_range_differs {
        let version = (words[RANGE].load(Ordering::Relaxed) >> VERSION_SHIFT).wrapping_add(1);
        words[RANGE].store(new.range_word(version), Ordering::Release);
    } else if only_accesses_differ {
        // Relaxed is enough: chain matching ignores access counts.
        words[TIER_AND_ACCESSES].store(new.encode()[TIER_AND_ACCESSES], Ordering::Relaxed);
    } else {
        return false;
    }
    true
}

/// Orders tiers from warm to cold, so that the tier of a match is the maximum over its blocks. Negative tiers are the
/// coldest.
pub(crate) fn coldness(tier: i32) -> u32 {
    // Reinterpreted as unsigned, a negative tier is above all positive ones.
    tier as u32
}

/// Tier on the wire for a [`coldness`]: tiers that the API doesn't define are reported as unspecified.
pub(crate) fn reported_tier(coldness: u32) -> i32 {
    if coldness <= COLDEST_TIER { coldness as i32 } else { UNSPECIFIED_TIER }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn extreme_span() -> Span {
        Span {
            slot: (1 << REPLICA_SLOT_BITS) - 1,
            start: 3,
            end: 255,
            seen_us: u64::MAX - 5,
            tier: -7,
            accesses: u32::MAX,
            base: -40,
            step: 16,
        }
    }

    #[test]
    fn a_span_round_trips() {
        let span = extreme_span();
        let words: [AtomicU64; 4] = std::array::from_fn(|_| AtomicU64::new(0));
        write(&words, &span);
        assert_eq!(read(&words), span);
        assert_eq!(slot(&words), span.slot);
        let Span { slot, start, end, seen_us, tier, .. } = span;
        assert_eq!(read_held_range(&words), HeldRange { slot, start, end, seen_us, tier });
        assert_eq!(span.tokens(3), 8);
        assert_eq!(span.len(), 252);
    }

    #[test]
    fn only_single_words_change_in_place() {
        let span = extreme_span();
        let words = span.encode().map(AtomicU64::new);
        let shortened = span.with_range(3, 9);
        let extended = span.with_range(0, 9);
        let refreshed = Span { seen_us: 1, ..extended };
        let accessed = Span { accesses: 3, ..refreshed };
        for new in [shortened, extended, refreshed, accessed] {
            assert!(try_change_in_place(&words, &new));
            assert_eq!(read(&words), new);
        }
        let last = read(&words);
        for new in [Span { tier: 1, ..last }, Span { base: 0, ..last }, Span { seen_us: 2, ..last.with_range(1, 9) }] {
            assert!(!try_change_in_place(&words, &new));
            assert_eq!(read(&words), last);
        }
    }

    #[test]
    fn coldest_tier_is_reported_and_unknown_ones_are_unspecified() {
        assert!(coldness(1) < coldness(2));
        assert!(coldness(3) < coldness(4));
        assert!(coldness(i32::MAX) < coldness(-1));
        for (tier, expected) in [(1, 1), (2, 2), (3, 3), (4, 0), (-1, 0), (i32::MIN, 0), (0, 0)] {
            assert_eq!(reported_tier(coldness(tier)), expected);
        }
    }
}
