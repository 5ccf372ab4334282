//! A min-heap of [slabs](crate::store::slab), ordered by their *first* entry, which is the next to be evicted.
//!
//! The heap is lazy: a refresh, which is the most frequent change, doesn't update it. Each slab has a *lower bound* for
//! the rank of its first entry. Only when the bound reaches the top is the slab read, and the bound either raised or
//! replaced by an *exact key*. An *item* is a bound or an exact key. The heap may contain duplicate items, and items of
//! removed slabs, until it is compacted.

use crate::block_hash::BlockHash;
use crate::catalog::names::Partition;
use crate::store::{EvictionRank, RankedEntry, SlabPosition};
use std::cmp::{Ordering, Reverse};
use std::collections::binary_heap::PeekMut;
use std::collections::{BTreeSet, BinaryHeap};
use std::sync::Arc;

/// Lower bound of a slab: access count, last-seen time and slab number in one integer, so that it is small and fast to
/// compare.
#[derive(Copy, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct LowerBound(u128);

impl LowerBound {
    fn new(accesses: u32, seen_us: u64, slab: u32) -> Self {
        Self((coarse_rank(accesses, seen_us) << u32::BITS) | u128::from(slab))
    }

    fn of(rank: EvictionRank, slab: u32) -> Self {
        Self::new(rank.accesses, rank.seen_us, slab)
    }

    fn coarse_rank(self) -> u128 {
        self.0 >> u32::BITS
    }

    fn slab(self) -> u32 {
        self.0 as u32
    }

    fn rank(self) -> EvictionRank {
        let accesses = (self.coarse_rank() >> u64::BITS) as u32;
        let seen_us = self.coarse_rank() as u64;
        EvictionRank::lowest(accesses, seen_us)
    }
}

/// The part of a rank that a lower bound stores: access count and last-seen time, in one integer.
fn coarse_rank(accesses: u32, seen_us: u64) -> u128 {
    (u128::from(accesses) << u64::BITS) | u128::from(seen_us)
}

/// The first entry of a slab when it was last read, with all tie-breakers.
struct ExactKey {
    rank: EvictionRank,
    slab: u32,
    partition: Arc<Partition>,
    hash: BlockHash,
}

impl ExactKey {
    fn new(entry: &SlabEntry) -> Self {
        let SlabEntry { slab, partition, first } = entry;
        Self { rank: first.rank, slab: *slab, partition: Arc::clone(partition), hash: first.hash.clone() }
    }

    fn coarse_rank(&self) -> u128 {
        coarse_rank(self.rank.accesses, self.rank.seen_us)
    }

    fn describes(&self, entry: &SlabEntry) -> bool {
        self.rank == entry.first.rank && Arc::ptr_eq(&self.partition, &entry.partition) && self.hash == entry.first.hash
    }
}

impl Ord for ExactKey {
    fn cmp(&self, other: &Self) -> Ordering {
        let by_rank = self.rank.cmp(&other.rank);
        by_rank
            .then_with(|| self.partition.cmp_within_tenant(&other.partition))
            .then_with(|| self.hash.cmp(&other.hash))
    }
}

impl PartialOrd for ExactKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for ExactKey {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for ExactKey {}

/// Below this number of items the heap is never compacted.
const MIN_COMPACTION_LEN: usize = 64;
/// The heap is compacted when it has this many items for each slab, plus [`MIN_COMPACTION_LEN`].
const MAX_ITEMS_PER_SLAB: usize = 2;
/// Items for which an empty heap may keep memory.
const SPARE_ITEMS: usize = 4;

/// Slabs, ordered by their first entry.
pub(crate) struct LazyHeap {
    bounds: BinaryHeap<Reverse<LowerBound>>,
    exact: BinaryHeap<Reverse<ExactKey>>,
    /// Newest last-seen time of any exact key. A newer entry can't precede an exact key, so it needs no new bound.
    newest_exact_us: Option<u64>,
    /// Number of items at which the heap is compacted.
    compaction_len: usize,
}

/// The first entry of one slab.
pub(crate) struct SlabEntry {
    pub(crate) slab: u32,
    pub(crate) partition: Arc<Partition>,
    pub(crate) first: RankedEntry,
}

/// First entry of all slabs.
#[derive(Clone)]
pub(crate) struct HeapTop {
    pub(crate) slab: u32,
    pub(crate) partition: Arc<Partition>,
    pub(crate) first: RankedEntry,
    /// Lower bound of the entries in other slabs.
    pub(crate) others_bound: Option<EvictionRank>,
}

impl HeapTop {
    pub(crate) fn position(&self) -> SlabPosition {
        SlabPosition { slab: self.slab, position: self.first.position }
    }
}

impl Default for LazyHeap {
    fn default() -> Self {
        Self {
            bounds: BinaryHeap::new(),
            exact: BinaryHeap::new(),
            newest_exact_us: None,
            compaction_len: MIN_COMPACTION_LEN,
        }
    }
}

impl LazyHeap {
    /// Adds a slab that has no entry older than `seen_us`.
    pub(crate) fn push_by_age(&mut self, slab: u32, seen_us: u64) {
        self.push_bound(LowerBound::new(0, seen_us, slab));
    }

