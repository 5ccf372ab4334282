//! Tracks an engine's cached blocks from its events, and computes the changes to report to the index. The map does no
//! IO and takes the time as an argument.
//!
//! Engines name blocks by hashes of their own. The map computes the prefix hash of the index from the tokens of an
//! event and the previous block, and keeps both, since removals have the engine's name only. It also keeps some blocks
//! that no storage has any more, because a late event may say that another storage got a copy.
//!
//! A block's *name* is the engine's hash of it, and its *slot* is its position in the map. A block is *held* while any
//! storage has a copy. It is *lost* if it may be held, but events that could have removed it were missed. To *forget* a
//! block is to free its slot.
//!
//! `store` adds blocks. `chunks` tracks storage that keeps several blocks together, `hybrid` finds where a hybrid model
//! can resume a prompt, until `fallback` sees that the engine has other rules. `orphans` recovers blocks whose parent is
//! unknown, which `guesses` can undo. `pages` merges pages of one token into blocks. `offload` keeps the copies that
//! survive a reset, and marks what peers can't pull. `twins` combines blocks that have different names, but the same
//! prefix hash. `memory` forgets cold blocks. `earlier` converts the maps that earlier versions have saved.

mod block;
mod changes;
mod chunks;
mod earlier;
mod fallback;
mod guesses;
mod hybrid;
mod memory;
mod offload;
mod orphans;
mod pages;
mod store;
#[cfg(test)]
mod tests;
mod twins;

pub use block::reported_block_tokens;
pub use changes::{Chain, Changes};
pub(crate) use earlier::{Inconvertible, MapV1, MapV2};
pub use orphans::Orphan;

use crate::completeness::Placement;
use crate::decode::{ALL_GROUPS, Attention, Event, Medium, Removed, Stored};
use crate::drops::{DropCounts, DropReason};
use block::{Block, CHANGED, FREE, INFERRED, LOST, NO_SLOT, NO_TIER, SYNTHETIC, Slot, UNHELD, UNOBSERVED};
use fallback::Evidence;
use guesses::Guesses;
use hashbrown::{DefaultHashBuilder, HashSet, HashTable};
use hybrid::Hybrid;
use offload::Reset;
use orphans::Orphans;
use pages::Pages;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::hash::BuildHasher;
use store::Dropped;
use twins::Twins;

/// Number of blocks without storage that are always kept.
const MIN_UNHELD_BLOCKS: usize = 4096;
/// One more block without storage is kept for this many held blocks.
const HELD_PER_UNHELD_BLOCK: usize = 4;
/// Minimum number of slots by which the map grows.
const MIN_GROWTH_SLOTS: usize = 256;
/// Maximum number of ancestors that are checked for each decoded token, on average.
const ANCESTORS_PER_DECODED_TOKEN: u32 = 2;
/// Largest size of a prefix in a report, without the name of its adapter.
const PREFIX_BYTES: usize = 32;

/// Blocks of one engine. After deserializing, [`BlockMap::restored`] must be called.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct BlockMap {
    blocks: Vec<Block>,
    free: Vec<Slot>,
    #[serde(skip)]
    by_name: HashTable<Slot>,
    #[serde(skip)]
    hasher: DefaultHashBuilder,
    /// Names of adapters; the base model is the first, with an empty name.
    adapters: Vec<String>,
    /// Group of layers that is tracked. With several that need the whole prefix this is the first one: the engine
    /// removes its blocks before those of the others.
    group: Option<u32>,
    /// Tokens of each block; 0 before the first event.
    block_size: u32,
    /// Block size in the engine's settings; 0 if it is unknown.
    declared_block_size: u32,
    /// Confidence in `block_size`: stored blocks of that size raise it up to a limit, and other sizes lower it.
    block_size_votes: usize,
    /// Greatest common divisor of the depths of the blocks that other storage has announced by name alone.
    chunk_blocks: u32,
    /// The same for the sparse groups.
    #[serde(skip)]
    sparse_depths_gcd: u32,
    hybrid: Hybrid,
    #[serde(skip)]
    evidence: Evidence,
    #[serde(skip)]
    orphans: Orphans,
    #[serde(skip)]
    guesses: Guesses,
    #[serde(skip)]
    placement: Placement,
    /// The last blocks of the latest chains that were reported, the oldest first.
    #[serde(skip)]
    recent_ends: VecDeque<Slot>,
    /// Number of [`SYNTHETIC`] entries that the index should have.
    #[serde(skip)]
    synthetic: usize,
    #[serde(skip)]
    pages: Pages,
    #[serde(skip)]
    twins: Twins,
    /// Number of prefixes that the engine holds.
    #[serde(skip)]
    held: usize,
    /// Blocks whose storage differs from the last report, or did for a while.
    changed: VecDeque<Slot>,
    /// True if the engine's cache was emptied since the last report.
    cleared: bool,
    /// Blocks without storage, the oldest first.
    unheld: VecDeque<Slot>,
    /// Number of blocks with the flag [`LOST`].
    lost: usize,
    /// True if events may have been missed since the engine's start, so that a block may have uncounted copies.
    #[serde(skip)]
    may_lack_copies: bool,
    /// Number of the current period, which wraps around.
    period: u8,
    #[serde(skip)]
    drops: DropCounts,
    /// Memory of `adapters`.
    #[serde(skip)]
    adapter_bytes: usize,
    #[serde(skip)]
    max_bytes: Option<usize>,
    /// Blocks that the engine has stored since the last search for cold blocks.
    #[serde(skip)]
    stored_since_sweep: usize,
    /// Where that search has ended.
    #[serde(skip)]
    swept_slot: usize,
    #[serde(skip)]
    has_peer_tier: bool,
    /// Set while it is unknown whether the latest reset has emptied the host memory.
    #[serde(skip)]
    reset: Option<Reset>,
    /// Names of chunks in host memory whose tokens are still unknown. Those from a peer or a folder arrive there first.
    #[serde(skip)]
    early_chunks: HashSet<u64>,
}

