//! Additional names of blocks, which only exist in state files of earlier builds. Those builds merged all names of a
//! prefix into one block, and the engine may still remove the block under any of them. No alias is ever added: a new
//! name is a new block, see [`twins`](super::twins).

use super::block::{Block, Slot};
use hashbrown::HashMap;
use serde::{Deserialize, Serialize};

/// Adapter and prefix hash.
type Prefix = (u16, u64);

/// The aliases in a state file; usually none.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Aliases {
    /// The block of each prefix; `None` if the file has no aliases.
    slots: Option<HashMap<Prefix, Slot>>,
    /// The prefix of each alias.
    names: HashMap<u64, Prefix>,
}

impl Aliases {
    pub(super) fn bytes(&self) -> usize {
        self.slots.as_ref().map_or(0, HashMap::allocation_size) + self.names.allocation_size()
    }

    pub(super) fn find(&self, name: u64) -> Option<Slot> {
        let slots = self.slots.as_ref()?;
        let prefix = self.names.get(&name)?;
        slots.get(prefix).copied()
    }

    /// Removes a block that the map forgets, and frees the tables after their last block.
    pub(super) fn remove(&mut self, block: &Block, slot: Slot) {
        let Some(slots) = &mut self.slots else { return };
        let prefix = (block.adapter, block.fingerprint);
        if slots.get(&prefix) == Some(&slot) {
            slots.remove(&prefix);
        }
        if slots.is_empty() {
            *self = Self::default();
        }
    }
}
