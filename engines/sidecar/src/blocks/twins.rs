//! Combines *twins*: blocks that have different names, but the same prefix, and therefore one entry in the index.
//!
//! With speculative decoding, the name of a block also depends on the tokens after it. LMCache can have names of its
//! own, and recovered blocks have none. The map tracks each block separately, as the engine does. A prefix is in the
//! fastest tier that has any of its blocks.

use super::block::{Block, GPU_TIER, NO_TIER, Residency, SHARED_TIER, SYNTHETIC, Slot, Tier};
use hashbrown::{DefaultHashBuilder, HashMap, HashTable};
use std::hash::BuildHasher;

/// Average memory of a prefix with twins, with the unused capacity of the table.
const SHARED_PREFIX_BYTES: usize = 64;

/// The prefixes of all blocks in the map. It is derived from the blocks, and isn't saved.
#[derive(Debug, Default)]
pub(super) struct Twins {
    /// The blocks that have never had a twin, by prefix.
    singles: HashTable<Slot>,
    hasher: DefaultHashBuilder,
    /// All other prefixes. A prefix stays here until its last block is forgotten.
    shared: HashMap<Prefix, Counts>,
    /// Peak number of prefixes that `shared` has had.
    peak_shared: usize,
}

#[derive(Copy, Clone, Debug, Eq, Hash, PartialEq)]
struct Prefix {
    fingerprint: u64,
    adapter: u16,
    is_synthetic: bool,
}

/// Counts of the twins of one prefix. A system prompt can have thousands of twins, so they are never enumerated.
#[derive(Debug, Default)]
struct Counts {
    /// Indexed by [`Tier`], beginning with [`NO_TIER`].
    by_tier: [u32; 4],
    without_host_copy: u32,
    named_in_gpu: u32,
}

impl Prefix {
    fn of(block: &Block) -> Self {
        Self { fingerprint: block.fingerprint, adapter: block.adapter, is_synthetic: block.has(SYNTHETIC) }
    }
}

impl Counts {
    fn add(&mut self, block: Residency) {
        self.by_tier[usize::from(block.tier)] += 1;
        self.without_host_copy += u32::from(block.lacks_host_copy);
        self.named_in_gpu += u32::from(block.has_named_gpu_copy);
    }

    fn subtract(&mut self, block: Residency) {
        self.by_tier[usize::from(block.tier)] -= 1;
        self.without_host_copy -= u32::from(block.lacks_host_copy);
        self.named_in_gpu -= u32::from(block.has_named_gpu_copy);
    }

    fn blocks(&self) -> u32 {
        self.by_tier.iter().sum()
    }

    fn fastest_tier(&self) -> Tier {
        (GPU_TIER..=SHARED_TIER).find(|tier: &Tier| self.by_tier[usize::from(*tier)] > 0).unwrap_or(NO_TIER)
    }
}

impl Twins {
    /// Estimated memory beyond the average of a slot.
    pub(super) fn bytes(&self) -> usize {
        self.peak_shared * SHARED_PREFIX_BYTES
    }

    /// True if inserting a block takes further memory.
    pub(super) fn grows_by(&self, blocks: &[Block], block: &Block) -> bool {
        self.shared.len() >= self.peak_shared && self.single(blocks, Prefix::of(block)).is_some()
    }

    /// True if the GPU has a block with this prefix under a name of the engine.
    pub(super) fn has_named_gpu_copy(&self, blocks: &[Block], adapter: u16, fingerprint: u64) -> bool {
        let prefix = Prefix { fingerprint, adapter, is_synthetic: false };
        match self.shared.get(&prefix) {
            Some(counts) => counts.named_in_gpu > 0,
            None => {
                self.single(blocks, prefix).is_some_and(|slot| blocks[slot as usize].residency().has_named_gpu_copy)
            }
        }
    }

    /// Returns the block of a prefix that has never had twins.
    fn single(&self, blocks: &[Block], prefix: Prefix) -> Option<Slot> {
        self.singles.find(self.hasher.hash_one(prefix), |slot| Prefix::of(&blocks[*slot as usize]) == prefix).copied()
    }

    /// Adds the block in a slot.
    pub(super) fn insert(&mut self, blocks: &[Block], slot: Slot) {
        let block = &blocks[slot as usize];
        let prefix = Prefix::of(block);
        if let Some(counts) = self.shared.get_mut(&prefix) {
            counts.add(block.residency());
            return;
        }
        let prefix_in = |slot: &Slot| Prefix::of(&blocks[*slot as usize]);
        let hash = self.hasher.hash_one(prefix);
        let single = self.singles.find_entry(hash, |other| prefix_in(other) == prefix);
        let Some(twin) = single.ok().map(|entry| entry.remove().0) else {
            let hasher = &self.hasher;
            self.singles.insert_unique(hash, slot, |other| hasher.hash_one(prefix_in(other)));
            return;
        };
        let counts = self.shared.entry(prefix).or_default();
        counts.add(blocks[twin as usize].residency());
        counts.add(block.residency());
        self.peak_shared = self.peak_shared.max(self.shared.len());
    }

    /// Removes a block that the map forgets.
    pub(super) fn remove(&mut self, block: &Block, slot: Slot) {
        let prefix = Prefix::of(block);
        if let Some(counts) = self.shared.get_mut(&prefix) {
            counts.subtract(block.residency());
            if counts.blocks() == 0 {
                self.shared.remove(&prefix);
            }
        } else if let Ok(entry) = self.singles.find_entry(self.hasher.hash_one(prefix), |other| *other == slot) {
            entry.remove();
        }
    }

    /// Records that the storage of a block has changed.
    pub(super) fn update(&mut self, block: &Block, before: Residency) {
        if let Some(counts) = self.shared.get_mut(&Prefix::of(block)) {
            counts.subtract(before);
            counts.add(block.residency());
        }
    }

    /// Records that no storage has any block.
    pub(super) fn remove_all_copies(&mut self) {
        for counts in self.shared.values_mut() {
            *counts = Counts { by_tier: [counts.blocks(), 0, 0, 0], ..Counts::default() };
        }
    }

    /// True if a block has or had a twin.
    pub(super) fn is_shared(&self, block: &Block) -> bool {
        self.shared.contains_key(&Prefix::of(block))
    }

    /// Storage of the prefix of a block. It lacks a host copy if any twin does, since a peer may need that twin.
    pub(super) fn residency(&self, block: &Block) -> Residency {
        match self.shared.get(&Prefix::of(block)) {
            Some(counts) => Residency {
                has_named_gpu_copy: counts.named_in_gpu > 0,
                tier: counts.fastest_tier(),
                lacks_host_copy: counts.without_host_copy > 0,
            },
            None => block.residency(),
        }
    }

    /// Counts the prefixes that the engine holds.
    pub(super) fn count_held(&self, blocks: &[Block]) -> usize {
        let singles = self.singles.iter().map(|slot| &blocks[*slot as usize]);
        let singles = singles.filter(|block| !block.has(SYNTHETIC) && block.is_held());
        let shared =
            self.shared.iter().filter(|(prefix, counts)| !prefix.is_synthetic && counts.fastest_tier() != NO_TIER);
        singles.count() + shared.count()
    }
}
