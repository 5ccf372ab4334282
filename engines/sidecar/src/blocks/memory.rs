//! Memory accounting for a block map. Tables don't shrink, so they are charged at their peak size.
//!
//! A map that is nearly full forgets cold blocks. It starts early, because a slot is only free once the removal of its
//! block is reported.

use super::block::{Block, CHANGED, FREE, INFERRED, LOST, SYNTHETIC, Slot, UNHELD};
use super::{BlockMap, slot_of};
use crate::drops::DropReason;

/// Average memory of a slot: the block, its entries in the tables of names and prefixes, its place in a queue, and
/// unused capacity.
const SLOT_BYTES: usize = 64;
/// Share of the memory above which cold blocks are forgotten.
const KEPT_SHARE: f64 = 0.8;
/// Share of the memory at which the tables stop growing. The rest is left for orphans and adapters.
const FULL_SHARE: f64 = 0.95;
/// Number of searches for cold blocks while the engine stores as many blocks as the map has slots.
const SWEEPS_PER_TURNOVER: usize = 32;

impl BlockMap {
    /// Returns the estimated memory of the map in bytes.
    pub fn bytes(&self) -> usize {
        self.blocks.len() * SLOT_BYTES
            + self.adapter_bytes
            + self.early_chunks.allocation_size()
            + self.guesses.bytes()
            + self.hybrid.bytes()
            + self.orphans.bytes()
            + self.pages.bytes()
            + self.twins.bytes()
    }

    /// Sets the memory limit of the map.
    pub fn set_max_bytes(&mut self, max_bytes: usize) {
        self.max_bytes = Some(max_bytes);
    }

    pub(super) fn is_at_limit(&self) -> bool {
        self.max_bytes.is_some_and(|max_bytes| self.bytes() >= max_bytes)
    }

    /// True if the tables may not grow.
    pub(super) fn is_full(&self) -> bool {
        self.used_share() >= FULL_SHARE
    }

    /// Share of the limit that the map takes without its orphans.
    fn used_share(&self) -> f64 {
        self.max_bytes.map_or(0.0, |max_bytes| (self.bytes() - self.orphans.bytes()) as f64 / max_bytes.max(1) as f64)
    }

    /// Makes room for new blocks if that is due, and counts the forgotten blocks as dropped.
    pub(super) fn forget_cold_blocks(&mut self) {
        if self.stored_since_sweep <= self.blocks.len() / SWEEPS_PER_TURNOVER || self.used_share() <= KEPT_SHARE {
            return;
        }
        self.stored_since_sweep = 0;
        self.may_lack_copies = true;
        self.pages.forget_cold();
        self.forget_unknown_sparse_blocks();
        let held = self.held;
        let cold = self.select_cold_blocks();
        for &slot in &cold {
            // The removal of a chunk can't be recognized without its last block.
            self.change_chunk(slot, Block::remove_offloaded_copies);
            self.change(slot, Block::remove_copies);
        }
        for slot in cold {
            let needs_report = self.needs_report(slot);
            let block = &mut self.blocks[slot as usize];
            block.unset(if needs_report { UNHELD } else { UNHELD | CHANGED });
            // The engine may continue the block before its slot is free.
            if !block.has(FREE | INFERRED | SYNTHETIC) && block.set(LOST) {
                self.lost += 1;
            }
            self.forget(slot);
        }
        self.unheld.retain(|slot| self.blocks[*slot as usize].has(UNHELD));
        self.changed.retain(|slot| self.blocks[*slot as usize].has(CHANGED));
        self.forget_unknown_sparse_blocks();
        self.drops.add(DropReason::OverLimit, held.saturating_sub(self.held));
    }

    /// Selects the blocks that exceed [`KEPT_SHARE`], from the ends of their prompts. Slots are visited in a circle,
    /// which is roughly the order of their age.
    fn select_cold_blocks(&mut self) -> Vec<Slot> {
        const SELECTED: u32 = u32::MAX;
        let coldest_first: [fn(&Block) -> bool; 3] = [
            |block| !block.is_held() && !block.has(UNHELD),
            |block| block.gpu_copies == 0,
            |block| !block.has(SYNTHETIC),
        ];
        let slots = self.blocks.len();
        let kept = (slots as f64 * KEPT_SHARE / self.used_share()) as usize;
        let excess = (slots - self.free.len()).saturating_sub(kept);
        let mut children: Vec<u32> = self.blocks.iter().map(|block| block.children).collect();
        let mut cold = Vec::new();
        for is_cold in coldest_first {
            for _ in 0..slots {
                if cold.len() == excess {
                    return cold;
                }
                self.swept_slot = (self.swept_slot + 1) % slots;
                let mut slot = self.swept_slot;
                while cold.len() < excess
                    && children.get(slot) == Some(&0)
                    && !self.blocks[slot].has(FREE)
                    && is_cold(&self.blocks[slot])
                {
                    cold.push(slot_of(slot));
                    children[slot] = SELECTED;
                    slot = self.blocks[slot].parent as usize;
                    if let Some(siblings) = children.get_mut(slot) {
                        *siblings -= 1;
                    }
                }
            }
        }
        cold
    }

    /// True if the map may grow, or can insert a block without growing.
    pub(super) fn has_room_for(&self, block: &Block) -> bool {
        if !self.is_full() {
            return true;
        }
        let has_free_slot = !self.free.is_empty();
        has_free_slot && !self.twins.grows_by(&self.blocks, block)
    }
}

/// Memory of an adapter with this name, including the spare capacity of the list of adapters.
pub(super) fn adapter_bytes(name: &str) -> usize {
    2 * size_of::<String>() + name.len()
}