    /// Adds a slab with the lowest possible bound, so that it is read before the next eviction.
    pub(crate) fn push_unranked(&mut self, slab: u32) {
        self.push_by_age(slab, 0);
    }

    fn push_bound(&mut self, bound: LowerBound) {
        let bound = Reverse(bound);
        // A quota removes a prefix from one replica after the other, and each removal adds the same bound.
        if self.bounds.peek() == Some(&bound) {
            return;
        }
        // Grow by a quarter instead of doubling: saves memory, at the cost of more copies.
        if self.bounds.len() == self.bounds.capacity() {
            self.bounds.reserve_exact((self.bounds.len() / 4).max(SPARE_ITEMS));
        }
        self.bounds.push(bound);
    }

    /// True if a slab needs a new bound for an entry last seen at `seen_us`. `oldest_us` is the slab's oldest
    /// last-seen time before that entry was written, or `None` if the slab had no entries.
    pub(crate) fn needs_bound(&self, oldest_us: Option<u64>, seen_us: u64) -> bool {
        match oldest_us {
            None => true,
            Some(oldest_us) => seen_us < oldest_us || (seen_us == oldest_us && self.may_precede_exact_key(seen_us)),
        }
    }

    /// True if a new entry that was last seen at `seen_us` could rank before an exact key.
    pub(crate) fn may_precede_exact_key(&self, seen_us: u64) -> bool {
        self.newest_exact_us.is_some_and(|us| seen_us <= us)
    }

    /// Returns the first entry. `read_first` reads the first entry of a slab; `None` if it has none left.
    ///
    /// Corrects the top item repeatedly, until it is an exact key that still describes its slab.
    pub(crate) fn first(&mut self, mut read_first: impl FnMut(u32) -> Option<SlabEntry>) -> Option<HeapTop> {
        // Entry that was read last. The next iteration usually needs it again.
        let mut last_read: Option<SlabEntry> = None;
        loop {
            if self.is_bound_first() {
                last_read = self.resolve_bound(&mut read_first).or(last_read);
                continue;
            }
            let mut top = self.exact.peek_mut()?;
            let Reverse(key) = &*top;
            let slab = key.slab;
            let cached = last_read.take().filter(|entry| entry.slab == slab);
            let Some(entry) = cached.or_else(|| read_first(slab)) else {
                PeekMut::pop(top);
                self.shrink();
                continue;
            };
            if key.describes(&entry) {
                drop(top);
                return Some(HeapTop {
                    slab,
                    partition: entry.partition,
                    first: entry.first,
                    others_bound: self.second_rank(),
                });
            }
            let bound = LowerBound::of(entry.first.rank, slab);
            if bound.coarse_rank() > key.coarse_rank() {
                // The slab may not be due for a long time, and a bound takes less memory than an exact key.
                PeekMut::pop(top);
                self.push_bound(bound);
            } else {
                *top = Reverse(ExactKey::new(&entry));
                drop(top);
                self.newest_exact_us = self.newest_exact_us.max(Some(entry.first.rank.seen_us));
                last_read = Some(entry);
            }
        }
    }

    /// Returns a lower bound of all last-seen times, without reading a slab. The heap must be ordered by age.
    pub(crate) fn oldest_bound_us(&self) -> Option<u64> {
        let first_bound = self.bounds.peek().map(|Reverse(bound)| bound.rank().seen_us);
        first_bound.into_iter().chain(self.exact.peek().map(|Reverse(key)| key.rank.seen_us)).min()
    }

    /// Returns the lowest rank apart from the first exact key.
    fn second_rank(&self) -> Option<EvictionRank> {
        // In a binary heap, the second item is one of the two children of the root.
        let children = self.exact.as_slice().iter().skip(1).take(2);
        let first_bound = self.bounds.peek().map(|Reverse(bound)| bound.rank());
        children.map(|Reverse(key)| key.rank).chain(first_bound).min()
    }

