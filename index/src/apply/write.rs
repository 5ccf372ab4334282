//! Writes and removes entries, and updates counts, eviction orders and names accordingly. The `evict` module
//! decides which entries to remove.
//!
//! In a full index, evictions are *deferred* to the end of the log entry.
//!
//! See also [slabs](crate::store::slab).

use crate::applied::Applied;
use crate::apply::Index;
use crate::apply::open_chains::MAX_BLOCK_TOKENS;
use crate::apply::order::replica::EvictionCandidate;
use crate::apply::registry::CatalogGuard;
use crate::catalog::names::{Partition, Replica};
use crate::digest::EntryDigester;
use crate::store::{
    Block, ChainTail, EntryAttributes, EvictionRank, Insertion, MergedSlab, OnOlderEntry, OwnerIds, PositionRange,
    RankBy, SlabPosition,
};
use std::num::NonZeroI32;
use std::sync::Arc;

/// Replica and partition of an entry.
#[derive(Clone)]
pub(crate) struct EntryOwner {
    pub(crate) replica: Arc<Replica>,
    pub(crate) partition: Arc<Partition>,
}

impl EntryOwner {
    fn ids(&self) -> OwnerIds {
        let Self { replica, partition } = self;
        let domain = replica.domain.id;
        OwnerIds { domain, partition: partition.id, partition_number: partition.number, slot: replica.slot }
    }
}

/// True if an entry with `tokens` tokens looks like the next block of the chain that ends with `tail`.
pub(crate) fn continues_chain(tail: &ChainTail, partition_number: u32, tokens: i32) -> bool {
    tail.partition_number == partition_number && is_next_block(tail.tokens, tail.step, tokens)
}

/// True if `tokens` is one block more than `last_tokens`. `last_step` is the size of the last block, if known.
pub(crate) fn is_next_block(last_tokens: i32, last_step: Option<NonZeroI32>, tokens: i32) -> bool {
    let step = i64::from(tokens) - i64::from(last_tokens);
    let is_block_size = match last_step {
        None => step <= i64::from(MAX_BLOCK_TOKENS),
        Some(known) => step == i64::from(known.get()),
    };
    step > 0 && is_block_size
}

/// The result of a write that may have stopped early.
struct Written {
    block_count: usize,
    new_entries: u64,
}

impl Index {
    /// Finds a hash in the owner's partition, whichever replicas hold it.
    pub(super) fn find_hash(&self, owner: &EntryOwner, hash: &[u8]) -> Option<SlabPosition> {
        self.store.find(owner.replica.domain.id, owner.partition.id, hash)
    }

