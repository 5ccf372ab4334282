//! Finds the blocks after which a hybrid model can resume a prompt.
//!
//! The model's layers form groups. Groups with full attention keep every block, and are tracked as for any other
//! engine. A *sparse* group keeps only some blocks, under the same names. A hit needs the blocks of the last window in
//! each group with a sliding window, and the last block in each group with a state (vLLM's `KVCacheCoordinator`). For
//! each block that meets this, the map has a synthetic entry with the hash [`resume_point`], and the index ends its
//! matches there. Twins share that entry, which is held while any of them is a resume point.

use super::block::{Block, CHANGED, FREE, INFERRED, NO_SLOT, NO_TIER, SYNTHETIC, Slot, UNOBSERVED};
use super::store::Dropped;
use super::{BlockMap, slot_of};
use crate::decode::{Attention, Medium, Removed, Stored};
use crate::drops::DropReason;
use hashbrown::HashMap;
use prefixd_index::fingerprint::{HYBRID_MARKER, resume_point};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Maximum number of sparse groups.
const MAX_GROUPS: usize = 32;
/// Average memory of a name in `copies`.
const NAME_BYTES: usize = 64;
/// Average memory of a [`Link`].
const LINK_BYTES: usize = 32;
/// Maximum number of updates of resume points for one event. Crafted events would need a number that is quadratic in
/// their size.
const MAX_STEPS: usize = 1 << 22;

/// The sparse groups of an engine; none unless its model is hybrid.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Hybrid {
    groups: Vec<Group>,
    windows: Windows,
    /// Copies in each group, by name.
    copies: HashMap<u64, [u8; MAX_GROUPS]>,
    links: BTreeSet<Link>,
    /// For each offloaded chunk, the blocks before its last block whose copies were counted with it.
    #[serde(skip)]
    chunks: HashMap<ChunkKey, Vec<u64>>,
    /// Number of the names in `chunks`.
    #[serde(skip)]
    chunk_names: usize,
    /// Peak number of names that `copies` has had.
    #[serde(skip)]
    peak_names: usize,
    /// Updates of resume points for the current event.
    #[serde(skip)]
    steps: usize,
}

/// The state of the windows of all groups. State files have it as a block size, or as `u32::MAX` for `Ignored`.
#[derive(Copy, Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(from = "u32", into = "u32")]
enum Windows {
    /// The windows were counted in blocks of this size.
    Counted { block_size: u32 },
    /// The [fallback](super::fallback) has begun.
    Ignored,
}

impl Default for Windows {
    fn default() -> Self {
        Self::Counted { block_size: 0 }
    }
}

impl From<u32> for Windows {
    fn from(stored: u32) -> Self {
        match stored {
            u32::MAX => Self::Ignored,
            block_size => Self::Counted { block_size },
        }
    }
}

impl From<Windows> for u32 {
    fn from(windows: Windows) -> Self {
        match windows {
            Windows::Counted { block_size } => block_size,
            Windows::Ignored => u32::MAX,
        }
    }
}

/// The name of a chunk's last block, the index of its group, and its storage.
type ChunkKey = (u64, usize, Medium);

/// A block that a sparse group has. Links sort by parent, so that the children of a block form a range.
#[derive(Copy, Clone, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize, Deserialize)]
struct Link {
    parent: Slot,
    slot: Slot,
    /// The name under which the group has the block.
    name: u64,
}

/// A sparse group of layers.
#[derive(Copy, Clone, Debug, Serialize, Deserialize)]
struct Group {
    number: u32,
    block_size: u32,
    /// Tokens of the window; 0 for a state.
    window: u32,
}

impl Hybrid {
    pub(super) fn bytes(&self) -> usize {
        let chunk_bytes = self.chunks.allocation_size() + self.chunk_names * size_of::<u64>();
        self.peak_names * NAME_BYTES + self.links.len() * LINK_BYTES + chunk_bytes
    }

