//! Converts the maps in state files of versions 1 and 2. A map that can't be converted is refused as a whole, because
//! a block whose removal isn't recognized would be reported forever.

use super::block::{Block, FREE, SYNTHETIC, Slot, UNOBSERVED};
use super::hybrid::Hybrid;
use super::{BlockMap, slot_of};
use hashbrown::HashMap;
use serde::Deserialize;
use std::collections::VecDeque;

/// Adapter and prefix hash.
type Prefix = (u16, u64);

/// Why an earlier map can't be converted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Inconvertible {
    #[error("an earlier version has saved the hashes of SGLang's router")]
    RouterHashes,
    #[error("an earlier version has saved pages of one token, without the tokens that are needed to merge them")]
    SinglePages,
    #[error("an earlier version has saved blocks with several names, without the storage of each name")]
    SeveralNames,
}

/// A map of version 1, which is that of version 2 with one more field.
#[derive(Deserialize)]
pub(crate) struct MapV1 {
    map: MapV2,
    /// Set if the prefix hashes are those of SGLang's router.
    page_digests: Option<Vec<[u8; 32]>>,
}

/// A map of version 2. [`BlockMap`] describes the fields.
#[derive(Deserialize)]
pub(crate) struct MapV2 {
    blocks: Vec<Block>,
    free: Vec<Slot>,
    adapters: Vec<String>,
    group: Option<u32>,
    block_size: u32,
    declared_block_size: u32,
    block_size_votes: usize,
    chunk_blocks: u32,
    hybrid: Hybrid,
    aliases: Aliases,
    _held: usize,
    changed: VecDeque<Slot>,
    cleared: bool,
    unheld: VecDeque<Slot>,
    lost: usize,
    period: u8,
}

/// Further names of blocks. Version 1 had one block for all names of a prefix, and version 2 kept what it had read.
#[derive(Deserialize)]
struct Aliases {
    slots: Option<HashMap<Prefix, Slot>>,
    names: HashMap<u64, Prefix>,
}

impl TryFrom<MapV1> for BlockMap {
    type Error = Inconvertible;

    fn try_from(old: MapV1) -> Result<Self, Inconvertible> {
        if old.page_digests.is_some() {
            return Err(Inconvertible::RouterHashes);
        }
        let mut map = Self::try_from(old.map)?;
        // Version 1 counted the copies in a named backend as the engine's own, so their removals wouldn't match them.
        for slot in 0..slot_of(map.blocks.len()) {
            // Any change would end the state of a lost block.
            if map.blocks[slot as usize].is_held() {
                map.change_one(slot, Block::remove_offloaded_copies);
            }
        }
        Ok(map)
    }
}

impl TryFrom<MapV2> for BlockMap {
    type Error = Inconvertible;

    fn try_from(mut old: MapV2) -> Result<Self, Inconvertible> {
        if old.block_size == 1 {
            return Err(Inconvertible::SinglePages);
        }
        old.aliases.rename(&mut old.blocks)?;
        let map = Self {
            blocks: old.blocks,
            free: old.free,
            adapters: old.adapters,
            group: old.group,
            block_size: old.block_size,
            declared_block_size: old.declared_block_size,
            block_size_votes: old.block_size_votes,
            chunk_blocks: old.chunk_blocks,
            hybrid: old.hybrid,
            changed: old.changed,
            cleared: old.cleared,
            unheld: old.unheld,
            lost: old.lost,
            period: old.period,
            ..Self::default()
        };
        let mut map = map.restored();
        if map.hybrid.has_groups() {
            map.convert_hybrid();
        }
        Ok(map)
    }
}

impl Aliases {
    /// Gives the engine's name to each block that was recovered without a name.
    fn rename(&self, blocks: &mut [Block]) -> Result<(), Inconvertible> {
        let Some(slots) = &self.slots else { return Ok(()) };
        for (name, prefix) in &self.names {
            // Names remain after their blocks are forgotten.
            let Some(block) = slots.get(prefix).and_then(|slot| blocks.get_mut(*slot as usize)) else { continue };
            let is_unnamed = block.name == block.fingerprint ^ u64::from(block.adapter);
            if !is_unnamed && block.name != *name {
                return Err(Inconvertible::SeveralNames);
            }
            block.name = *name;
        }
        Ok(())
    }
}

impl BlockMap {
    /// Derives the entries of all resume points from the blocks. Version 1 kept them for blocks that weren't held.
    fn convert_hybrid(&mut self) {
        let slots = 0..slot_of(self.blocks.len());
        for slot in slots.clone() {
            let block = &mut self.blocks[slot as usize];
            if !block.has(SYNTHETIC | FREE) {
                // Neither version recorded which blocks had lost events.
                block.set(UNOBSERVED);
                self.change_resume_entry(slot, |_| 0);
            }
        }
        for slot in slots {
            self.count_resume_point(slot, false);
        }
    }
}
