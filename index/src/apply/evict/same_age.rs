//! Evicts entries of several replicas with equal last-seen times together. If all of them go, their order doesn't
//! matter and whole ranges are removed. If only some of them go, the token counts decide, and names and hashes among
//! equal ones.

use crate::apply::Index;
use crate::apply::registry::CatalogGuard;
use crate::catalog::names::{Partition, Replica};
use crate::store::Span;
use std::cmp::Ordering;
use std::sync::Arc;

/// Give up on a group with more than this many times the entries to evict.
const MAX_GROUP_FACTOR: u64 = 16;
/// Groups of up to this many entries or slabs are always searched.
pub(super) const SMALL_GROUP: u64 = 64;

/// Range of a replica's entries in a slab with the same last-seen time.
struct EntryRange {
    replica: u32,
    slab: u32,
    slot: (u64, u32),
    span: Span,
    /// Number of entries to evict, from the end of the range.
    count: u32,
}

impl EntryRange {
    /// Token counts in eviction order.
    fn tokens(&self) -> impl Iterator<Item = i32> + '_ {
        (self.span.start..self.span.end).rev().map(|at| self.span.tokens(at))
    }
}

impl Index {
    /// Evicts entries last seen at `seen_us` from these replicas, which must have no older ones, at most `limit`.
    /// Returns the number evicted from each replica, or `None` without a change if there are too many to search.
    pub(crate) fn evict_same_age(
        &mut self,
        guard: &CatalogGuard<'_>,
        replicas: &[u32],
        seen_us: u64,
        limit: u64,
    ) -> Option<Vec<(u32, u64)>> {
        let mut ranges = Vec::new();
        let (most, most_slabs) = (limit.saturating_mul(MAX_GROUP_FACTOR).max(SMALL_GROUP), limit.max(SMALL_GROUP));
        let mut total = 0;
        for &replica in replicas {
            let state = self.replicas.get_mut(replica)?;
            let slot = (state.shared.domain.id, state.shared.slot);
            let slabs = state.by_age.remove_at(seen_us, most_slabs);
            let are_few = slabs.len() as u64 <= most_slabs;
            for slab in slabs {
                for span in self.store.spans_at(slab, slot, seen_us) {
                    total += u64::from(span.len());
                    ranges.push(EntryRange { replica, slab, slot, span, count: span.len() });
                }
                // Put the slab back into the heap: it may have other entries, and nothing may be evicted after all.
                self.replicas[replica].by_age.push(0, seen_us, slab);
            }
            if !are_few || total > most || ranges.len() as u64 > most_slabs {
                return None;
            }
        }
        if total > limit {
            self.choose_entries(&mut ranges, limit);
        }
        let mut evicted_count = Vec::new();
        for of_slab in ranges.chunk_by(|a, b| (a.replica, a.slab) == (b.replica, b.slab)) {
            let &[EntryRange { replica, slab, slot, .. }, ..] = of_slab else { continue };
            // Read the spans again, since the removal from another replica may have compacted the slab.
            let spans = self.store.spans_at(slab, slot, seen_us).zip(of_slab).filter(|(_, range)| range.count > 0);
            let evicted: Vec<(u32, u32)> =
                spans.map(|(span, range)| (span.end.saturating_sub(range.count), span.end)).collect();
            if evicted.is_empty() {
                continue;
            }
            match self.remove_entries(guard, replica, slab, &evicted) {
                0 => break,
                removed => evicted_count.push((replica, removed)),
            }
        }
        Some(evicted_count)
    }

    /// Sets how many entries of each range to evict, `limit` in total: those with more tokens first, then by their
    /// keys.
    fn choose_entries(&self, ranges: &mut [EntryRange], limit: u64) {
        let mut tokens: Vec<i32> = ranges.iter().flat_map(EntryRange::tokens).collect();
        let Some(last) = usize::try_from(limit).ok().and_then(|limit| limit.checked_sub(1)) else { return };
        if last >= tokens.len() {
            return;
        }
        let (_, &mut least, _) = tokens.select_nth_unstable_by(last, |a, b| b.cmp(a));
        let mut left = limit;
        // Entries with as many tokens as the last one to evict.
        let mut equal: Vec<(TieBreaker<'_>, usize)> = Vec::new();
        for (at, range) in ranges.iter_mut().enumerate() {
            let more = range.tokens().take_while(|&tokens| tokens > least).count();
            let ties = range.tokens().skip(more).take_while(|&tokens| tokens == least).count();
            range.count = more as u32;
            left = left.saturating_sub(more as u64);
            let end = range.span.end - range.count;
            let ties =
                (end.saturating_sub(ties as u32)..end).rev().filter_map(|position| self.tie_breaker(range, position));
            equal.extend(ties.map(|tie_breaker| (tie_breaker, at)));
        }
        let before = |(a, _): &(TieBreaker<'_>, usize), (b, _): &(TieBreaker<'_>, usize)| a.cmp(b);
        if let Some(last) = usize::try_from(left).ok().and_then(|left| left.checked_sub(1))
            && last < equal.len()
        {
            equal.select_nth_unstable_by(last, before);
        }
        // Within a range, equal token counts mean descending hashes, so the last entries go first.
        for (_, at) in equal.iter().take(usize::try_from(left).unwrap_or(usize::MAX)) {
            if let Some(range) = ranges.get_mut(*at) {
                range.count += 1;
            }
        }
    }

    fn tie_breaker(&self, range: &EntryRange, position: u32) -> Option<TieBreaker<'_>> {
        let partition = &self.partitions.get(self.store.partition_of(range.slab)?)?.shared;
        let replica = &self.replicas.get(range.replica)?.shared;
        Some(TieBreaker { partition, replica, hash: self.store.hash_of(range.slab, position)? })
    }
}

/// Key that decides between entries with equal age and token count.
struct TieBreaker<'i> {
    partition: &'i Arc<Partition>,
    replica: &'i Arc<Replica>,
    hash: crate::store::HashBytes,
}

impl TieBreaker<'_> {
    /// Same order as [`AgeKey`](crate::apply::order::eviction_order::AgeKey).
    fn cmp(&self, other: &Self) -> Ordering {
        let (own, others) = (&self.partition.domain, &other.partition.domain);
        let tenants = if Arc::ptr_eq(own, others) { Ordering::Equal } else { own.tenant.name.cmp(&others.tenant.name) };
        tenants
            .then_with(|| self.partition.key_order(other.partition))
            .then_with(|| (*self.hash).cmp(&*other.hash))
            .then_with(|| self.replica.name.cmp(&other.replica.name))
            .then_with(|| self.replica.number.cmp(&other.replica.number))
    }
}
