//! Removes and writes the blocks in a report of a registered engine. The result is that of one block after the other,
//! but blocks are grouped so that they take few slabs and few changes of each.

use crate::applied::Applied;
use crate::apply::Index;
use crate::apply::ingest::{effective_time_us, is_valid_hash, is_valid_name, valid_tier};
use crate::apply::registry::CatalogGuard;
use crate::apply::write::EntryOwner;
use crate::delta::{EngineDelta, EntryGroup, RemovedHashes, Update};
use crate::period;
use crate::store::{Block, ChainTail, EntryAttributes};
use std::cmp::Reverse;

/// Least number of unrelated blocks that share a slab. Fewer get one each, in which their chains can go on.
const MIN_PACKED_BLOCKS: usize = 4;

/// What all blocks of a group are written with.
struct GroupWrite {
    owner: EntryOwner,
    attributes: EntryAttributes,
    /// Low bits of the report's number.
    report: u32,
    /// Tokens of a block of the engine.
    block_tokens: i32,
}

impl Index {
    /// Removes hashes from a replica, in all hash schemes.
    pub(super) fn remove_blocks(&mut self, guard: &CatalogGuard<'_>, names: &Update, removed: &RemovedHashes) {
        let Some(replica) = self.find_replica(guard, &names.tenant, &names.model, &names.replica) else { return };
        let hashes: Vec<&[u8]> = removed.hashes.iter().collect();
        let scopes = self.replicas[replica.number].scopes.keys().map(|scope| self.scopes[*scope].shared.id);
        let partitions = scopes.filter_map(|scope| guard.tables.partition(scope, &removed.adapter, &guard.names));
        let held = |partition: u64| self.store.held_ranges((replica.domain.id, partition), replica.slot, &hashes);
        let slabs: Vec<_> = partitions.flat_map(|partition| held(partition.id)).collect();
        for (slab, ranges) in slabs {
            self.remove_entries(guard, replica.number, slab, &ranges);
        }
        self.split_crowded_slabs();
    }

    /// Applies the update of a report. `block_tokens` is the engine's block size.
    pub(super) fn store_blocks(
        &mut self,
        guard: &CatalogGuard<'_>,
        report: &EngineDelta,
        block_tokens: u32,
        applied: &mut Applied,
    ) {
        let update = &report.update;
        if !self.admits_replica(guard, update, applied) || !self.admits_names(guard, update, applied) {
            applied.refuse_replica(update.replica_id());
            return;
        }
        let block_tokens = i32::try_from(block_tokens).unwrap_or(0);
        let store = |group| self.store_group(guard, report, group, block_tokens, applied);
        let added = update.entries.iter().map(store).sum();
        self.period.added = self.period.added.saturating_add(added);
        self.apply_stats(guard, update, effective_time_us(update.timestamp_us, self.time_us));
        self.enforce_limits(guard, &update.tenant, added, applied);
    }

    /// Writes a group of entries. Returns the number of new ones.
    fn store_group(
        &mut self,
        guard: &CatalogGuard<'_>,
        report: &EngineDelta,
        group: &EntryGroup,
        block_tokens: i32,
        applied: &mut Applied,
    ) -> u64 {
        let Some(tier) = valid_tier(group).filter(|_| is_valid_name(&report.update.scheme)) else {
            applied.refused += 1;
            return 0;
        };
        let chain: Vec<Block<'_>> = group.chain.iter().flat_map(|chain| chain.blocks()).collect();
        let mut later: Vec<Block<'_>> = Vec::with_capacity(group.singles.len());
        for (hash, tokens) in group.singles.iter() {
            match is_valid_hash(hash) && tokens >= 0 {
                true => later.push((hash, tokens)),
                false => applied.refused += 1,
            }
        }
        if chain.is_empty() && later.is_empty() {
            return 0;
        }
        let Some(owner) = self.ensure_owner(guard, &report.update, &group.adapter, None) else { return 0 };
        let (chain_us, later_us) = period::last_seen_us(report.period_us, self.time_us);
        let attributes = EntryAttributes { seen_us: chain_us, tier, accesses: 0 };
        let mut write = GroupWrite { owner, attributes, report: report.sequence as u32, block_tokens };
        let mut added = self.write_chain(&write, &chain, None);
        write.attributes.seen_us = later_us;
        added += self.write_later_blocks(&write, &later);
        self.remove_owner_if_empty(guard, write.owner, &later, applied);
        added
    }

    /// Writes blocks that don't begin a prompt, behind their parents as far as these can be guessed.
    fn write_later_blocks(&mut self, write: &GroupWrite, blocks: &[Block<'_>]) -> u64 {
        let EntryOwner { replica, partition } = &write.owner;
        let is_new = |index: &Self, hash| index.store.find(replica.domain.id, partition.id, hash).is_none();
        let runs = || blocks.chunk_by(|(_, before), (_, tokens)| tokens - before == write.block_tokens);
        runs().filter_map(<[_]>::first).for_each(|(hash, _)| self.store.prefetch(replica.domain.id, hash));
        let (mut added, mut unrelated) = (0, Vec::new());
        for run in runs() {
            let Some(&(hash, tokens)) = run.first() else { continue };
            let tail = self.replicas[replica.number].open_chains.take(partition.number, tokens - write.block_tokens);
            match run.len() == 1 && tail.is_none() && is_new(self, hash) {
                true => unrelated.push((hash, tokens)),
                false => added += self.write_chain(write, run, tail),
            }
        }
        // Of equal hashes the last one counts. That is the one that has been written, if any has.
        unrelated.reverse();
        unrelated.sort_by_key(|(hash, _)| *hash);
        unrelated.dedup_by_key(|(hash, _)| *hash);
        unrelated.retain(|(hash, _)| is_new(self, hash));
        if unrelated.len() < MIN_PACKED_BLOCKS {
            return added + unrelated.chunks(1).map(|block| self.write_chain(write, block, None)).sum::<u64>();
        }
        // In this order any two neighbours fit into one span.
        unrelated.sort_unstable_by_key(|(hash, tokens)| (*tokens, Reverse(*hash)));
        self.changes.record_added(&write.owner, &unrelated);
        added + self.write(&write.owner, &unrelated, write.attributes, None)
    }

    /// Writes consecutive blocks, and remembers where they end.
    fn write_chain(&mut self, write: &GroupWrite, blocks: &[Block<'_>], tail: Option<ChainTail>) -> u64 {
        if blocks.is_empty() {
            return 0;
        }
        self.changes.record_added(&write.owner, blocks);
        let added = self.write(&write.owner, blocks, write.attributes, tail);
        self.replicas[write.owner.replica.number].keep_chain_open(write.report);
        added
    }
}
