//! Blocks with several names or no name. LMCache uses its own names, and recovered blocks are named later.

use super::block::{Block, FREE, Slot};
use super::{BlockMap, slot_of};
use hashbrown::HashMap;
use serde::{Deserialize, Serialize};

/// Adapter and prefix hash.
type Prefix = (u16, u64);

/// Finds blocks by their prefix. It takes no memory until it is enabled.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Aliases {
    slots: Option<HashMap<Prefix, Slot>>,
    /// Further names. Those of forgotten blocks are removed when there are too many.
    names: HashMap<u64, Prefix>,
}

impl Aliases {
    pub(super) fn bytes(&self) -> usize {
        self.slots.as_ref().map_or(0, HashMap::allocation_size) + self.names.allocation_size()
    }

    pub(super) fn add(&mut self, block: &Block, slot: Slot) {
        if let Some(slots) = &mut self.slots {
            slots.insert((block.adapter, block.fingerprint), slot);
        }
    }

    pub(super) fn remove(&mut self, block: &Block, slot: Slot) {
        let prefix = (block.adapter, block.fingerprint);
        if let Some(slots) = self.slots.as_mut().filter(|slots| slots.get(&prefix) == Some(&slot)) {
            slots.remove(&prefix);
        }
    }
}

impl BlockMap {
    /// From now on, two names of one prefix are one block.
    pub(super) fn enable_aliases(&mut self) {
        let blocks = self.blocks.iter().enumerate().filter(|(_, block)| !block.has(FREE));
        let slots = blocks.map(|(slot, block)| ((block.adapter, block.fingerprint), slot_of(slot)));
        self.aliases.slots.get_or_insert_with(|| slots.collect());
    }

    /// Finds a block by a further name.
    pub(super) fn find_alias(&self, name: u64) -> Option<Slot> {
        self.aliases.slots.as_ref()?.get(self.aliases.names.get(&name)?).copied()
    }

    /// Finds a block by its prefix, and gives it a further name.
    pub(super) fn alias(&mut self, name: Option<u64>, adapter: u16, hash: u64) -> Option<Slot> {
        let (slots, names) = (self.aliases.slots.as_ref()?, &mut self.aliases.names);
        let slot = *slots.get(&(adapter, hash))?;
        if names.len() > 4 * slots.len() {
            names.retain(|_, prefix| slots.contains_key(prefix));
            // An engine that keeps giving the same blocks new names.
            if names.len() > 2 * slots.len() {
                names.clear();
            }
        }
        names.extend(name.map(|name| (name, (adapter, hash))));
        Some(slot)
    }
}
