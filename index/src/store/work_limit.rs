//! Limit of the work of one lookup. A small request can name blocks that thousands of replicas hold, and the same block
//! many times.
//!
//! The work consists of reading the [spans](crate::store::span) of [slabs](crate::store::slab). A *chain* is the
//! sequence of block hashes that is looked up.

use crate::limits::{MAX_CHAIN_BLOCKS, MAX_SPANS_READ};
use crate::store::positions::{PositionRange, PositionSet};
use std::collections::BTreeMap;

/// Check for an interruption each time this many spans have been read, which takes 0.1 to 0.2 ms.
const SPANS_PER_CHECK: usize = 1 << 16;
/// Number of matched ranges that are tracked without an allocation.
const INLINE_RANGES: usize = 8;

/// Returns the part of a chain that may be looked up.
pub(crate) fn truncate_chain<B>(hashes: &[B]) -> &[B] {
    hashes.get(..MAX_CHAIN_BLOCKS).unwrap_or(hashes)
}

/// Work that a lookup may still do.
pub(crate) struct WorkLimit<'i> {
    is_interrupted: &'i dyn Fn() -> bool,
    spans_left: usize,
    spans_until_check: usize,
    /// Detects a repeated block, whose spans would otherwise be read again.
    matched: MatchedRanges,
}

impl<'i> WorkLimit<'i> {
    /// Creates the budget of one lookup. `is_interrupted` is polled periodically, and ends the lookup by returning
    /// true.
    pub(crate) fn new(is_interrupted: &'i dyn Fn() -> bool) -> Self {
        Self {
            is_interrupted,
            spans_left: MAX_SPANS_READ,
            spans_until_check: SPANS_PER_CHECK,
            matched: MatchedRanges::default(),
        }
    }

    /// Deducts `spans` from the budget. Returns false if the budget is exhausted or the lookup was interrupted. The
    /// caller must then stop, because an interruption isn't remembered.
    #[inline]
    pub(crate) fn charge_spans(&mut self, spans: usize) -> bool {
        self.spans_left = self.spans_left.saturating_sub(spans);
        if self.spans_until_check > spans {
            self.spans_until_check -= spans;
            return self.spans_left > 0;
        }
        self.spans_until_check = SPANS_PER_CHECK;
        self.spans_left > 0 && !(self.is_interrupted)()
    }

    /// Records that the chain continues with `count` positions of the slab at the address `granule`. Returns how many
    /// of them precede the first position that was already matched, since a repeated hash ends a match.
    #[inline]
    pub(crate) fn match_until_repeat(&mut self, granule: u32, position: u32, count: u32) -> u32 {
        self.matched.add(granule, position, count)
    }
}

#[derive(Copy, Clone, Default)]
struct MatchedRange {
    granule: u32,
    range: PositionRange,
}

/// Ranges of slab positions that a chain has matched.
#[derive(Default)]
struct MatchedRanges {
    /// The first ranges, of which `inline_len` are in use.
    inline: [MatchedRange; INLINE_RANGES],
    inline_len: usize,
    /// The positions of all further ranges, by the address of their slab.
    overflow: BTreeMap<u32, PositionSet>,
}

impl MatchedRanges {
    /// See [`WorkLimit::match_until_repeat`].
    #[inline]
    fn add(&mut self, granule: u32, position: u32, count: u32) -> u32 {
        let wanted = PositionRange::new(position, position + count);
        let mut end = wanted.end;
        for earlier in self.inline.iter().take(self.inline_len) {
            if earlier.granule == granule && earlier.range.overlaps(wanted) {
                end = end.min(earlier.range.start.max(position));
            }
        }
        let range = PositionRange::new(position, end);
        match self.inline.get_mut(self.inline_len) {
            Some(free) => {
                *free = MatchedRange { granule, range };
                self.inline_len += 1;
                range.len()
            }
            None => self.add_to_overflow(granule, range),
        }
    }

    #[cold]
    fn add_to_overflow(&mut self, granule: u32, wanted: PositionRange) -> u32 {
        let matched = self.overflow.entry(granule).or_default();
        let first_repeat = wanted.iter().find(|&position| matched.contains(position));
        let range = PositionRange::new(wanted.start, first_repeat.unwrap_or(wanted.end));
        *matched = matched.union(PositionSet::of_range(range));
        range.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_repeated_positions_inline_and_in_the_overflow() {
        for fillers in [0, INLINE_RANGES as u32] {
            let mut ranges = MatchedRanges::default();
            for granule in 0..fillers {
                assert_eq!(ranges.add(1_000 + granule, 0, 1), 1);
            }
            assert_eq!(ranges.add(7, 10, 5), 5);
            assert_eq!(ranges.add(7, 15, 3), 3);
            assert_eq!(ranges.add(8, 10, 5), 5);
            assert_eq!(ranges.add(7, 7, 5), 3, "positions 10 and 11 were matched before");
            assert_eq!(ranges.add(7, 12, 1), 0);
        }
    }

    #[test]
    fn checks_for_an_interruption_periodically() {
        let checks = std::cell::Cell::new(0);
        let is_interrupted = || {
            checks.set(checks.get() + 1);
            checks.get() > 3
        };
        let mut limit = WorkLimit::new(&is_interrupted);
        let charges = (0..).take_while(|_| limit.charge_spans(1_000)).count();
        assert_eq!(checks.get(), 4);
        assert_eq!(charges * 1_000 / SPANS_PER_CHECK, 4);
    }

    #[test]
    fn limits_the_spans_read() {
        let mut limit = WorkLimit::new(&|| false);
        let charges = (0..).take_while(|_| limit.charge_spans(1_000)).count();
        assert_eq!(charges, MAX_SPANS_READ / 1_000);
    }
}
