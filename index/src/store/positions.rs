//! Positions in a slab, and ranges and sets of them. A position is the index of a hash in its slab, from 0 to 254.

use std::ops::Range;

/// The place of a key, as the writer addresses it. It is invalid after the slab is compacted, split or merged.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) struct SlabPosition {
    /// Number of the slab.
    pub(crate) slab: u32,
    pub(crate) position: u32,
}

/// The positions `start..end`, with `start <= end`. Unlike [`Range`], it is `Copy`.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PositionRange {
    pub(crate) start: u32,
    pub(crate) end: u32,
}

impl PositionRange {
    #[inline]
    pub(crate) fn new(start: u32, end: u32) -> Self {
        Self { start, end }
    }

    /// Returns the range that contains only `position`.
    #[inline]
    pub(crate) fn single(position: u32) -> Self {
        Self::new(position, position + 1)
    }

    #[inline]
    pub(crate) fn len(self) -> u32 {
        self.end - self.start
    }

    #[inline]
    pub(crate) fn iter(self) -> Range<u32> {
        self.start..self.end
    }

    /// True if each range starts before the other ends.
    #[inline]
    pub(crate) fn overlaps(self, other: Self) -> bool {
        self.start < other.end && other.start < self.end
    }

    /// Returns the positions that are in both ranges, or `None` if there are none.
    #[inline]
    pub(crate) fn intersection(self, other: Self) -> Option<Self> {
        let start = self.start.max(other.start);
        let end = self.end.min(other.end);
        (start < end).then_some(Self { start, end })
    }
}

/// A set of positions, as a bitmap of 256 bits.
#[derive(Copy, Clone, Default, PartialEq, Eq)]
pub(super) struct PositionSet([u64; 4]);

impl PositionSet {
    #[inline]
    pub(super) fn of_range(range: PositionRange) -> Self {
        Self(std::array::from_fn(|word| {
            let first_position = word as u32 * u64::BITS;
            let bits_below = |end: u32| match end.saturating_sub(first_position) {
                u64::BITS.. => u64::MAX,
                bits => (1 << bits) - 1,
            };
            bits_below(range.end) & !bits_below(range.start)
        }))
    }

    #[inline]
    pub(super) fn of_ranges(ranges: impl Iterator<Item = PositionRange>) -> Self {
        ranges.map(Self::of_range).fold(Self::default(), Self::union)
    }

    #[inline]
    pub(super) fn len(self) -> u32 {
        self.0.iter().map(|word| word.count_ones()).sum()
    }

    #[inline]
    pub(super) fn contains(self, position: u32) -> bool {
        let bit = 1 << (position % u64::BITS);
        self.0.get((position / u64::BITS) as usize).is_some_and(|word| word & bit != 0)
    }

    /// Number of positions in the set that are below `position`.
    #[inline]
    pub(super) fn count_below(self, position: u32) -> u32 {
        self.intersection(Self::of_range(PositionRange::new(0, position))).len()
    }

    /// Returns the smallest range that contains the set, or `None` if the set is empty.
    #[inline]
    pub(super) fn bounds(self) -> Option<PositionRange> {
        let first_word = self.0.iter().position(|word| *word != 0)?;
        let last_word = self.0.iter().rposition(|word| *word != 0)?;
        let first = first_word as u32 * u64::BITS + self.0[first_word].trailing_zeros();
        let last = last_word as u32 * u64::BITS + self.0[last_word].ilog2();
        Some(PositionRange::new(first, last + 1))
    }

    #[inline]
    pub(super) fn union(self, other: Self) -> Self {
        Self(std::array::from_fn(|word| self.0[word] | other.0[word]))
    }

    #[inline]
    pub(super) fn intersection(self, other: Self) -> Self {
        Self(std::array::from_fn(|word| self.0[word] & other.0[word]))
    }

    #[inline]
    pub(super) fn difference(self, other: Self) -> Self {
        Self(std::array::from_fn(|word| self.0[word] & !other.0[word]))
    }
}
