//! Evicts a *group*: the entries of several replicas that have the same last-seen time. If the whole group is evicted,
//! the order doesn't matter, and whole spans are removed. Otherwise the entries with the most tokens are evicted, and
//! names and hashes break ties.
//!
//! A *slab* stores adjacent hashes of one partition, and a *span* is a range of them that one replica holds, see
//! [`crate::store`].

use crate::apply::Index;
use crate::apply::registry::CatalogGuard;
use crate::catalog::names::{Partition, Replica};
use crate::store::{DomainSlot, HashBytes, PositionRange, Span};
use std::cmp::Ordering;
use std::sync::Arc;

/// A group isn't searched if it exceeds the number of entries to evict by more than this factor.
const MAX_GROUP_FACTOR: u64 = 16;
/// Groups of up to this many entries or ranges are always searched.
pub(super) const SMALL_GROUP: u64 = 64;

/// Range of a replica's entries in a slab with the same last-seen time.
struct EntryRange {
    replica: u32,
    slab: u32,
    slot: DomainSlot,
    span: Span,
    /// Number of entries to evict, from the end of the range.
    chosen: u32,
}

impl EntryRange {
    /// Token counts in eviction order. They never rise, because the counts of a span never fall.
    fn tokens(&self) -> impl Iterator<Item = i32> + '_ {
        (self.span.start..self.span.end).rev().map(|at| self.span.tokens(at))
    }
}

/// The number of entries that were evicted from one slab of a replica.
pub(crate) struct ReplicaEviction {
    pub(crate) replica: u32,
    pub(crate) entries: u64,
}

impl Index {
    /// Evicts at most `limit` entries that were last seen at `seen_us` from `replicas`, which must have no older
    /// entries. Returns `None` without a change if the group is too large to search.
    pub(crate) fn evict_same_age(
        &mut self,
        guard: &CatalogGuard<'_>,
        replicas: &[u32],
        seen_us: u64,
        limit: u64,
    ) -> Option<Vec<ReplicaEviction>> {
        let mut ranges = self.find_group(replicas, seen_us, limit)?;
        let entries: u64 = ranges.iter().map(|range| u64::from(range.span.len())).sum();
        if entries > limit {
            self.choose_entries(&mut ranges, limit);
        }
        Some(self.remove_chosen(guard, &ranges, seen_us))
    }

    /// Returns the ranges of a group by replica, slab and position, with all entries chosen. Returns `None` if the
    /// group is too large to search for `limit` entries.
    fn find_group(&mut self, replicas: &[u32], seen_us: u64, limit: u64) -> Option<Vec<EntryRange>> {
        let mut ranges = Vec::new();
        let max_entries = limit.saturating_mul(MAX_GROUP_FACTOR).max(SMALL_GROUP);
        let max_ranges = limit.max(SMALL_GROUP);
        let mut total = 0;
        for &replica in replicas {
            let state = self.replicas.get_mut(replica)?;
            let slot = state.shared.domain_slot();
            let slabs = state.by_age.pop_until(seen_us, max_ranges);
            let has_too_many_slabs = slabs.len() as u64 > max_ranges;
            for slab in slabs {
                for span in self.store.spans_seen_at(slab, slot, seen_us) {
                    total += u64::from(span.len());
                    ranges.push(EntryRange { replica, slab, slot, span, chosen: span.len() });
                }
                // Put the slab back into the heap: it may have other entries, and nothing may be evicted after all.
                self.replicas[replica].by_age.push_by_age(slab, seen_us);
            }
            if has_too_many_slabs || total > max_entries || ranges.len() as u64 > max_ranges {
                return None;
            }
        }
        Some(ranges)
    }

    /// Removes the chosen entries. Stops early if the store fails to remove any.
    fn remove_chosen(&mut self, guard: &CatalogGuard<'_>, ranges: &[EntryRange], seen_us: u64) -> Vec<ReplicaEviction> {
        let mut evictions = Vec::new();
        for of_slab in ranges.chunk_by(|a, b| (a.replica, a.slab) == (b.replica, b.slab)) {
            let EntryRange { replica, slab, slot, .. } = of_slab[0];
            // Read the spans again, since the removal from another replica may have compacted the slab.
            let mut evicted = Vec::new();
            for (span, range) in self.store.spans_seen_at(slab, slot, seen_us).zip(of_slab) {
                if range.chosen > 0 {
                    evicted.push(PositionRange::new(span.end.saturating_sub(range.chosen), span.end));
                }
            }
            if evicted.is_empty() {
                continue;
            }
            match self.remove_entries(guard, replica, slab, &evicted) {
                0 => break,
                entries => evictions.push(ReplicaEviction { replica, entries }),
            }
        }
        evictions
    }

    /// Sets how many entries of each range to evict, `limit` in total: those with more tokens first, then by their
    /// keys.
    fn choose_entries(&self, ranges: &mut [EntryRange], limit: u64) {
        let mut tokens: Vec<i32> = ranges.iter().flat_map(EntryRange::tokens).collect();
        let mut remaining = usize::try_from(limit).unwrap_or(usize::MAX);
        if !(1..=tokens.len()).contains(&remaining) {
            return;
        }
        // All entries above the threshold are evicted, and as many entries at the threshold as the limit allows.
        let (_, &mut threshold, _) = tokens.select_nth_unstable_by(remaining - 1, |a, b| b.cmp(a));
        for range in ranges.iter_mut() {
            let above = range.tokens().take_while(|&tokens| tokens > threshold).count();
            range.chosen = above as u32;
            remaining = remaining.saturating_sub(above);
        }
        self.choose_ties(ranges, threshold, remaining);
    }

    /// Chooses `remaining` more entries among the entries with exactly `threshold` tokens, lowest keys first.
    fn choose_ties(&self, ranges: &mut [EntryRange], threshold: i32, remaining: usize) {
        let mut ties = Vec::new();
        for (range_index, range) in ranges.iter().enumerate() {
            for position in (range.span.start..range.span.end - range.chosen).rev() {
                if range.span.tokens(position) != threshold {
                    break;
                }
                if let Some(tie_breaker) = self.tie_breaker(range, position) {
                    ties.push((tie_breaker, range_index));
                }
            }
        }
        if (1..=ties.len()).contains(&remaining) {
            ties.select_nth_unstable_by(remaining - 1, |(a, _), (b, _)| a.cmp(b));
        }
        // Within a range, equal token counts mean descending hashes, so the chosen entries are the last ones.
        for (_, range_index) in ties.iter().take(remaining) {
            ranges[*range_index].chosen += 1;
        }
    }

    fn tie_breaker(&self, range: &EntryRange, position: u32) -> Option<TieBreaker<'_>> {
        let partition = self.partition_of_slab(range.slab)?;
        let replica = &self.replicas.get(range.replica)?.shared;
        Some(TieBreaker { partition, replica, hash: self.store.hash_of(range.slab, position)? })
    }
}

/// Key that decides between entries with equal age and token count.
struct TieBreaker<'i> {
    partition: &'i Arc<Partition>,
    replica: &'i Arc<Replica>,
    hash: HashBytes,
}

impl TieBreaker<'_> {
    /// Same order as [`AgeKey`](crate::apply::order::eviction_order::AgeKey).
    fn cmp(&self, other: &Self) -> Ordering {
        self.partition
            .cmp_names(other.partition)
            .then_with(|| (*self.hash).cmp(&*other.hash))
            .then_with(|| self.replica.name.cmp(&other.replica.name))
            .then_with(|| self.replica.number.cmp(&other.replica.number))
    }
}
