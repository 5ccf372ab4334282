//! Ranks the entries within one slab for eviction. The *first* entry is the next to be evicted. `apply::order` combines
//! the first entries of all slabs into one order.

use crate::block_hash::BlockHash;
use crate::store::Store;
use crate::store::span::Span;

/// First entry of a replica in a slab, in eviction order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FirstEntry {
    pub(crate) accesses: u32,
    pub(crate) seen_us: u64,
    pub(crate) tokens: i32,
    pub(crate) hash: BlockHash,
    pub(crate) position: u32,
    /// First position of its span.
    pub(crate) start: u32,
}

/// Eviction rank of an entry, compared before its key: access count (0 unless LFU), last-seen time, and larger token
/// counts first.
pub(crate) type EvictionRank = (u32, u64, std::cmp::Reverse<i32>);

/// Rank of the entry at a position of a span. Access counts matter only with `by_use`.
fn rank(span: &Span, position: u32, by_use: bool) -> EvictionRank {
    (if by_use { span.accesses } else { 0 }, span.seen_us, std::cmp::Reverse(span.tokens(position)))
}

impl Store {
    /// First entry of a replica in a slab, in eviction order: fewest accesses (if `by_use`), oldest, most tokens,
    /// smallest hash.
    ///
    /// Within a span that is the last position, because [`Store::insert`] only joins entries whose token counts rise,
    /// or are equal while their hashes fall.
    pub(crate) fn first_of(&self, slab_number: u32, (domain, slot): (u64, u32), by_use: bool) -> Option<FirstEntry> {
        self.is_in_domain(slab_number, domain).then_some(())?;
        let slab = self.slab(slab_number)?;
        let first = self.spans_of(slab_number, slot).min_by(|a, b| {
            let by_rank = rank(a, a.end - 1, by_use).cmp(&rank(b, b.end - 1, by_use));
            by_rank.then_with(|| slab.cmp_hashes(a.end - 1, b.end - 1))
        })?;
        let (position, accesses) = (first.end - 1, if by_use { first.accesses } else { 0 });
        let (seen_us, tokens, start) = (first.seen_us, first.tokens(position), first.start);
        Some(FirstEntry { accesses, seen_us, tokens, hash: BlockHash::new(&slab.hash(position)), position, start })
    }

    /// Entries of a replica in a slab that go first in eviction order, as ascending ranges: `first`, and those that
    /// rank before `bound`. At most `limit` entries.
    pub(crate) fn first_entries(
        &self,
        slab_number: u32,
        (slot, by_use): (u32, bool),
        first: &FirstEntry,
        bound: Option<EvictionRank>,
        limit: u64,
    ) -> Vec<(u32, u32)> {
        let Some(slab) = self.slab(slab_number) else { return Vec::new() };
        let limit = usize::try_from(limit).unwrap_or(usize::MAX).max(1);
        let mut entries: Vec<(EvictionRank, u32)> = Vec::new();
        for span in self.spans_of(slab_number, slot) {
            let ranked = (span.start..span.end).rev().map(|at| (rank(&span, at, by_use), at));
            let is_before =
                |(rank, at): &(EvictionRank, u32)| *at == first.position || bound.is_none_or(|bound| *rank < bound);
            entries.extend(ranked.take_while(is_before).take(limit));
        }
        if entries.len() > limit {
            entries.select_nth_unstable_by(limit - 1, |(a, a_at), (b, b_at)| {
                a.cmp(b).then_with(|| slab.cmp_hashes(*a_at, *b_at))
            });
            entries.truncate(limit);
        }
        let mut positions: Vec<u32> = entries.into_iter().map(|(_, at)| at).collect();
        positions.sort_unstable();
        let ranges = positions.chunk_by(|a, b| a + 1 == *b);
        ranges.filter_map(|range| Some((*range.first()?, range.last()? + 1))).collect()
    }

    /// Spans of a replica in a slab that were last seen exactly at `seen_us`, ascending by position.
    pub(crate) fn spans_at(
        &self,
        slab_number: u32,
        (domain, slot): (u64, u32),
        seen_us: u64,
    ) -> impl Iterator<Item = Span> + '_ {
        let is_own = self.is_in_domain(slab_number, domain);
        self.spans_of(slab_number, slot).filter(move |span| is_own && span.seen_us == seen_us)
    }

    /// Prefixes of a slab in the order in which quotas evict, the last one first. A prefix ranks by its most recently
    /// seen entry.
    pub(crate) fn prefixes_from_last(&self, slab_number: u32) -> Vec<FirstEntry> {
        let Some(slab) = self.slab(slab_number) else { return Vec::new() };
        let mut leads: Vec<Option<(u64, i32)>> = vec![None; slab.shape().used as usize];
        for span in self.spans(slab_number) {
            for (position, lead) in (0u32..).zip(&mut leads).take(span.end as usize).skip(span.start as usize) {
                *lead = (*lead).max(Some((span.seen_us, span.tokens(position))));
            }
        }
        let entry = |(position, lead): (u32, &Option<(u64, i32)>)| {
            let (seen_us, tokens) = (*lead)?;
            let hash = BlockHash::new(&slab.hash(position));
            Some(FirstEntry { accesses: 0, seen_us, tokens, hash, position, start: position })
        };
        let mut prefixes: Vec<FirstEntry> = (0u32..).zip(&leads).filter_map(entry).collect();
        prefixes.sort_unstable_by(|a, b| {
            let by_rank = b.seen_us.cmp(&a.seen_us).then(a.tokens.cmp(&b.tokens));
            by_rank.then_with(|| b.hash.as_bytes().cmp(a.hash.as_bytes()))
        });
        prefixes
    }

    /// First prefix of a slab in the order in which quotas evict, if only one replica has entries there, in one span.
    pub(crate) fn first_of_only_span(&self, slab_number: u32) -> Option<FirstEntry> {
        let mut spans = self.spans(slab_number);
        let (Some(only), None) = (spans.next(), spans.next()) else { return None };
        let domain = self.slabs.domain(self.record(slab_number)?);
        self.first_of(slab_number, (domain, only.slot), false)
    }

    /// Oldest last-seen time in a slab.
    pub(crate) fn oldest_us(&self, slab_number: u32) -> Option<u64> {
        self.spans(slab_number).map(|span| span.seen_us).min()
    }

    /// Replica slots that have entries in a slab, each with its oldest last-seen time there.
    pub(crate) fn oldest_by_slot(&self, slab_number: u32) -> Vec<(u32, u64)> {
        let mut oldest: Vec<(u32, u64)> = Vec::new();
        for span in self.spans(slab_number) {
            match oldest.last_mut().filter(|(slot, _)| *slot == span.slot) {
                Some((_, seen_us)) => *seen_us = span.seen_us.min(*seen_us),
                None => oldest.push((span.slot, span.seen_us)),
            }
        }
        oldest
    }
}
