//! Writes and removes entries, and updates counts, orders and names accordingly. Which entries are removed is decided
//! in `evict`.

use crate::applied::Applied;
use crate::apply::Index;
use crate::apply::open_chains::MAX_BLOCK_TOKENS;
use crate::apply::order::replica::EvictionCandidate;
use crate::apply::registry::CatalogGuard;
use crate::catalog::names::{Partition, Replica};
use crate::digest::EntryDigester;
use crate::store::{Block, ChainTail, EntryAttributes, EvictionRank, FirstEntry, OwnerIds};
use std::cmp::Reverse;
use std::sync::Arc;

/// Replica and partition of an entry.
#[derive(Clone)]
pub(crate) struct EntryOwner {
    pub(crate) replica: Arc<Replica>,
    pub(crate) partition: Arc<Partition>,
}

/// True if an entry with `tokens` tokens looks like the next block of the chain that ends with `tail`.
pub(crate) fn continues_chain(tail: &ChainTail, partition_number: u32, tokens: i32) -> bool {
    let step = i64::from(tokens) - i64::from(tail.tokens);
    let is_likely = if tail.step == 0 { step <= i64::from(MAX_BLOCK_TOKENS) } else { step == i64::from(tail.step) };
    tail.partition_number == partition_number && step > 0 && is_likely
}

impl Index {
    /// Adds or refreshes entries. A refresh keeps the access count. `tail` is the end of the chain that the blocks
    /// continue, if any. Returns the number of new entries.
    pub(crate) fn write(
        &mut self,
        owner: &EntryOwner,
        blocks: &[Block<'_>],
        attributes: EntryAttributes,
        tail: Option<ChainTail>,
    ) -> u64 {
        self.write_until(owner, blocks, attributes, tail, false).0
    }

    /// Same as [`Index::write`] while evictions may be deferred: before it refreshes an entry that might be due for
    /// eviction, the deferred evictions are made.
    pub(crate) fn write_at_cap(
        &mut self,
        guard: &CatalogGuard<'_>,
        owner: &EntryOwner,
        blocks: &[Block<'_>],
        attributes: EntryAttributes,
        tail: Option<ChainTail>,
        applied: &mut Applied,
    ) -> u64 {
        let (added, done) = self.write_until(owner, blocks, attributes, tail, self.has_deferred());
        let (written, rest) = blocks.split_at(done);
        self.changes.record_added(owner, written);
        match rest {
            [] => added,
            rest => {
                // The replica has at least the entries just written, so it isn't removed.
                self.evict_deferred(guard, applied);
                self.changes.record_added(owner, rest);
                added + self.write(owner, rest, attributes, self.replicas[owner.replica.number].tail)
            }
        }
    }

    /// Adds or refreshes entries. With `stop_at_older` it stops before the first block that the replica already has
    /// with an older last-seen time. Returns the number of new entries and of blocks written.
    fn write_until(
        &mut self,
        owner: &EntryOwner,
        blocks: &[Block<'_>],
        attributes: EntryAttributes,
        tail: Option<ChainTail>,
        stop_at_older: bool,
    ) -> (u64, usize) {
        let (replica_number, partition_number) = (owner.replica.number, owner.partition.number);
        let owner_slots = OwnerIds {
            domain: owner.replica.domain.id,
            partition: owner.partition.id,
            partition_number,
            slot: owner.replica.slot,
        };
        let mut digest =
            EntryDigester::new(&self.replicas[replica_number].name_hash, &self.partitions[partition_number].name_hash);
        let (mut tail, mut edits) = (tail, std::mem::take(&mut self.edits));
        edits.clear();
        let done =
            self.store.insert(&owner_slots, blocks, attributes, &mut tail, &mut digest, &mut edits, stop_at_older);
        self.count_fresh_entries(done as u64, attributes.seen_us);
        self.replicas[replica_number].tail = tail;
        let mut added = 0;
        for edit in edits.iter().filter(|edit| edit.changed) {
            self.count_edit(replica_number, partition_number, edit);
            self.update_orders(replica_number, edit, attributes.seen_us);
            self.update_prefix_order(&owner.replica, edit, attributes.seen_us);
            added += u64::from(edit.added);
        }
        self.edits = edits;
        self.split_crowded_slabs();
        (added, done)
    }

    /// Removes ranges of a slab, which ascend, from a replica. Returns the number of entries removed.
    pub(crate) fn remove_entries(
        &mut self,
        guard: &CatalogGuard<'_>,
        replica_number: u32,
        slab: u32,
        ranges: &[(u32, u32)],
    ) -> u64 {
        let Some(partition_number) = self.store.partition_of(slab) else { return 0 };
        let replica = &self.replicas[replica_number];
        let shared = Arc::clone(&replica.shared);
        let mut digest = EntryDigester::new(&replica.name_hash, &self.partitions[partition_number].name_hash);
        let wanted = replica.clear_number.is_none().then_some(&mut digest);
        if wanted.is_some()
            && let Some(hashes) = self.store.hashes_in(slab, ranges)
        {
            self.changes.record_removed(&shared, &self.partitions[partition_number].shared, hashes);
        }
        let Some(edit) = self.store.remove(slab, shared.slot, ranges, wanted) else { return 0 };
        self.count_edit(replica_number, partition_number, &edit);
        if edit.removed > edit.prefixes_removed {
            self.reset_prefix_bound(&shared, slab);
        }
        self.remove_if_unused(guard, replica_number, partition_number);
        u64::from(edit.removed)
    }

    /// Evicts entries of one replica, `candidate` first. Stops after `limit` entries, or when the next one may rank
    /// after `bound`. Returns the number of entries removed.
    pub(crate) fn evict_from(
        &mut self,
        guard: &CatalogGuard<'_>,
        candidate: EvictionCandidate,
        by_use: bool,
        limit: u64,
        bound: Option<EvictionRank>,
    ) -> u64 {
        let EvictionCandidate { replica, mut top } = candidate;
        let mut evicted_count = 0;
        loop {
            let Some(slot) = self.replicas.get(replica).map(|replica| replica.shared.slot) else {
                return evicted_count;
            };
            let first_bound = bound.into_iter().chain(top.next).min();
            let first =
                self.store.first_entries(top.slab, (slot, by_use), &top.first, first_bound, limit - evicted_count);
            let removed = self.remove_entries(guard, replica, top.slab, &first);
            evicted_count += removed;
            if removed == 0 || evicted_count >= limit {
                return evicted_count;
            }
            match self.first_of_replica(replica, by_use) {
                Some(next) if bound.is_none_or(|bound| eviction_rank(&next.first) < bound) => top = next,
                _ => return evicted_count,
            }
        }
    }

    /// Removes a replica that has neither entries nor stats.
    pub(crate) fn remove_if_empty(&mut self, guard: &CatalogGuard<'_>, replica_number: u32) {
        let replica = &self.replicas[replica_number];
        if replica.entries > 0 || replica.shared.stats.load().is_some() {
            return;
        }
        let shared = Arc::clone(&replica.shared);
        match replica.clear_number {
            Some(clear_number) => {
                self.cleared.remove(&clear_number);
                self.tenants[shared.domain.tenant.number].cleared.remove(&clear_number);
            }
            None => {
                self.remove_from_orders(replica_number);
                self.unregister_replica(guard, &shared);
            }
        }
        self.remove_replica(guard, replica_number);
    }
}

/// Rank of an entry in the eviction order, without the tie-breakers.
pub(crate) fn eviction_rank(first: &FirstEntry) -> EvictionRank {
    (first.accesses, first.seen_us, Reverse(first.tokens))
}
