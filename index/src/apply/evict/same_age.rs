//! Evicts a *group*: the entries of several replicas that have the same last-seen time. If the whole group is evicted,
//! the order doesn't matter, and whole [spans](crate::store::span) are removed. Otherwise the entries with the most
//! tokens are evicted, and names and hashes break ties.
//!
//! See also [slabs](crate::store::slab).

use crate::apply::Index;
use crate::apply::registry::CatalogGuard;
use crate::catalog::names::{Partition, Replica};
use crate::store::{DomainSlot, HashBytes, PositionRange, Span};
use std::cmp::Ordering;
use std::sync::Arc;

/// A group isn't searched if it exceeds the number of entries to evict by more than this factor.
const MAX_GROUP_FACTOR: u64 = 16;
/// Groups of up to this many entries or spans are always searched.
const SMALL_GROUP_LEN: u64 = 64;

/// Returns the number of spans above which a group isn't searched for `limit` entries.
pub(super) fn max_group_spans(limit: u64) -> u64 {
    limit.max(SMALL_GROUP_LEN)
}

/// A *member* of a group: one span, with its replica and slab.
struct GroupMember {
    replica: u32,
    slab: u32,
    slot: DomainSlot,
    span: Span,
    /// Number of entries to evict, from the end of the span.
    chosen: u32,
}

impl GroupMember {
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
        let mut members = self.find_group(replicas, seen_us, limit)?;
        let entries: u64 = members.iter().map(|member| u64::from(member.span.len())).sum();
        if entries > limit {
            self.choose_entries(&mut members, limit);
        }
        Some(self.remove_chosen(guard, &members, seen_us))
    }

    /// Returns the members of a group by replica, slab and position, with all entries chosen. Returns `None` if the
    /// group is too large to search for `limit` entries.
    fn find_group(&mut self, replicas: &[u32], seen_us: u64, limit: u64) -> Option<Vec<GroupMember>> {
        let mut members = Vec::new();
        let max_entries = limit.saturating_mul(MAX_GROUP_FACTOR).max(SMALL_GROUP_LEN);
        let max_members = max_group_spans(limit);
        let mut entries = 0;
        for &replica in replicas {
            let state = self.replicas.get_mut(replica)?;
            let slot = state.shared.domain_slot();
            let slabs = state.by_age.pop_until(seen_us, max_members);
            let has_too_many_slabs = slabs.len() as u64 > max_members;
            for slab in slabs {
                for span in self.store.spans_seen_at(slab, slot, seen_us) {
                    entries += u64::from(span.len());
                    members.push(GroupMember { replica, slab, slot, span, chosen: span.len() });
                }
                // Put the slab back into the heap: it may have other entries, and nothing may be evicted after all.
                self.replicas[replica].by_age.push_by_age(slab, seen_us);
            }
            if has_too_many_slabs || entries > max_entries || members.len() as u64 > max_members {
                return None;
            }
        }
        Some(members)
    }

    /// Removes the chosen entries. Stops early if the store fails to remove any.
    fn remove_chosen(
        &mut self,
        guard: &CatalogGuard<'_>,
        members: &[GroupMember],
        seen_us: u64,
    ) -> Vec<ReplicaEviction> {
        let mut evictions = Vec::new();
        for of_slab in members.chunk_by(|a, b| (a.replica, a.slab) == (b.replica, b.slab)) {
            let GroupMember { replica, slab, slot, .. } = of_slab[0];
            // Read the spans again, since the removal from another replica may have compacted the slab.
            let mut evicted = Vec::new();
            for (span, member) in self.store.spans_seen_at(slab, slot, seen_us).zip(of_slab) {
                if member.chosen > 0 {
                    evicted.push(PositionRange::new(span.end.saturating_sub(member.chosen), span.end));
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

    /// Sets how many entries of each member to evict, `limit` in total: those with more tokens first, then by
    /// [`TieBreaker`].
    fn choose_entries(&self, members: &mut [GroupMember], limit: u64) {
        let mut tokens: Vec<i32> = members.iter().flat_map(GroupMember::tokens).collect();
        let mut remaining = usize::try_from(limit).unwrap_or(usize::MAX);
        if !(1..=tokens.len()).contains(&remaining) {
            return;
        }
        // All entries above the threshold are evicted, and as many entries at the threshold as the limit allows.
        let (_, &mut threshold, _) = tokens.select_nth_unstable_by(remaining - 1, |a, b| b.cmp(a));
        for member in members.iter_mut() {
            let above = member.tokens().take_while(|&tokens| tokens > threshold).count();
            member.chosen = above as u32;
            remaining = remaining.saturating_sub(above);
        }
        self.choose_ties(members, threshold, remaining);
    }

    /// Chooses `remaining` more entries among the entries with exactly `threshold` tokens, in [`TieBreaker`] order.
    fn choose_ties(&self, members: &mut [GroupMember], threshold: i32, remaining: usize) {
        let mut ties = Vec::new();
        for (member_index, member) in members.iter().enumerate() {
            for position in (member.span.start..member.span.end - member.chosen).rev() {
                if member.span.tokens(position) != threshold {
                    break;
                }
                if let Some(tie_breaker) = self.tie_breaker(member, position) {
                    ties.push((tie_breaker, member_index));
                }
            }
        }
        if (1..=ties.len()).contains(&remaining) {
            ties.select_nth_unstable_by(remaining - 1, |(a, _), (b, _)| a.cmp_for_eviction(b));
        }
        // Within a span, equal token counts mean descending hashes, so the chosen entries are the last ones.
        for (_, member_index) in ties.iter().take(remaining) {
            members[*member_index].chosen += 1;
        }
    }

    fn tie_breaker(&self, member: &GroupMember, position: u32) -> Option<TieBreaker<'_>> {
        let partition = self.partition_of_slab(member.slab)?;
        let replica = &self.replicas.get(member.replica)?.shared;
        Some(TieBreaker { partition, replica, hash: self.store.hash_of(member.slab, position)? })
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
    fn cmp_for_eviction(&self, other: &Self) -> Ordering {
        self.partition
            .cmp_names(other.partition)
            .then_with(|| (*self.hash).cmp(&*other.hash))
            .then_with(|| self.replica.name.cmp(&other.replica.name))
            .then_with(|| self.replica.number.cmp(&other.replica.number))
    }
}
