//! Turns the queue of changed blocks into the net changes for the next report.
//!
//! The index evicts blocks by the [period](prefixd_index::period) of their last report. So a new block is reported
//! together with its ancestors from earlier periods, which would otherwise be evicted before it.
//!
//! The index applies a block fastest if it follows its parent in the report. So blocks are reported in the order of
//! their prompts, and new blocks after their parent, even if the index has that parent already.

use super::block::{CHANGED, NO_TIER, REPEATED, SYNTHETIC, Slot, Tier};
use super::{BlockMap, slot_of};
use std::collections::VecDeque;

/// Number of the latest chains that are reported again after the index has dropped entries.
const RECENT_CHAINS: usize = 256;

/// Changes of an engine's cache. A prefix may occur several times, always with its latest state.
#[derive(Debug, Default, Eq, PartialEq)]
pub struct Changes {
    /// True if the cache was emptied before the other changes.
    pub cleared: bool,
    /// Adapter and hash of each prefix that no storage has any more.
    pub removed: Vec<(u16, u64)>,
    /// Blocks that are new or in another tier now, the blocks before them that weren't reported in this period, and the
    /// parents of new blocks.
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

/// The blocks of a [`Chain`], while a report is assembled.
struct Run {
    tier: Tier,
    /// In the order of the prompt; never empty.
    slots: VecDeque<Slot>,
    /// True if the index lacks the first block.
    is_new: bool,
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
    /// Returns the number of changes that wait for [`BlockMap::take_changes`].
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
        let mut runs: Vec<Run> = Vec::new();
        // Resume points are queued between the blocks of a prompt, and would split its run.
        let mut markers: Vec<Run> = Vec::new();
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
                let is_new = block.reported == NO_TIER;
                block.reported = tier;
                block.period = self.period;
                if tier == NO_TIER {
                    changes.removed.push((adapter, block.fingerprint));
                } else if block.has(SYNTHETIC) {
                    markers.push(Run { tier, slots: VecDeque::from([slot]), is_new });
                } else if !runs.last_mut().is_some_and(|run| self.try_extend(run, slot, tier, is_new)) {
                    runs.push(Run { tier, slots: VecDeque::from([slot]), is_new });
                    // The run may begin with a repeated parent.
                    bytes += self.entry_bytes(adapter);
                }
                bytes += self.entry_bytes(adapter);
            }
            self.forget(slot);
        }
        for run in markers.into_iter().chain(runs) {
            self.remember_end(&run);
            changes.stored.push(self.chain_of(run));
        }
        changes
    }

    /// Adds a block at either end of a run. Returns false if it belongs at neither. An engine offloads a prompt from its
    /// end, and inferred blocks are queued in that order too.
    fn try_extend(&self, run: &mut Run, slot: Slot, tier: Tier, is_new: bool) -> bool {
        if run.tier != tier {
            return false;
        }
        if run.slots.back() == Some(&self.blocks[slot as usize].parent) {
            run.slots.push_back(slot);
            return true;
        }
        if self.parent_of(run) == slot {
            run.slots.push_front(slot);
            run.is_new = is_new;
            return true;
        }
        false
    }

    fn parent_of(&self, run: &Run) -> Slot {
        self.blocks[run.slots[0] as usize].parent
    }

    /// Converts a run, and puts the parent before new blocks if that changes nothing in the index.
    fn chain_of(&self, mut run: Run) -> Chain {
        let parent = self.parent_of(&run);
        if run.is_new && self.is_reported_in(parent, run.tier) {
            run.slots.push_front(parent);
        }
        let first = &self.blocks[run.slots[0] as usize];
        Chain {
            adapter: first.adapter,
            tier: run.tier,
            hashes: run.slots.iter().map(|slot| self.blocks[*slot as usize].fingerprint).collect(),
            start_tokens: first.end_tokens.saturating_sub(self.block_size),
        }
    }

    /// True if a block is in this tier, and was reported there.
    fn is_reported_in(&self, slot: Slot, tier: Tier) -> bool {
        let Some(block) = self.blocks.get(slot as usize) else { return false };
        block.reported == tier && self.twins.residency(block).tier == tier
    }

    /// Records the last block of a run as the end of a recent chain. It replaces the run's parent if that was the
    /// latest end.
    fn remember_end(&mut self, run: &Run) {
        if self.recent_ends.back() == Some(&self.parent_of(run)) {
            self.recent_ends.pop_back();
        } else if self.recent_ends.len() == RECENT_CHAINS {
            self.recent_ends.pop_front();
        }
        self.recent_ends.extend(run.slots.back());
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