/// A block has entered or left the GPU.
struct GpuTransition {
    parent: Slot,
    has_entered: bool,
}

impl BlockMap {
    /// Rebuilds the derived tables of a map that was deserialized.
    #[must_use]
    pub fn restored(mut self) -> Self {
        self.adapter_bytes = self.adapters.iter().map(|name| memory::adapter_bytes(name)).sum();
        self.hybrid.record_size();
        let blocks = &self.blocks;
        let hasher = &self.hasher;
        let hash = |slot: &Slot| hasher.hash_one(blocks[*slot as usize].name);
        for slot in (0..slot_of(blocks.len())).filter(|slot| !blocks[*slot as usize].has(FREE)) {
            self.by_name.insert_unique(hash(&slot), slot, hash);
            self.twins.insert(blocks, slot);
        }
        self.held = self.twins.count_held(blocks);
        self.synthetic = blocks.iter().filter(|block| block.has(SYNTHETIC) && block.is_held()).count();
        self.guesses = Guesses::restore(blocks);
        self.may_lack_copies = true;
        self
    }

    /// Sets the block size in the engine's settings. A single smaller block is then taken for the end of a prompt.
    pub fn declare_block_size(&mut self, tokens: u32) {
        self.declared_block_size = tokens;
    }

    /// Number of tokens of each block; 0 before the first event.
    pub fn block_size(&self) -> u32 {
        self.block_size
    }

    /// Number of blocks that the engine holds. Blocks with the same prefix count once.
    pub fn held(&self) -> usize {
        self.held
    }

    /// Number of entries that the index has once all changes are reported.
    pub(crate) fn entries(&self) -> usize {
        self.held + self.synthetic
    }

    /// Counts of the blocks that the engine has stored.
    pub(crate) fn placement(&self) -> Placement {
        self.placement
    }

    /// True if some blocks were held before events were lost, and no later event has confirmed or removed them.
    pub(crate) fn has_lost_blocks(&self) -> bool {
        self.lost > 0
    }

    /// Number of blocks that the map has room for.
    pub fn slots(&self) -> usize {
        self.blocks.len()
    }

    /// Dropped parts of all events.
    pub fn drops(&self) -> &DropCounts {
        &self.drops
    }

    /// Counts parts of events that could not be decoded.
    pub fn add_drops(&mut self, drops: &DropCounts) {
        self.drops.merge(drops);
    }

    /// Size of a prefix in a report.
    fn entry_bytes(&self, adapter: u16) -> usize {
        PREFIX_BYTES + self.adapter_name(adapter).len()
    }

    /// Name of an adapter in a [`Chain`].
    pub fn adapter_name(&self, adapter: u16) -> &str {
        self.adapters.get(usize::from(adapter)).map_or("", String::as_str)
    }

