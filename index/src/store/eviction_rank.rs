//! Ranks the entries within one [slab](crate::store::slab) for eviction. `apply::order` combines all slabs into one
//! order.
//!
//! A [span](crate::store::span) is evicted from its last position downwards. [`Store::insert`] ensures that each
//! position has more tokens than the one before, or as many and a smaller hash. For example, of 16, 32 and 48 tokens,
//! 48 is evicted next.

use crate::block_hash::BlockHash;
use crate::store::Store;
use crate::store::positions::{PositionRange, SlabPosition};
use crate::store::span::Span;
use std::cmp::{Ordering, Reverse};

/// An entry of a slab, with its [`EvictionRank`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RankedEntry {
    pub(crate) rank: EvictionRank,
    pub(crate) hash: BlockHash,
    pub(crate) position: u32,
    /// True if the entry was ranked as the end of a span that has further entries.
    pub(crate) span_has_more: bool,
}

/// A candidate for eviction whose hash hasn't been read.
struct RankedPosition {
    rank: EvictionRank,
    position: u32,
}

/// A replica, identified by the id of its domain (tenant and model) and its slot in that domain.
#[derive(Copy, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct DomainSlot {
    pub(crate) domain: u64,
    pub(crate) slot: u32,
}

/// The primary criterion of an eviction order.
#[derive(Copy, Clone, PartialEq, Eq)]
pub(crate) enum RankBy {
    /// Oldest first. All access counts are treated as 0.
    Age,
    /// Fewest accesses first, and then oldest first.
    Accesses,
}

/// Rank of an entry. The fields are compared in order, and the lowest rank is evicted first. Hashes break ties.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EvictionRank {
    pub(crate) accesses: u32,
    pub(crate) seen_us: u64,
    /// Reversed, so that a chain of blocks is evicted from its end.
    pub(crate) tokens: Reverse<i32>,
}

impl EvictionRank {
    /// Returns the lowest rank with this access count and last-seen time.
    pub(crate) fn lowest(accesses: u32, seen_us: u64) -> Self {
        Self { accesses, seen_us, tokens: Reverse(i32::MAX) }
    }

    fn of_entry(span: &Span, position: u32, rank_by: RankBy) -> Self {
        let accesses = match rank_by {
            RankBy::Age => 0,
            RankBy::Accesses => span.accesses,
        };
        Self { accesses, seen_us: span.seen_us, tokens: Reverse(span.tokens(position)) }
    }
}

/// Compares two entries in eviction order. Their hashes are read only if the ranks are equal.
fn by_rank_then_hash(a: EvictionRank, b: EvictionRank, cmp_hashes: impl FnOnce() -> Ordering) -> Ordering {
    a.cmp(&b).then_with(cmp_hashes)
}

/// The fields by which a prefix is ranked. They are compared in order to find its newest entry.
#[derive(Copy, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct NewestEntry {
    seen_us: u64,
    tokens: i32,
}

/// The oldest last-seen time of a replica's entries in a slab.
pub(crate) struct OldestOfSlot {
    pub(crate) slot: u32,
    pub(crate) seen_us: u64,
}

impl Store {
    /// Returns the next entry to evict from a replica in a slab.
    pub(crate) fn next_to_evict(&self, slab_number: u32, replica: DomainSlot, rank_by: RankBy) -> Option<RankedEntry> {
        if !self.is_in_domain(slab_number, replica.domain) {
            return None;
        }
        let slab = self.slab(slab_number)?;
        let rank = |span: &Span| EvictionRank::of_entry(span, span.last_position(), rank_by);
        let span = self.spans_of(slab_number, replica.slot).min_by(|a, b| {
            by_rank_then_hash(rank(a), rank(b), || slab.cmp_hashes(a.last_position(), b.last_position()))
        })?;
        let position = span.last_position();
        let hash = BlockHash::new(&slab.hash(position));
        Some(RankedEntry { rank: rank(&span), hash, position, span_has_more: span.start < position })
    }