    pub(super) fn record_size(&mut self) {
        self.peak_names = self.peak_names.max(self.copies.len());
    }

    /// Returns true if updates of resume points were left out since the last call.
    pub(super) fn take_exhausted(&mut self) -> bool {
        std::mem::take(&mut self.steps) > MAX_STEPS
    }

    /// True if storing a name takes further memory.
    fn grows_by(&self, name: u64) -> bool {
        self.copies.len() >= self.peak_names && !self.copies.contains_key(&name)
    }

    pub(super) fn has_group(&self, number: u32) -> bool {
        self.position(number).is_some()
    }

    /// Forgets all blocks, but not the groups.
    pub(super) fn clear(&mut self) {
        self.copies = HashMap::new();
        self.peak_names = 0;
        self.links.clear();
        self.chunks = HashMap::new();
        self.chunk_names = 0;
    }

    /// True if the model is hybrid, and its matches must end at resume points.
    pub(super) fn has_groups(&self) -> bool {
        !self.groups.is_empty() && !self.is_ignored()
    }

    /// Forgets all blocks, and ignores all further events of the sparse groups.
    pub(super) fn ignore(&mut self) {
        self.clear();
        self.windows = Windows::Ignored;
    }

    pub(super) fn is_ignored(&self) -> bool {
        self.windows == Windows::Ignored
    }

    /// Forgets the place of a block in its prompt.
    pub(super) fn unlink(&mut self, parent: Slot, slot: Slot) {
        let all_names = Link { parent, slot, name: 0 }..=Link { parent, slot, name: u64::MAX };
        self.links.extract_if(all_names, |_| true).for_each(drop);
    }

    /// The longest window in blocks, which is [`Block::blocks_to_resume`] for a block that no sparse group has.
    pub(super) fn longest_window(&self) -> u16 {
        self.groups.iter().map(|group| self.window_blocks(group)).max().unwrap_or(0)
    }

    fn position(&self, number: u32) -> Option<usize> {
        self.groups.iter().position(|group| group.number == number)
    }

    /// Number of consecutive blocks that a group needs at the end of a hit.
    fn window_blocks(&self, group: &Group) -> u16 {
        if self.windows != (Windows::Counted { block_size: group.block_size }) {
            // The names of blocks with another size have no known position, so only the last block counts.
            return 1;
        }
        let blocks = group.window.saturating_sub(1).div_ceil(group.block_size.max(1));
        u16::try_from(blocks).unwrap_or(u16::MAX).max(1)
    }

    /// Computes [`Block::blocks_to_resume`] for the block with this name, from the value of its parent.
    fn blocks_to_resume(&self, name: u64, of_parent: u16) -> u16 {
        let copies = self.copies.get(&name).unwrap_or(&[0; MAX_GROUPS]);
        let mut blocks = of_parent.saturating_sub(1);
        for (group, copies) in self.groups.iter().zip(copies) {
            if *copies == 0 {
                blocks = blocks.max(self.window_blocks(group));
            }
        }
        blocks
    }

    /// The links of the blocks that directly follow `parent`.
    fn children(&self, parent: Slot) -> impl Iterator<Item = &Link> {
        self.links.range(Link { parent, slot: 0, name: 0 }..=Link { parent, slot: NO_SLOT, name: 0 })
    }
}

