//! Limit of the work of one lookup. A small request can name blocks that thousands of replicas hold, and the same block
//! many times.

use crate::limits::{MAX_CHAIN_BLOCKS, MAX_SPANS_READ};
use std::collections::BTreeMap;

/// Spans that are read between two questions whether the lookup was interrupted: 0.1 to 0.2 ms.
const SPANS_PER_CHECK: usize = 1 << 16;
/// Matched ranges that are kept in a list before they go into the map.
const LISTED_RANGES: usize = 8;

/// Work that a lookup may still do.
pub(crate) struct WorkLimit<'i> {
    is_interrupted: &'i dyn Fn() -> bool,
    spans_left: usize,
    spans_until_check: usize,
    matched: MatchedRanges,
}

impl<'i> WorkLimit<'i> {
    /// `is_interrupted` is asked now and then; when it returns true, the lookup ends.
    pub(crate) fn new(is_interrupted: &'i dyn Fn() -> bool) -> Self {
        Self {
            is_interrupted,
            spans_left: MAX_SPANS_READ,
            spans_until_check: SPANS_PER_CHECK,
            matched: MatchedRanges::default(),
        }
    }

    /// Returns the part of a chain that may be looked up.
    pub(crate) fn chain<'h, B>(&self, hashes: &'h [B]) -> &'h [B] {
        hashes.get(..MAX_CHAIN_BLOCKS).unwrap_or(hashes)
    }

    /// Returns false if so many spans must not be read any more.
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

    /// Records that the chain goes on with `count` positions of a slab. Returns how many of them come before the first
    /// that the chain had already: a repeated hash ends a run.
    #[inline]
    pub(crate) fn count_until_repeat(&mut self, slab: u32, position: u32, count: u32) -> u32 {
        self.matched.add(slab, position, count)
    }
}

/// Ranges of slab positions that a chain has matched.
#[derive(Default)]
struct MatchedRanges {
    /// Slab, first position and end.
    listed: [(u32, u32, u32); LISTED_RANGES],
    count: usize,
    /// All positions of each slab, once there are more ranges: a bit for each.
    more: BTreeMap<u32, [u64; 4]>,
}

impl MatchedRanges {
    #[inline]
    fn add(&mut self, slab: u32, position: u32, count: u32) -> u32 {
        let end = position + count;
        let listed = self.listed.get(..self.count).unwrap_or(&self.listed);
        let repeated = listed
            .iter()
            .filter(|(of, start, until)| *of == slab && *start < end && position < *until)
            .map(|(_, start, _)| (*start).max(position))
            .min();
        let new = repeated.unwrap_or(end) - position;
        match self.listed.get_mut(self.count) {
            Some(free) => {
                *free = (slab, position, position + new);
                self.count += 1;
                new
            }
            None => self.add_to_map(slab, position, new),
        }
    }

    #[cold]
    fn add_to_map(&mut self, slab: u32, position: u32, count: u32) -> u32 {
        let bits = self.more.entry(slab).or_default();
        for at in position..position + count {
            let Some(word) = bits.get_mut(at as usize / 64) else { return at - position };
            let bit = 1 << (at % 64);
            if *word & bit != 0 {
                return at - position;
            }
            *word |= bit;
        }
        count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_repeated_positions_in_the_list_and_in_the_map() {
        for fillers in [0, LISTED_RANGES as u32] {
            let mut ranges = MatchedRanges::default();
            for slab in 0..fillers {
                assert_eq!(ranges.add(1_000 + slab, 0, 1), 1);
            }
            assert_eq!(ranges.add(7, 10, 5), 5);
            assert_eq!(ranges.add(7, 15, 3), 3);
            assert_eq!(ranges.add(8, 10, 5), 5);
            assert_eq!(ranges.add(7, 7, 5), 3, "positions 10 and 11 were matched before");
            assert_eq!(ranges.add(7, 12, 1), 0);
        }
    }

    #[test]
    fn limits_spans_and_asks_for_interruptions() {
        let asked = std::cell::Cell::new(0);
        let count = || {
            asked.set(asked.get() + 1);
            asked.get() > 3
        };
        let mut limit = WorkLimit::new(&count);
        let read = (0..).take_while(|_| limit.charge_spans(1_000)).count();
        assert_eq!((asked.get(), read * 1_000 / SPANS_PER_CHECK), (4, 4));
        let mut limit = WorkLimit::new(&|| false);
        let read = (0..).take_while(|_| limit.charge_spans(1_000)).count();
        assert_eq!(read, MAX_SPANS_READ / 1_000);
    }
}