    /// Returns the next entries to evict from a replica in one slab, as ascending ranges: the entry at `next`, and the
    /// entries that rank before `bound`. Returns at most `limit` entries; 0 counts as 1.
    ///
    /// `next` must be the position of [`Store::next_to_evict`], or the limit may exclude it.
    pub(crate) fn ranges_to_evict(
        &self,
        next: SlabPosition,
        slot: u32,
        rank_by: RankBy,
        bound: Option<EvictionRank>,
        limit: u64,
    ) -> Vec<PositionRange> {
        let Some(slab) = self.slab(next.slab) else { return Vec::new() };
        let limit = usize::try_from(limit).unwrap_or(usize::MAX).max(1);
        let mut entries = Vec::new();
        for span in self.spans_of(next.slab, slot) {
            for position in span.range().iter().rev().take(limit) {
                let rank = EvictionRank::of_entry(&span, position, rank_by);
                if position != next.position && bound.is_some_and(|bound| rank >= bound) {
                    break;
                }
                entries.push(RankedPosition { rank, position });
            }
        }
        if entries.len() > limit {
            entries.select_nth_unstable_by(limit - 1, |a, b| {
                by_rank_then_hash(a.rank, b.rank, || slab.cmp_hashes(a.position, b.position))
            });
            entries.truncate(limit);
        }
        into_ranges(entries.into_iter().map(|entry| entry.position).collect())
    }

    /// Spans of a replica in a slab that were last seen exactly at `seen_us`, ascending by position.
    pub(crate) fn spans_seen_at(
        &self,
        slab_number: u32,
        replica: DomainSlot,
        seen_us: u64,
    ) -> impl Iterator<Item = Span> + '_ {
        let spans = self.is_in_domain(slab_number, replica.domain).then(|| self.spans_of(slab_number, replica.slot));
        spans.into_iter().flatten().filter(move |span| span.seen_us == seen_us)
    }

    /// Returns the prefixes of a slab in the reverse of their eviction order. A *prefix* is a hash that any
    /// replica holds. It has the rank of its newest entry, by [`RankBy::Age`].
    pub(crate) fn prefixes_by_falling_rank(&self, slab_number: u32) -> Vec<RankedEntry> {
        let Some(slab) = self.slab(slab_number) else { return Vec::new() };
        let mut newest_by_position = vec![None; slab.shape().used as usize];
        for span in self.spans(slab_number) {
            for position in span.range().iter() {
                let Some(newest) = newest_by_position.get_mut(position as usize) else { break };
                let entry = NewestEntry { seen_us: span.seen_us, tokens: span.tokens(position) };
                *newest = Some(entry).max(*newest);
            }
        }
        let mut prefixes = Vec::new();
        for (position, newest) in (0..).zip(newest_by_position) {
            let Some(NewestEntry { seen_us, tokens }) = newest else { continue };
            let hash = BlockHash::new(&slab.hash(position));
            let rank = EvictionRank { accesses: 0, seen_us, tokens: Reverse(tokens) };
            prefixes.push(RankedEntry { rank, hash, position, span_has_more: false });
        }
        prefixes.sort_unstable_by(|a, b| by_rank_then_hash(a.rank, b.rank, || a.hash.cmp(&b.hash)).reverse());
        prefixes
    }

    /// Returns the next entry to evict from a slab, or `None` unless the slab has exactly one span.
    pub(crate) fn next_to_evict_of_only_span(&self, slab_number: u32) -> Option<RankedEntry> {
        let mut spans = self.spans(slab_number);
        let (Some(only), None) = (spans.next(), spans.next()) else { return None };
        let domain = self.slabs.domain(self.record(slab_number)?);
        self.next_to_evict(slab_number, DomainSlot { domain, slot: only.slot }, RankBy::Age)
    }

    /// Oldest last-seen time in a slab.
    pub(crate) fn oldest_us(&self, slab_number: u32) -> Option<u64> {
        self.spans(slab_number).map(|span| span.seen_us).min()
    }

    /// Replica slots that have entries in a slab, each with its oldest last-seen time there.
    pub(crate) fn oldest_by_slot(&self, slab_number: u32) -> Vec<OldestOfSlot> {
        let mut oldest: Vec<OldestOfSlot> = Vec::new();
        // The spans are sorted by slot.
        for span in self.spans(slab_number) {
            match oldest.last_mut() {
                Some(last) if last.slot == span.slot => last.seen_us = last.seen_us.min(span.seen_us),
                _ => oldest.push(OldestOfSlot { slot: span.slot, seen_us: span.seen_us }),
            }
        }
        oldest
    }
}

/// Joins distinct positions into ascending ranges.
fn into_ranges(mut positions: Vec<u32>) -> Vec<PositionRange> {
    positions.sort_unstable();
    let runs = positions.chunk_by(|a, b| a + 1 == *b);
    runs.map(|run| PositionRange::new(run[0], run[0] + run.len() as u32)).collect()
}