    /// Adds or refreshes entries. A refresh keeps the access count. `tail` is the end of the chain that the blocks
    /// continue, if any. Returns the number of new entries.
    pub(crate) fn write(
        &mut self,
        owner: &EntryOwner,
        blocks: &[Block<'_>],
        attributes: EntryAttributes,
        tail: Option<ChainTail>,
    ) -> u64 {
        self.write_until_stopped(owner, blocks, attributes, tail, OnOlderEntry::Refresh).new_entries
    }

    /// Like [`Index::write`], but records the changes for watchers. Deferred evictions run before an entry is
    /// refreshed, because they might remove that entry.
    pub(crate) fn write_and_record(
        &mut self,
        guard: &CatalogGuard<'_>,
        owner: &EntryOwner,
        blocks: &[Block<'_>],
        attributes: EntryAttributes,
        tail: Option<ChainTail>,
        applied: &mut Applied,
    ) -> u64 {
        let on_older = if self.has_deferred_evictions() { OnOlderEntry::Stop } else { OnOlderEntry::Refresh };
        let written = self.write_until_stopped(owner, blocks, attributes, tail, on_older);
        let (done, rest) = blocks.split_at(written.block_count);
        self.changes.record_added(owner, done);
        if rest.is_empty() {
            return written.new_entries;
        }
        // The replica has at least the entries just written, so it isn't removed.
        self.evict_deferred(guard, applied);
        self.changes.record_added(owner, rest);
        let tail = self.replicas[owner.replica.number].tail;
        written.new_entries + self.write(owner, rest, attributes, tail)
    }

    /// Adds or refreshes entries, until `on_older` or a lack of memory stops the write.
    fn write_until_stopped(
        &mut self,
        owner: &EntryOwner,
        blocks: &[Block<'_>],
        attributes: EntryAttributes,
        tail: Option<ChainTail>,
        on_older: OnOlderEntry,
    ) -> Written {
        let replica_number = owner.replica.number;
        let partition_number = owner.partition.number;
        let mut digester =
            EntryDigester::new(&self.replicas[replica_number].name_hash, &self.partitions[partition_number].name_hash);
        // Reuse the buffer. It is moved out, because the loop below borrows `self` mutably.
        let mut edits = std::mem::take(&mut self.edits);
        edits.clear();
        let mut insertion =
            Insertion { owner: owner.ids(), attributes, on_older, tail, digester: &mut digester, edits: &mut edits };
        let written_blocks = self.store.insert(&mut insertion, blocks);
        self.count_fresh_entries(written_blocks as u64, attributes.seen_us);
        self.replicas[replica_number].tail = insertion.tail;
        let mut new_entries = 0;
        for edit in edits.iter().filter(|edit| edit.changed) {
            self.count_edit(replica_number, partition_number, edit);
            self.update_orders(replica_number, edit, attributes.seen_us);
            self.update_prefix_order(&owner.replica, edit, attributes.seen_us);
            new_entries += u64::from(edit.added);
        }
        self.edits = edits;
        // A merge can give a slab an earlier first entry, even if the write has changed no entry.
        while let Some(MergedSlab { slab, removed_slabs }) = self.store.merged_slabs.pop() {
            self.add_to_orders(slab);
            self.compact_after_merge(replica_number, removed_slabs);
        }
        self.split_crowded_slabs();
        Written { block_count: written_blocks, new_entries }
    }

    /// Removes a replica's entries in the sorted `ranges` of a slab. Returns how many were removed.
    pub(crate) fn remove_entries(
        &mut self,
        guard: &CatalogGuard<'_>,
        replica_number: u32,
        slab: u32,
        ranges: &[PositionRange],
    ) -> u64 {
        let Some(partition_number) = self.store.partition_number(slab) else { return 0 };
        let replica = &self.replicas[replica_number];
        let shared = Arc::clone(&replica.shared);
        let mut digester = EntryDigester::new(&replica.name_hash, &self.partitions[partition_number].name_hash);
        // The entries of a cleared replica have already left the digest and the streams of changes.
        let is_visible = !replica.is_cleared();
        if is_visible && let Some(hashes) = self.store.hashes_in(slab, ranges) {
            self.changes.record_removed(&shared, &self.partitions[partition_number].shared, hashes);
        }
        let Some(edit) = self.store.remove(slab, shared.slot, ranges, is_visible.then_some(&mut digester)) else {
            return 0;
        };
        self.count_edit(replica_number, partition_number, &edit);
        let others_still_hold_some = edit.removed > edit.prefixes_removed;
        if others_still_hold_some {
            // A prefix is as old as its newest entry, so these prefixes may have become older.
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
        rank_by: RankBy,
        limit: u64,
        bound: Option<EvictionRank>,
    ) -> u64 {
        let EvictionCandidate { replica: replica_number, mut top } = candidate;
        let mut evicted_count = 0;
        // Each round evicts from one slab. The replica may be removed with its last entry.
        while let Some(state) = self.replicas.get(replica_number) {
            let slot = state.shared.slot;
            // Stop at `bound`, or where the replica's next slab is due, whichever comes first.
            let slab_bound = bound.into_iter().chain(top.others_bound).min();
            let ranges = self.store.ranges_to_evict(top.position(), slot, rank_by, slab_bound, limit - evicted_count);
            let removed = self.remove_entries(guard, replica_number, top.slab, &ranges);
            evicted_count += removed;
            if removed == 0 || evicted_count >= limit {
                break;
            }
            match self.first_of_replica(replica_number, rank_by) {
                Some(next) if bound.is_none_or(|bound| next.first.rank < bound) => top = next,
                _ => break,
            }
        }
        evicted_count
    }

    /// Removes a replica that has neither entries nor stats.
    pub(crate) fn remove_replica_if_empty(&mut self, guard: &CatalogGuard<'_>, replica_number: u32) {
        let replica = &self.replicas[replica_number];
        if replica.entries > 0 || replica.shared.logged_stats.load().is_some() {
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
                self.remove_replica_name(guard, &shared);
            }
        }
        self.remove_replica(guard, replica_number);
    }
}