    /// Applies an event.
    pub fn apply(&mut self, event: &Event) {
        self.observe_after_reset(event);
        match event {
            Event::Stored(stored) => {
                let result =
                    if self.has_pages_to_merge(stored) { self.store_pages(stored) } else { self.store(stored) };
                self.count_placement(stored, result);
                if let Err(Dropped { reason, blocks }) = result {
                    self.drops.add(reason, blocks);
                }
            }
            Event::Removed(removed) => self.remove(removed),
            Event::Cleared => self.apply_reset(),
        }
        self.enforce_limits();
    }

    fn count_placement(&mut self, event: &Stored, result: Result<(), Dropped>) {
        if event.medium != Medium::Gpu || event.attention.is_sparse() {
            return;
        }
        match result {
            Ok(()) => self.placement.stored += event.tokens.len() as u64 / u64::from(self.block_size.max(1)),
            Err(Dropped { reason: DropReason::UnknownParent, blocks }) => {
                self.placement.stored += blocks as u64;
                self.placement.orphaned += blocks as u64;
            }
            Err(_) => {}
        }
    }

    /// Enforces the limits of work and memory after a change.
    fn enforce_limits(&mut self) {
        if self.hybrid.take_exhausted() {
            self.release();
        }
        self.forget_cold_blocks();
        if self.is_at_limit() {
            self.early_chunks = HashSet::new();
            self.orphans = Orphans::default();
        }
    }

    /// Forgets all blocks and counts them as dropped, because the engine has exceeded a limit.
    pub fn release(&mut self) {
        self.drops.add(DropReason::OverLimit, self.held);
        self.may_lack_copies = true;
        self.clear();
    }

    /// Forgets everything, because the engine was restarted, perhaps with other settings.
    pub fn restart(&mut self) {
        self.clear();
        self.may_lack_copies = false;
        self.group = None;
        self.hybrid = Hybrid::default();
        self.evidence = Evidence::default();
        self.block_size = 0;
        self.block_size_votes = 0;
        self.chunk_blocks = 0;
        self.sparse_depths_gcd = 0;
    }

    /// Forgets all blocks and frees their memory, because the engine's cache was emptied.
    pub fn clear(&mut self) {
        self.reset = None;
        self.early_chunks = HashSet::new();
        self.blocks = Vec::new();
        self.free = Vec::new();
        self.by_name = HashTable::new();
        self.changed = VecDeque::new();
        self.unheld = VecDeque::new();
        self.adapters = Vec::new();
        self.adapter_bytes = 0;
        self.pages = Pages::default();
        self.twins = Twins::default();
        self.hybrid.clear();
        self.orphans = Orphans::default();
        self.guesses = Guesses::default();
        self.recent_ends.clear();
        self.synthetic = 0;
        self.held = 0;
        self.lost = 0;
        self.cleared = true;
    }

    /// Withdraws all blocks from the index, because events were missed that may have been removals. The blocks stay in
    /// the map as lost: a later event that continues one proves that it and its ancestors are still held.
    pub fn lose_track(&mut self) {
        self.may_lack_copies = true;
        self.mark_held_blocks_lost();
        // A lost event may also have stored a block again that was evicted before.
        for block in &mut self.blocks {
            if self.hybrid.has_groups() {
                block.set(UNOBSERVED);
            }
            if !block.has(FREE | INFERRED | SYNTHETIC) && block.set(LOST) {
                self.lost += 1;
            }
        }
    }

    fn mark_held_blocks_lost(&mut self) {
        self.reset = None;
        self.early_chunks = HashSet::new();
        self.cleared = true;
        self.changed.clear();
        self.pages.lose_track();
        self.hybrid.clear();
        self.orphans = Orphans::default();
        self.twins.remove_all_copies();
        self.held = 0;
        self.synthetic = 0;
        for slot in 0..self.blocks.len() {
            let block = &mut self.blocks[slot];
            block.blocks_to_resume = self.hybrid.longest_window();
            let was_changed = block.unset(CHANGED);
            block.reported = NO_TIER;
            if block.is_held() {
                block.remove_copies();
                if !block.has(INFERRED | SYNTHETIC) && block.set(LOST) {
                    self.lost += 1;
                }
                self.add_unheld(slot_of(slot));
            } else if was_changed {
                self.forget(slot_of(slot));
            }
        }
    }