    /// True if the first item is a lower bound. A bound goes before an exact key with the same coarse rank.
    fn is_bound_first(&self) -> bool {
        match (self.bounds.peek(), self.exact.peek()) {
            (Some(Reverse(bound)), Some(Reverse(key))) => bound.coarse_rank() <= key.coarse_rank(),
            (bound, _) => bound.is_some(),
        }
    }

    /// Reads the slab with the first lower bound. Raises the bound if its first entry ranks later; otherwise replaces
    /// it by an exact key and returns the entry.
    fn resolve_bound(&mut self, mut read_first: impl FnMut(u32) -> Option<SlabEntry>) -> Option<SlabEntry> {
        let mut top = self.bounds.peek_mut()?;
        let Reverse(old_bound) = *top;
        let slab = old_bound.slab();
        let Some(entry) = read_first(slab) else {
            PeekMut::pop(top);
            self.shrink();
            return None;
        };
        let new_bound = LowerBound::of(entry.first.rank, slab);
        if new_bound.coarse_rank() > old_bound.coarse_rank() {
            *top = Reverse(new_bound);
            return None;
        }
        PeekMut::pop(top);
        self.newest_exact_us = self.newest_exact_us.max(Some(entry.first.rank.seen_us));
        self.exact.push(Reverse(ExactKey::new(&entry)));
        Some(entry)
    }

    /// Removes and returns the slabs that may have an entry from `seen_us` or earlier. Stops once it has exceeded
    /// `max_slabs`, which the caller can detect from the length. The heap must be ordered by age.
    pub(crate) fn pop_until(&mut self, seen_us: u64, max_slabs: u64) -> BTreeSet<u32> {
        // Duplicate items must not count toward the limit, or an incomplete result would look complete.
        let mut slabs = BTreeSet::new();
        while slabs.len() as u64 <= max_slabs
            && let Some(top) = self.exact.peek_mut().filter(|top| top.0.rank.seen_us <= seen_us)
        {
            slabs.insert(PeekMut::pop(top).0.slab);
        }
        while slabs.len() as u64 <= max_slabs
            && let Some(top) = self.bounds.peek_mut().filter(|top| top.0.coarse_rank() <= coarse_rank(0, seen_us))
        {
            slabs.insert(PeekMut::pop(top).0.slab());
        }
        self.shrink();
        slabs
    }

    /// Releases memory if less than half is used, and leaves room to grow by a quarter.
    fn shrink(&mut self) {
        let is_oversized = |len: usize, capacity: usize| capacity > SPARE_ITEMS + len * 2;
        if is_oversized(self.bounds.len(), self.bounds.capacity()) {
            self.bounds.shrink_to(self.bounds.len() * 5 / 4);
        }
        if is_oversized(self.exact.len(), self.exact.capacity()) {
            self.exact.shrink_to(self.exact.len() * 5 / 4);
        }
    }

    /// Lowers the compaction threshold after slabs were merged.
    pub(crate) fn slabs_merged(&mut self, slabs: u32) {
        self.compaction_len =
            self.compaction_len.saturating_sub(slabs as usize * MAX_ITEMS_PER_SLAB).max(MIN_COMPACTION_LEN);
    }

    /// Removes duplicate and outdated items if there are many. `first_rank` returns the rank of a slab's first entry.
    pub(crate) fn compact_if_due(&mut self, first_rank: impl Fn(u32) -> Option<EvictionRank>) {
        if self.bounds.len() + self.exact.len() <= self.compaction_len {
            return;
        }
        let mut slabs: Vec<u32> = self.slabs().collect();
        slabs.sort_unstable();
        slabs.dedup();
        let mut bounds = Vec::with_capacity(slabs.len());
        for slab in slabs {
            if let Some(rank) = first_rank(slab) {
                bounds.push(Reverse(LowerBound::of(rank, slab)));
            }
        }
        *self = Self { bounds: bounds.into(), ..Self::default() };
        self.shrink();
        self.compaction_len = self.bounds.len() * MAX_ITEMS_PER_SLAB + MIN_COMPACTION_LEN;
    }

    /// All slabs in the heap. May contain duplicates.
    pub(crate) fn slabs(&self) -> impl Iterator<Item = u32> + '_ {
        let exact = self.exact.iter().map(|Reverse(key)| key.slab);
        exact.chain(self.bounds.iter().map(|Reverse(bound)| bound.slab()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeating_the_top_bound_adds_no_item() {
        let mut heap = LazyHeap::default();
        heap.push_by_age(4, 7);
        for _ in 0..100 {
            heap.push_by_age(3, 5);
        }
        let mut slabs: Vec<u32> = heap.slabs().collect();
        slabs.sort_unstable();
        assert_eq!(slabs, [3, 4]);
    }
}
