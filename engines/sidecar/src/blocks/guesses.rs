//! Withdraws a recovered prefix if later events contradict it.
//!
//! A *guess* is a block whose name comes from an event, and whose prefix hash comes from a lookup. It is wrong if the
//! same content follows two prefixes, and only the other prefix was looked up. All blocks after it are then wrong too.
//!
//! - If the engine stores a prompt from its beginning, the result is certain. It ends a guess that has the same name for
//!   another prefix, or another name for the same prefix.
//! - Other evidence also rests on a lookup, and counts as one vote. A guess ends when it has no majority.

use super::BlockMap;
use super::block::{Block, FREE, INFERRED, NO_SLOT, SYNTHETIC, Slot};
use super::slot_of;
use crate::decode::Stored;
use hashbrown::HashMap;
use prefixd_index::fingerprint;

/// A guess with this lead is no longer tested.
const MAX_LEAD: u8 = 32;

#[derive(Copy, Clone, Debug)]
struct Guess {
    slot: Slot,
    /// Votes for the guess, less the votes against it.
    lead: u8,
}

/// The guesses of a map, by adapter and prefix hash.
#[derive(Debug, Default)]
pub(super) struct Guesses(HashMap<(u16, u64), Guess>);

impl Guesses {
    /// Finds the guesses in a saved map, which has no votes. A guess of a prompt's first block can't be recognized.
    pub(super) fn restore(blocks: &[Block]) -> Self {
        let mut guesses = Self::default();
        for (slot, block) in blocks.iter().enumerate() {
            let has_inferred_parent = blocks.get(block.parent as usize).is_some_and(|parent| parent.has(INFERRED));
            if has_inferred_parent && block.gpu_copies > 0 && !block.has(FREE | INFERRED | SYNTHETIC) {
                guesses.insert(blocks, slot_of(slot));
            }
        }
        guesses
    }

    pub(super) fn bytes(&self) -> usize {
        self.0.allocation_size()
    }

    pub(super) fn insert(&mut self, blocks: &[Block], slot: Slot) {
        let block = &blocks[slot as usize];
        self.0.insert((block.adapter, block.fingerprint), Guess { slot, lead: 1 });
    }

    /// Removes the guess in a slot, if there is one.
    pub(super) fn remove(&mut self, block: &Block, slot: Slot) {
        if self.contains(block, slot) {
            self.0.remove(&(block.adapter, block.fingerprint));
        }
    }

    pub(super) fn contains(&self, block: &Block, slot: Slot) -> bool {
        self.of_prefix(block.adapter, block.fingerprint).is_some_and(|guess| guess.slot == slot)
    }

    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn of_prefix(&self, adapter: u16, hash: u64) -> Option<Guess> {
        self.0.get(&(adapter, hash)).copied()
    }
}

impl BlockMap {
    /// The guess on which the prefix hash of a block rests; `None` if that hash is certain.
    fn guess_of(&self, mut slot: Slot) -> Option<Guess> {
        if self.guesses.is_empty() {
            return None;
        }
        while let Some(block) = self.blocks.get(slot as usize) {
            let is_first_named = self.blocks.get(block.parent as usize).is_none_or(|parent| parent.has(INFERRED));
            if is_first_named && self.guesses.contains(block, slot) {
                return self.guesses.of_prefix(block.adapter, block.fingerprint);
            }
            slot = block.parent;
        }
        None
    }

    /// True if the nodes should be asked about an event that continues the block `parent`, to test a guess.
    pub(super) fn should_test_guess(&self, event: &Stored, parent: Slot) -> bool {
        let Some(block) = self.blocks.get(parent as usize) else { return false };
        // A single block after a deeper block is usually a part of an answer, which no lookup has.
        let may_be_looked_up = event.hashes.len() > 1 || self.guesses.contains(block, parent);
        may_be_looked_up && self.guess_of(parent).is_some_and(|guess| guess.lead < MAX_LEAD)
    }

    /// True if a block and the blocks before it have exactly these prefix hashes.
    fn has_prefix(&self, mut slot: Slot, prefix: &[u64]) -> bool {
        for hash in prefix.iter().rev() {
            match self.blocks.get(slot as usize) {
                Some(block) if block.fingerprint == *hash => slot = block.parent,
                _ => return false,
            }
        }
        slot == NO_SLOT
    }