    /// Returns the index of an adapter, and adds the adapter if it is new.
    fn intern_adapter(&mut self, name: &str) -> Result<u16, DropReason> {
        if self.adapters.is_empty() {
            self.adapters.push(String::new());
        }
        let known = self.adapters.iter().position(|known| known == name);
        let index = known.unwrap_or(self.adapters.len());
        let adapter = u16::try_from(index).map_err(|_| DropReason::UnnamedAdapter)?;
        if known.is_none() {
            if self.is_at_limit() {
                return Err(DropReason::OverLimit);
            }
            self.adapter_bytes += memory::adapter_bytes(name);
            self.adapters.push(name.to_owned());
        }
        Ok(adapter)
    }

    /// Marks a lost block and its lost ancestors as held, because an event has continued the block.
    fn regain(&mut self, mut slot: Slot) {
        let block = &self.blocks[slot as usize];
        // A guess counts as one copy, but the engine may have had several.
        if block.gpu_copies == 0 && self.guesses.contains(block, slot) {
            self.store_in_gpu(slot);
        }
        while slot != NO_SLOT && self.blocks[slot as usize].has(LOST) {
            self.change(slot, |block| block.add_copy(Medium::Gpu));
            self.mark_hybrid(self.blocks[slot as usize].adapter);
            slot = self.blocks[slot as usize].parent;
        }
    }

    /// Returns a block and all its ancestors to the GPU, because layers with full attention have extended the block.
    ///
    /// An engine can hold several copies of a block. If the event of one copy was missed, the eviction of another copy
    /// looks like that of the last.
    fn regain_ancestors(&mut self, mut slot: Slot) {
        while let Some(block) = self.blocks.get(slot as usize) {
            let parent = block.parent;
            if block.gpu_copies == 0 && !block.has(INFERRED) {
                self.change(slot, |block| block.add_copy(Medium::Gpu));
            }
            slot = parent;
        }
    }

    /// True if `event` should trigger [`Self::regain_ancestors`], which visits every earlier block of the prompt. To
    /// limit that cost, the blocks that an engine decodes one by one trigger it only at intervals, which grow with the
    /// length of the prompt.
    fn should_regain_ancestors(&self, event: &Stored, parent: Slot) -> bool {
        let Some(parent) = self.blocks.get(parent as usize) else { return false };
        if !self.may_lack_copies || event.medium != Medium::Gpu || event.attention != Attention::WholePrefix {
            return false;
        }
        let [name] = event.hashes[..] else { return true };
        let starts_branch = parent.children > 0 && self.find(name).is_none();
        let may_be_decoded = !starts_branch && parent.gpu_copies > 0;
        let block_tokens = self.block_size.max(1);
        let depth = parent.end_tokens / block_tokens;
        let interval = depth.div_ceil(block_tokens.saturating_mul(ANCESTORS_PER_DECODED_TOKEN)).next_power_of_two();
        !may_be_decoded || depth.is_multiple_of(interval)
    }

    /// True if an event of this group is about the blocks of the map.
    fn is_tracked(&self, group: u32) -> bool {
        group == ALL_GROUPS || group == self.group.unwrap_or(0)
    }

    fn remove(&mut self, event: &Removed) {
        if event.medium == Medium::Unknown {
            return;
        }
        if self.hybrid.has_group(event.group) {
            return self.remove_sparse(event);
        }
        if !self.is_tracked(event.group) {
            return;
        }
        self.pages.remove(event);
        if event.medium == Medium::Gpu && event.hashes.iter().any(|name| self.find(*name).is_none()) {
            self.orphans.remove_descendants(&event.hashes);
        }
        for name in &event.hashes {
            if event.medium == Medium::Host {
                self.early_chunks.remove(name);
            }
            if event.medium == Medium::Gpu {
                self.orphans.remove(*name);
                self.forget_assumed_copies(*name);
            }
            match self.find(*name) {
                Some(slot) if event.medium == Medium::Gpu => self.change(slot, |block| block.remove_copy(Medium::Gpu)),
                Some(slot) => self.change_chunk(slot, |block| block.remove_copy(event.medium)),
                None => {}
            }
        }
    }

    /// Changes the storage of a block, and of the inferred blocks before it.
    fn change(&mut self, slot: Slot, change: impl FnOnce(&mut Block)) {
        let mut transition = self.change_one(slot, change);
        self.update_gpu_only_mark(slot);
        while let Some(GpuTransition { parent, has_entered }) = transition
            && self.blocks.get(parent as usize).is_some_and(|parent| parent.has(INFERRED))
        {
            transition = if has_entered {
                self.change_one(parent, |block| block.add_copy(Medium::Gpu))
            } else {
                self.change_one(parent, |block| block.remove_copy(Medium::Gpu))
            };
        }
        self.limit_unheld();
    }