impl BlockMap {
    /// Adds blocks to a sparse group. They may come before those of the full attention.
    pub(super) fn store_sparse(&mut self, event: &Stored) -> Result<(), Dropped> {
        if self.hybrid.is_ignored() {
            return Ok(());
        }
        let Some(group_index) = self.hybrid.position(event.group).or_else(|| self.add_group(event)) else {
            return Err(Dropped { reason: DropReason::OtherGroup, blocks: event.hashes.len() });
        };
        if self.ends_inside_block(event) {
            self.ignore_resume_points();
            return Ok(());
        }
        if event.medium == Medium::Gpu && event.block_size > self.hybrid.groups[group_index].block_size {
            // The first event had only the end of a prompt.
            self.hybrid.groups[group_index].block_size = event.block_size;
            self.recount_windows();
        }
        let mut names = self.missed_window(event, group_index);
        names.retain(|name| self.hybrid.copies.get(name).is_none_or(|copies| copies[group_index] == 0));
        if event.medium != Medium::Gpu {
            names.extend(self.add_chunks(event, group_index));
        }
        names.extend(&event.hashes);
        for (position, name) in names.iter().enumerate() {
            if self.is_full() && self.hybrid.grows_by(*name) {
                self.evidence.has_dropped = true;
                return Err(Dropped { reason: DropReason::OverLimit, blocks: names.len() - position });
            }
            let copies = &mut self.hybrid.copies.entry(*name).or_insert([0; MAX_GROUPS])[group_index];
            *copies = copies.saturating_add(1);
            self.hybrid.record_size();
            if let Some(slot) = self.find(*name) {
                self.link_hybrid(slot, Some(*name));
            }
        }
        Ok(())
    }

    /// Records the offloaded chunks of an event, which names only their last blocks. Returns the other blocks.
    fn add_chunks(&mut self, event: &Stored, group_index: usize) -> Vec<u64> {
        let window_blocks = self.hybrid.window_blocks(&self.hybrid.groups[group_index]);
        let chunk_blocks = self.sparse_chunk_blocks(event).min(window_blocks.into());
        let mut names = Vec::new();
        for last in &event.hashes {
            let key = (*last, group_index, event.medium);
            if self.is_full() || self.hybrid.steps > MAX_STEPS || self.hybrid.chunks.contains_key(&key) {
                continue;
            }
            let earlier = self.earlier_names_in_chunk(*last, chunk_blocks);
            if !earlier.is_empty() {
                self.hybrid.steps += earlier.len();
                self.hybrid.chunk_names += earlier.len();
                names.extend(earlier.iter().rev());
                self.hybrid.chunks.insert(key, earlier);
            }
        }
        names
    }

    /// Names of the blocks that a group has needed to resume before `event`, if their own events were missed.
    ///
    /// A running request also extends blocks, without keeping their windows. Its earlier blocks were observed, unless
    /// it began before the subscription or during a loss of events.
    fn missed_window(&self, event: &Stored, group_index: usize) -> Vec<u64> {
        let group = &self.hybrid.groups[group_index];
        let is_answer = event.hashes.is_empty() && event.tokens.len() <= event.block_size as usize;
        let may_resume = event.medium == Medium::Gpu && event.block_size == group.block_size && !is_answer;
        let Some(parent) = event.parent.filter(|_| may_resume) else { return Vec::new() };
        match self.find(parent).map(|slot| &self.blocks[slot as usize]) {
            Some(last) if last.has(UNOBSERVED) && last.blocks_to_resume > 0 => {
                let ancestors = std::iter::successors(Some(last), |block| self.blocks.get(block.parent as usize));
                let window = ancestors.take(usize::from(self.hybrid.window_blocks(group)));
                let mut names: Vec<u64> = window.filter(|block| !block.has(INFERRED)).map(|block| block.name).collect();
                names.reverse();
                names
            }
            None if !self.orphans.contains(parent) => vec![parent],
            _ => Vec::new(),
        }
    }

    pub(super) fn remove_sparse(&mut self, event: &Removed) {
        let Some(group_index) = self.hybrid.position(event.group) else { return };
        let mut earlier = Vec::new();
        if event.medium != Medium::Gpu {
            for last in &event.hashes {
                earlier.extend(self.hybrid.chunks.remove(&(*last, group_index, event.medium)).unwrap_or_default());
            }
            self.hybrid.chunk_names -= earlier.len();
        }
        for name in event.hashes.iter().chain(&earlier) {
            let Some(copies) = self.hybrid.copies.get_mut(name) else { continue };
            copies[group_index] = copies[group_index].saturating_sub(1);
            let is_gone = *copies == [0; MAX_GROUPS];
            if is_gone {
                self.hybrid.copies.remove(name);
            }
            if let Some(slot) = self.find(*name) {
                if is_gone {
                    self.hybrid.unlink(self.blocks[slot as usize].parent, slot);
                }
                self.update_resume_points(slot, *name);
            }
        }
    }