    /// Counts a vote: the nodes have answered that `slot` ends `prefix`. All hashes are compared, because a lookup can
    /// have any hashes before the right one.
    pub(super) fn vote_on_guess(&mut self, slot: Slot, prefix: &[u64]) {
        let Some(guess) = self.guess_of(slot) else { return };
        if !self.has_prefix(slot, prefix) {
            self.set_lead(guess, guess.lead - 1);
        } else if guess.slot == slot {
            // A deeper block confirms nothing, because it may belong to the prompt that has caused the guess.
            self.set_lead(guess, MAX_LEAD.min(guess.lead + 1));
        }
    }

    /// Decides whether a block with an unknown name may be guessed to have this prefix hash. It may not if the engine
    /// holds the prefix under a known name. If that name is itself a guess, the attempt is a vote against it.
    pub(super) fn admit_guess(&mut self, adapter: u16, hash: u64) -> bool {
        if let Some(rival) = self.guesses.of_prefix(adapter, hash) {
            self.set_lead(rival, rival.lead - 1);
            return false;
        }
        !self.twins.has_named_gpu_copy(&self.blocks, adapter, hash)
    }

    /// Weighs a block that the engine stores after `parent` against the guess that it contradicts, if there is one.
    pub(super) fn check_guesses(&mut self, parent: Slot, adapter: u16, name: u64, hash: u64) {
        if self.guesses.is_empty() {
            return;
        }
        let contradicted = match self.find(name) {
            Some(slot) if self.blocks[slot as usize].fingerprint == hash => None,
            Some(slot) => self.guess_of(slot),
            None => self.guesses.of_prefix(adapter, hash),
        };
        let Some(guess) = contradicted else { return };
        match self.guess_of(parent) {
            None => self.withdraw(guess.slot),
            Some(own) if own.slot != guess.slot => self.set_lead(guess, guess.lead - 1),
            Some(_) => {}
        }
    }

    /// Updates the lead of a guess, and withdraws the guess at a lead of 0.
    fn set_lead(&mut self, guess: Guess, lead: u8) {
        if lead == 0 {
            return self.withdraw(guess.slot);
        }
        let block = &self.blocks[guess.slot as usize];
        self.guesses.0.insert((block.adapter, block.fingerprint), Guess { lead, ..guess });
    }

    /// Removes a guess and all blocks after it. Their names are unknown again, so their next children are orphans.
    fn withdraw(&mut self, guess: Slot) {
        self.guesses.remove(&self.blocks[guess as usize], guess);
        let withdrawn = self.subtree(guess);
        for &slot in &withdrawn {
            let Block { name, fingerprint, .. } = self.blocks[slot as usize];
            self.orphans.mark_unplaced(name);
            // The block must stay until its removal is reported, so it gets a name that no event will use.
            self.rename(slot, fingerprint::chained(name, fingerprint));
        }
        for slot in withdrawn {
            self.change(slot, Block::remove_copies);
        }
    }

    /// A block and all blocks after it. Blocks know only their parents, so this reads the whole map.
    fn subtree(&self, root: Slot) -> Vec<Slot> {
        // Whether each block is in the subtree; `None` until that is known.
        let mut is_inside: Vec<Option<bool>> = vec![None; self.blocks.len()];
        is_inside[root as usize] = Some(true);
        let mut subtree = Vec::new();
        let mut path = Vec::new();
        for start in (0..self.blocks.len()).filter(|slot| !self.blocks[*slot].has(FREE | SYNTHETIC)) {
            // Walks up to the first block with a known result, which then holds for the whole path.
            let mut slot = start;
            while is_inside.get(slot) == Some(&None) {
                path.push(slot);
                slot = self.blocks[slot].parent as usize;
            }
            let reaches_root = is_inside.get(slot) == Some(&Some(true));
            for slot in path.drain(..) {
                is_inside[slot] = Some(reaches_root);
            }
            if reaches_root {
                subtree.push(slot_of(start));
            }
        }
        subtree
    }
}
