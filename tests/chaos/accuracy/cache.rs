//! A prefix cache like vLLM's, which evicts the least recently used prompts from their ends.
//!
//! A hybrid model has a second group of layers, with a sliding window or a state. That group keeps its blocks only at
//! the end of a prompt and at the end of a shared prefix, and a hit needs a whole window or a state. Without a hit, the
//! blocks with full attention get a second copy.

/// Blocks of the sliding window.
pub(super) const WINDOW_BLOCKS: usize = 2;

/// A group of layers. The value is its number in events.
#[derive(Copy, Clone, PartialEq)]
pub(super) enum Group {
    FullAttention = 0,
    SlidingWindow = 1,
    State = 2,
}

#[derive(Copy, Clone, PartialEq)]
pub(super) struct Block {
    pub(super) group: Group,
    pub(super) hash: u64,
}

pub(super) struct Cache {
    pub(super) groups: &'static [Group],
    /// The least recently used first. A block that was computed twice has two copies.
    blocks: Vec<Block>,
}

impl Group {
    /// The blocks that the group needs to resume after a prefix.
    fn needed_blocks(self, prefix: &[u64]) -> impl Iterator<Item = Block> {
        let count = match self {
            Self::FullAttention => prefix.len(),
            Self::SlidingWindow => WINDOW_BLOCKS,
            Self::State => 1,
        };
        prefix.iter().rev().take(count).map(move |&hash| Block { group: self, hash })
    }
}

impl Cache {
    pub(super) fn new(groups: &'static [Group]) -> Self {
        Self { groups, blocks: Vec::new() }
    }

    /// The number of leading blocks that the engine wouldn't compute again.
    pub(super) fn hits(&self, hashes: &[u64]) -> usize {
        self.hits_in(self.groups, hashes)
    }

    fn hits_in(&self, groups: &[Group], hashes: &[u64]) -> usize {
        let can_resume = |end: &usize| {
            let mut needed = groups.iter().flat_map(|group| group.needed_blocks(&hashes[..*end]));
            needed.all(|block| self.blocks.contains(&block))
        };
        (1..=hashes.len()).rfind(can_resume).unwrap_or(0)
    }

    /// Caches a prompt, and returns the new blocks in the order of the prompt.
    pub(super) fn store(&mut self, hashes: &[u64]) -> Vec<Block> {
        let hits = self.hits(hashes);
        let shared = self.hits_in(&[Group::FullAttention], hashes);
        let mut stored = Vec::new();
        for &group in self.groups.iter().rev() {
            let kept: Vec<Block> = group.needed_blocks(hashes).chain(group.needed_blocks(&hashes[..shared])).collect();
            let computed = hashes[hits..].iter().rev().map(|&hash| Block { group, hash });
            for block in computed.filter(|block| kept.contains(block)) {
                self.blocks.push(block);
                stored.push(block);
            }
            for block in group.needed_blocks(&hashes[..hits]) {
                let position = self.blocks.iter().position(|other| *other == block).unwrap();
                self.blocks[position..].rotate_left(1);
            }
        }
        stored.reverse();
        stored
    }

    /// Evicts blocks until the groups have at most `blocks` on average, and returns the evicted blocks.
    pub(super) fn shrink_to(&mut self, blocks: usize) -> Vec<Block> {
        let surplus = self.blocks.len().saturating_sub(blocks * self.groups.len());
        self.blocks.drain(..surplus).collect()
    }

    /// Evicts a prompt, and returns its blocks.
    pub(super) fn evict(&mut self, hashes: &[u64]) -> Vec<Block> {
        self.blocks.extract_if(.., |block| hashes.contains(&block.hash)).collect()
    }
}