    /// Changes the storage of one block, and updates the counters and queues.
    fn change_one(&mut self, slot: Slot, change: impl FnOnce(&mut Block)) -> Option<GpuTransition> {
        let block = &mut self.blocks[slot as usize];
        if block.has(FREE) {
            return None;
        }
        let before = block.residency();
        let was_prefix_held = self.twins.residency(block).is_held();
        let was_resume_point = block.is_resume_point();
        change(block);
        self.twins.update(block, before);
        let after = block.residency();
        let parent = block.parent;
        if block.unset(LOST) {
            self.lost -= 1;
        }
        if after.tier != before.tier && block.set(CHANGED) {
            self.changed.push_back(slot);
        }
        if block.has(SYNTHETIC) {
            self.synthetic += usize::from(after.is_held());
            self.synthetic -= usize::from(before.is_held());
        } else {
            self.held += usize::from(self.twins.residency(block).is_held());
            self.held -= usize::from(was_prefix_held);
        }
        if before.is_held() && !after.is_held() {
            self.add_unheld(slot);
        }
        self.count_resume_point(slot, was_resume_point);
        (before.is_in_gpu() != after.is_in_gpu()).then_some(GpuTransition { parent, has_entered: after.is_in_gpu() })
    }

    /// Slot of the block with this name.
    fn find(&self, name: u64) -> Option<Slot> {
        self.by_name.find(self.hasher.hash_one(name), |slot| self.blocks[*slot as usize].name == name).copied()
    }

    fn insert(&mut self, mut block: Block) -> Slot {
        block.blocks_to_resume = self.hybrid.longest_window();
        let parent = block.parent;
        let slot = match self.free.pop() {
            Some(slot) => {
                self.blocks[slot as usize] = block;
                slot
            }
            None => {
                if self.blocks.len() == self.blocks.capacity() {
                    // Doubling would leave up to half of the memory unused.
                    self.blocks.reserve_exact(self.blocks.len() / 4 + MIN_GROWTH_SLOTS);
                }
                self.blocks.push(block);
                slot_of(self.blocks.len() - 1)
            }
        };
        if let Some(parent) = self.blocks.get_mut(parent as usize) {
            parent.children += 1;
        }
        self.twins.insert(&self.blocks, slot);
        self.add_name(slot);
        slot
    }

    fn add_name(&mut self, slot: Slot) {
        let hash = |slot: &Slot| self.hasher.hash_one(self.blocks[*slot as usize].name);
        self.by_name.insert_unique(hash(&slot), slot, hash);
    }

    fn remove_name(&mut self, slot: Slot) {
        let hash = self.hasher.hash_one(self.blocks[slot as usize].name);
        if let Ok(entry) = self.by_name.find_entry(hash, |other| *other == slot) {
            entry.remove();
        }
    }

    fn rename(&mut self, slot: Slot, name: u64) {
        self.remove_name(slot);
        self.blocks[slot as usize].name = name;
        self.add_name(slot);
    }

    fn add_unheld(&mut self, slot: Slot) {
        if self.blocks[slot as usize].set(UNHELD) {
            self.unheld.push_back(slot);
        }
    }

    /// Forgets the oldest blocks without storage, while there are too many.
    fn limit_unheld(&mut self) {
        while self.unheld.len() > MIN_UNHELD_BLOCKS + self.lost + self.held / HELD_PER_UNHELD_BLOCK
            && let Some(slot) = self.unheld.pop_front()
        {
            self.blocks[slot as usize].unset(UNHELD);
            self.forget(slot);
        }
    }

    /// Frees the slot of a block, unless something needs it, and then those of the blocks before it.
    fn forget(&mut self, mut slot: Slot) {
        while let Some(block) = self.blocks.get_mut(slot as usize)
            && block.children == 0
            && !block.is_held()
            && !block.has(CHANGED | UNHELD | FREE)
        {
            if block.unset(LOST) {
                self.lost -= 1;
            }
            block.set(FREE);
            let parent = block.parent;
            self.guesses.remove(block, slot);
            self.twins.remove(block, slot);
            self.hybrid.unlink(parent, slot);
            self.remove_name(slot);
            self.free.push(slot);
            if let Some(parent) = self.blocks.get_mut(parent as usize) {
                parent.children -= 1;
            }
            slot = parent;
        }
    }
}

fn slot_of(index: usize) -> Slot {
    Slot::try_from(index).unwrap_or(NO_SLOT)
}
