//! Memory accounting for a block map. Tables don't shrink, so they are charged at their peak size.

use super::BlockMap;
use super::block::Block;

/// Average memory of a slot: the block, its entries in the tables of names and prefixes, its place in a queue, and
/// unused capacity.
const SLOT_BYTES: usize = 64;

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

    /// Sets the size at which the map stops growing. It then drops new blocks until the engine has removed others.
    pub fn set_max_bytes(&mut self, max_bytes: usize) {
        self.max_bytes = Some(max_bytes);
    }

    pub(super) fn is_full(&self) -> bool {
        self.max_bytes.is_some_and(|max_bytes| self.bytes() >= max_bytes)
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
