//! The net changes since the last report.

use super::block::{CHANGED, NO_SLOT, REPEATED, Slot, Tier};
use super::{BlockMap, slot_of};

/// Number of the latest chains that are reported again after the index has dropped entries.
const RECENT_CHAINS: usize = 256;

/// Changes of an engine's cache. Each prefix has its last state. Only a prefix with several blocks can be repeated.
#[derive(Debug, Default, Eq, PartialEq)]
pub struct Changes {
    /// True if the cache was emptied before the other changes.
    pub cleared: bool,
    /// Prefixes that no storage has any more, with their adapters.
    pub removed: Vec<(u16, u64)>,
    /// Blocks that are new or in another tier now, and the blocks before them that weren't reported in this period.
    pub stored: Vec<Chain>,
}

/// Consecutive blocks of a prompt that an engine holds.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Chain {
    /// Index of the adapter, see [`BlockMap::adapter_name`].
    pub adapter: u16,
    /// Tier from 1 to 3.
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
        let mut last_stored = NO_SLOT;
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
                (block.reported, block.period) = (tier, self.period);
                if tier == 0 {
                    changes.removed.push((adapter, block.fingerprint));
                } else {
                    let is_next = last_stored != NO_SLOT && block.parent == last_stored;
                    match changes.stored.last_mut() {
                        Some(chain) if is_next && (chain.adapter, chain.tier) == (adapter, tier) => {
                            chain.hashes.push(block.fingerprint);
                        }
                        _ => {
                            let start_tokens = block.end_tokens.saturating_sub(self.block_size);
                            let hashes = vec![block.fingerprint];
                            changes.stored.push(Chain { adapter, tier, hashes, start_tokens });
                        }
                    }
                    last_stored = slot;
                    self.remember_end(slot);
                }
                bytes += self.entry_bytes(adapter);
            }
            self.forget(slot);
        }
        changes
    }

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
            if block.tier() > 0 && block.set(REPEATED) && block.set(CHANGED) {
                self.changed.push_back(slot);
            }
        }
    }

    /// True if a block in the queue of changes has news for the index.
    fn needs_report(&self, slot: Slot) -> bool {
        let block = &self.blocks[slot as usize];
        // Any twin may have made the latest report of the prefix, so the block doesn't know what the index has.
        self.twins.is_shared(block) || block.tier() != block.reported || block.has(REPEATED) && block.tier() > 0
    }

    /// If a new block follows some of an earlier period, queues these and the block to be reported next, and returns true.
    fn queue_ancestors(&mut self, slot: Slot) -> bool {
        let block = &self.blocks[slot as usize];
        if self.twins.residency(block).tier == 0 || !self.needs_report(slot) {
            return false;
        }
        let (mut parent, mut is_queued) = (block.parent, false);
        while let Some(block) = self.blocks.get_mut(parent as usize)
            && block.period != self.period
            && self.twins.residency(block).tier > 0
            && block.set(REPEATED)
        {
            // One that has changed is in the queue already.
            if block.set(CHANGED) {
                if !std::mem::replace(&mut is_queued, true) {
                    self.changed.push_front(slot);
                }
                self.changed.push_front(parent);
            }
            parent = block.parent;
        }
        is_queued
    }

    /// Makes the next changes contain everything that is held, because the index has nothing of the engine.
    pub fn report_all(&mut self) {
        self.cleared = false;
        self.changed.clear();
        for slot in 0..self.blocks.len() {
            let block = &mut self.blocks[slot];
            block.reported = 0;
            if block.tier() > 0 {
                block.set(CHANGED);
                self.changed.push_back(slot_of(slot));
            } else if block.unset(CHANGED) {
                self.forget(slot_of(slot));
            }
        }
    }
}
