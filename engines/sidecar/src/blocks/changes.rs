//! Turns the queue of changed blocks into the net changes for the next report.
//!
//! The index evicts blocks by the [period](prefixd_index::period) of their last report. So a new block is reported
//! together with its ancestors from earlier periods, which would otherwise be evicted before it.

use super::block::{CHANGED, NO_TIER, REPEATED, Slot, Tier};
use super::{BlockMap, slot_of};

/// Number of the latest chains that are reported again after the index has dropped entries.
const RECENT_CHAINS: usize = 256;

/// Changes of an engine's cache. Each prefix has its latest state, and occurs once unless it has twins.
#[derive(Debug, Default, Eq, PartialEq)]
pub struct Changes {
    /// True if the cache was emptied before the other changes.
    pub cleared: bool,
    /// Adapter and hash of each prefix that no storage has any more.
    pub removed: Vec<(u16, u64)>,
    /// Blocks that are new or in another tier now, and the blocks before them that weren't reported in this period.
    pub stored: Vec<Chain>,
}

/// Consecutive blocks of a prompt that an engine holds.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Chain {
    /// Index of the adapter, see [`BlockMap::adapter_name`].
    pub adapter: u16,
    /// 1 for the GPU, 2 for the engine's machine, 3 for shared storage.
    pub tier: Tier,
    /// Prefix hash of each block.
    pub hashes: Vec<u64>,
    /// Number of tokens before the first block; 0 if the chain begins with the prompt.
    pub start_tokens: u32,
}

impl Changes {
    /// Number of prefixes.
    pub fn len(&self) -> usize {
        self.removed.len() + self.stored.iter().map(|chain| chain.hashes.len()).sum::<usize>()
    }

    /// Returns true if there is nothing to report.
    pub fn is_empty(&self) -> bool {
        !self.cleared && self.removed.is_empty() && self.stored.is_empty()
    }
}

impl BlockMap {
    /// Returns an upper limit of the number of prefixes in [`BlockMap::take_changes`].
    pub fn changed(&self) -> usize {
        self.changed.len() + usize::from(self.cleared)
    }

    /// Starts a new [period](prefixd_index::period).
    pub fn start_period(&mut self) {
        self.period = self.period.wrapping_add(1);
    }

    /// Returns the changes since the last call, the earliest first, until they take about `max_bytes` in a report.
    pub fn take_changes(&mut self, max_bytes: usize) -> Changes {
        let mut changes = Changes { cleared: std::mem::take(&mut self.cleared), ..Changes::default() };
        let mut bytes = 0;
        let mut last_stored = None;
        while bytes < max_bytes
            && let Some(slot) = self.changed.pop_front()
        {
            if self.queue_ancestors(slot) {
                continue;
            }
            let needs_report = self.needs_report(slot);
            let block = &mut self.blocks[slot as usize];
            block.unset(CHANGED | REPEATED);
            let tier = self.twins.residency(block).tier;
            let adapter = block.adapter;
            if needs_report {
                block.reported = tier;
                block.period = self.period;
                if tier == NO_TIER {
                    changes.removed.push((adapter, block.fingerprint));
                } else {
                    self.add_to_chains(&mut changes.stored, slot, tier, last_stored);
                    last_stored = Some(slot);
                    self.remember_end(slot);
                }
                bytes += self.entry_bytes(adapter);
            }
            self.forget(slot);
        }
        changes
    }

    /// Appends a block to the last chain, which ends with `last_stored`, or else starts a new chain.
    fn add_to_chains(&self, chains: &mut Vec<Chain>, slot: Slot, tier: Tier, last_stored: Option<Slot>) {
        let block = &self.blocks[slot as usize];
        if let Some(chain) = chains.last_mut()
            && last_stored == Some(block.parent)
            && chain.adapter == block.adapter
            && chain.tier == tier
        {
            chain.hashes.push(block.fingerprint);
            return;
        }
        let start_tokens = block.end_tokens.saturating_sub(self.block_size);
        chains.push(Chain { adapter: block.adapter, tier, hashes: vec![block.fingerprint], start_tokens });
    }

    /// Records a reported block as the end of a recent chain. It replaces its parent if that was the latest end.
    fn remember_end(&mut self, slot: Slot) {
        if self.recent_ends.back() == Some(&self.blocks[slot as usize].parent) {
            self.recent_ends.pop_back();
        } else if self.recent_ends.len() == RECENT_CHAINS {
            self.recent_ends.pop_front();
        }
        self.recent_ends.push_back(slot);
    }

    /// Reports the latest prompts again, and every other prompt with its next block, because the index has dropped
    /// entries. Reporting all blocks would make a full index evict the prompts that are in use.
    pub(crate) fn repeat_prompts_in_use(&mut self) {
        self.start_period();
        for slot in std::mem::take(&mut self.recent_ends) {
            let block = &mut self.blocks[slot as usize];
            if block.is_held() && block.set(REPEATED) && block.set(CHANGED) {
                self.changed.push_back(slot);
            }
        }
    }

    /// True if a block in the queue of changes must be reported.
    pub(super) fn needs_report(&self, slot: Slot) -> bool {
        let block = &self.blocks[slot as usize];
        let is_repeated = block.has(REPEATED) && block.is_held();
        // Any twin may have made the latest report of the prefix, so the block doesn't know what the index has.
        self.twins.is_shared(block) || block.tier() != block.reported || is_repeated
    }

    /// Puts the ancestors that were last reported in an earlier period at the front of the queue, followed by the block
    /// itself. Returns false, and leaves the queue unchanged, if there are none.
    fn queue_ancestors(&mut self, slot: Slot) -> bool {
        let block = &self.blocks[slot as usize];
        if !self.twins.residency(block).is_held() || !self.needs_report(slot) {
            return false;
        }
        let mut parent = block.parent;
        let mut is_requeued = false;
        while let Some(ancestor) = self.blocks.get_mut(parent as usize)
            && ancestor.period != self.period
            && self.twins.residency(ancestor).is_held()
            && ancestor.set(REPEATED)
        {
            // An ancestor that already had the flag is already in the queue.
            if ancestor.set(CHANGED) {
                if !is_requeued {
                    self.changed.push_front(slot);
                    is_requeued = true;
                }
                self.changed.push_front(parent);
            }
            parent = ancestor.parent;
        }
        is_requeued
    }

    /// Makes the next changes contain everything that is held, because the index has nothing of the engine.
    pub fn report_all(&mut self) {
        self.cleared = false;
        self.changed.clear();
        for slot in 0..self.blocks.len() {
            let block = &mut self.blocks[slot];
            block.reported = NO_TIER;
            if block.is_held() {
                block.set(CHANGED);
                self.changed.push_back(slot_of(slot));
            } else if block.unset(CHANGED) {
                self.forget(slot_of(slot));
            }
        }
    }
}