    /// Forgets the copies that [`Self::missed_window`] may have assumed for a block that has left the GPU. A group that
    /// never had the block sends no removal.
    pub(super) fn forget_assumed_copies(&mut self, name: u64) {
        if !self.hybrid.copies.contains_key(&name) {
            return;
        }
        let slot = self.find(name);
        if slot.is_some_and(|slot| !self.blocks[slot as usize].has(UNOBSERVED)) {
            return;
        }
        self.hybrid.copies.remove(&name);
        if let Some(slot) = slot {
            self.hybrid.unlink(self.blocks[slot as usize].parent, slot);
            self.update_resume_points(slot, name);
        }
    }

    /// Forgets the copies of blocks that are neither in the map nor orphans.
    pub(super) fn forget_unknown_sparse_blocks(&mut self) {
        let mut copies = std::mem::take(&mut self.hybrid.copies);
        copies.retain(|name, _| self.find(*name).is_some() || self.orphans.contains(*name));
        self.hybrid.peak_names = self.hybrid.peak_names.min(copies.len().max(self.blocks.len()));
        copies.shrink_to(self.hybrid.peak_names);
        self.hybrid.chunks.retain(|(last, ..), _| copies.contains_key(last));
        self.hybrid.chunks.shrink_to_fit();
        self.hybrid.chunk_names = self.hybrid.chunks.values().map(Vec::len).sum();
        self.hybrid.copies = copies;
    }

    /// Adds the group of an event, and returns its index; `None` if there are too many groups.
    fn add_group(&mut self, event: &Stored) -> Option<usize> {
        let group_index = self.hybrid.groups.len();
        if group_index >= MAX_GROUPS {
            return None;
        }
        let window = if let Attention::Window(tokens) = event.attention { tokens } else { 0 };
        self.hybrid.groups.push(Group { number: event.group, block_size: event.block_size, window });
        self.recount_windows();
        Some(group_index)
    }

    /// Finds all resume points again, after a change of the groups or of a block size.
    fn recount_windows(&mut self) {
        self.hybrid.windows = Windows::Counted { block_size: self.block_size };
        let longest = self.hybrid.longest_window();
        for slot in 0..slot_of(self.blocks.len()) {
            let block = &self.blocks[slot as usize];
            if !block.has(SYNTHETIC | FREE) {
                self.mark_hybrid(block.adapter);
                self.set_blocks_to_resume(slot, longest);
            }
        }
        for Link { slot, name, .. } in self.hybrid.links.clone() {
            self.update_resume_points(slot, name);
        }
    }

    /// Records the place of a block in its prompt, and finds the resume points that depend on it.
    pub(super) fn link_hybrid(&mut self, slot: Slot, name: Option<u64>) {
        if !self.hybrid.has_groups() {
            return;
        }
        if self.hybrid.windows != (Windows::Counted { block_size: self.block_size }) {
            self.recount_windows();
        }
        if let Some(name) = name.filter(|name| self.hybrid.copies.contains_key(name)) {
            self.hybrid.links.insert(Link { parent: self.blocks[slot as usize].parent, slot, name });
            self.update_resume_points(slot, name);
        }
    }

    /// Updates a block, and those after it as far as that changes anything: at most one window.
    fn update_resume_points(&mut self, slot: Slot, name: u64) {
        let mut open = vec![(slot, name)];
        while let Some((slot, name)) = open.pop() {
            self.hybrid.steps += 1;
            if self.hybrid.steps > MAX_STEPS {
                return;
            }
            let block = &self.blocks[slot as usize];
            let parent = self.blocks.get(block.parent as usize);
            // The blocks before a guess have no names, so the guess stands for its whole window.
            let is_guess = || block.has(UNOBSERVED) || self.guesses.contains(block, slot);
            let parent = parent.filter(|parent| !(parent.has(INFERRED) && is_guess()));
            let blocks = self.hybrid.blocks_to_resume(name, parent.map_or(0, |parent| parent.blocks_to_resume));
            if self.set_blocks_to_resume(slot, blocks) {
                open.extend(self.hybrid.children(slot).map(|child| (child.slot, child.name)));
            }
        }
    }

    /// Returns true if the value has changed.
    fn set_blocks_to_resume(&mut self, slot: Slot, blocks: u16) -> bool {
        let block = &mut self.blocks[slot as usize];
        let was_resume_point = block.is_resume_point();
        let before = std::mem::replace(&mut block.blocks_to_resume, blocks);
        self.count_resume_point(slot, was_resume_point);
        before != blocks
    }

    /// Updates the entry of a resume point after a block has changed.
    pub(super) fn count_resume_point(&mut self, slot: Slot, was_resume_point: bool) {
        if !self.hybrid.has_groups() {
            return;
        }
        match (was_resume_point, self.blocks[slot as usize].is_resume_point()) {
            (false, true) => self.change_resume_entry(slot, |twins| twins.saturating_add(1)),
            (true, false) => self.change_resume_entry(slot, |twins| twins.saturating_sub(1)),
            _ => {}
        }
    }

    /// Changes the number of twins that are resume points, for the prefix of a block.
    pub(super) fn change_resume_entry(&mut self, slot: Slot, twins: fn(u16) -> u16) {
        let Block { fingerprint, end_tokens, adapter, .. } = self.blocks[slot as usize];
        self.change_synthetic(resume_point(fingerprint), end_tokens, adapter, twins);
    }

    /// Tells the index that the model is hybrid. Each report of blocks repeats it, so that it is never the oldest
    /// entry.
    pub(super) fn mark_hybrid(&mut self, adapter: u16) {
        if self.hybrid.has_groups()
            && let Some(slot) = self.change_synthetic(HYBRID_MARKER, 0, adapter, |_| 1)
        {
            let marker = &mut self.blocks[slot as usize];
            marker.reported = NO_TIER;
            if marker.set(CHANGED) {
                self.changed.push_back(slot);
            }
        }
    }

    /// Changes the number of copies of a synthetic entry, and inserts the entry with its first copy.
    pub(super) fn change_synthetic(
        &mut self,
        hash: u64,
        end_tokens: u32,
        adapter: u16,
        copies: impl Fn(u16) -> u16,
    ) -> Option<Slot> {
        let name = hash ^ u64::from(adapter);
        let slot = match self.find(name) {
            // A hostile engine can give this name to a block, whose change would change another entry in turn.
            Some(slot) if self.blocks[slot as usize].has(SYNTHETIC) => slot,
            None if copies(0) > 0 => {
                let mut entry = Block::new(name, hash, NO_SLOT, end_tokens, adapter);
                entry.set(SYNTHETIC);
                self.insert(entry)
            }
            _ => return None,
        };
        // Unlike `change`, this frees no slot, which the caller might still be using.
        self.change_one(slot, |entry| entry.gpu_copies = copies(entry.gpu_copies));
        Some(slot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_files_have_the_windows_as_one_number() {
        for (windows, stored) in [(Windows::Ignored, "4294967295"), (Windows::Counted { block_size: 16 }, "16")] {
            assert_eq!(serde_json::to_string(&windows).unwrap(), stored);
            assert_eq!(serde_json::from_str::<Windows>(stored).unwrap(), windows);
        }
    }
}
