//! Simulated prefix cache of an engine. Like vLLM and SGLang, it evicts the least recently used leaf, i.e. a block that no
//! cached block extends. Cached blocks therefore always form complete prefixes.

use std::collections::{BTreeSet, HashMap};

/// The cache of one engine.
pub struct PrefixCache {
    /// Maximum number of blocks.
    capacity: usize,
    /// Number of served requests; the clock of the LRU order.
    tick: u64,
    cached: HashMap<u64, Block>,
    /// Blocks without a cached child, by last use; the next to evict is first.
    leaves: BTreeSet<(u64, u64)>,
}

struct Block {
    parent: Option<u64>,
    children: usize,
    last_used: u64,
}

/// Effect of a request on the cache.
#[derive(Debug, PartialEq, Eq)]
pub struct Served {
    /// Number of leading blocks that were cached before.
    pub hit_blocks: usize,
    /// Number of leading blocks that are cached now; not all if the cache is too small for the request.
    pub cached_blocks: usize,
    /// Evicted blocks, in order.
    pub evicted: Vec<u64>,
}

impl PrefixCache {
    /// Creates an empty cache for `capacity` blocks.
    pub fn new(capacity: usize) -> Self {
        Self { capacity, tick: 0, cached: HashMap::new(), leaves: BTreeSet::new() }
    }

    /// Returns the number of leading blocks of `chain` that are cached.
    pub fn cached_prefix(&self, chain: &[u64]) -> usize {
        chain.iter().take_while(|id| self.cached.contains_key(id)).count()
    }

    /// Serves a prompt: caches its blocks and evicts others if necessary, but never blocks of the same prompt.
    pub fn serve(&mut self, chain: &[u64]) -> Served {
        self.tick += 1;
        let hit_blocks = self.cached_prefix(chain);
        for id in &chain[..hit_blocks] {
            self.touch(*id);
        }
        let mut cached_blocks = hit_blocks;
        let mut evicted = Vec::new();
        for &id in &chain[hit_blocks..] {
            let parent = cached_blocks.checked_sub(1).map(|i| chain[i]);
            if self.cached.len() >= self.capacity {
                match self.evict_one(parent) {
                    Some(victim) => evicted.push(victim),
                    None => break,
                }
            }
            self.store(id, parent);
            cached_blocks += 1;
        }
        Served { hit_blocks, cached_blocks, evicted }
    }

    fn touch(&mut self, id: u64) {
        if let Some(block) = self.cached.get_mut(&id) {
            if self.leaves.remove(&(block.last_used, id)) {
                self.leaves.insert((self.tick, id));
            }
            block.last_used = self.tick;
        }
    }

    fn store(&mut self, id: u64, parent: Option<u64>) {
        if let Some((parent_id, block)) = parent.and_then(|id| Some((id, self.cached.get_mut(&id)?))) {
            block.children += 1;
            self.leaves.remove(&(block.last_used, parent_id));
        }
        self.cached.insert(id, Block { parent, children: 0, last_used: self.tick });
        self.leaves.insert((self.tick, id));
    }

    /// Evicts the least recently used leaf other than `keep`, if there is one.
    fn evict_one(&mut self, keep: Option<u64>) -> Option<u64> {
        let (last_used, victim) = *self.leaves.iter().find(|(_, id)| Some(*id) != keep)?;
        self.leaves.remove(&(last_used, victim));
        let block = self.cached.remove(&victim)?;
        if let Some((parent_id, parent)) = block.parent.and_then(|id| Some((id, self.cached.get_mut(&id)?))) {
            parent.children -= 1;
            if parent.children == 0 {
                self.leaves.insert((parent.last_used, parent_id));
            }
        }
        Some(victim)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn served(hit_blocks: usize, cached_blocks: usize, evicted: &[u64]) -> Served {
        Served { hit_blocks, cached_blocks, evicted: evicted.to_vec() }
    }

    #[test]
    fn repeated_blocks_are_hits() {
        let mut engine = PrefixCache::new(10);
        assert_eq!(engine.serve(&[1, 2, 3]), served(0, 3, &[]));
        assert_eq!(engine.serve(&[1, 2, 4]), served(2, 3, &[]));
        assert_eq!(engine.cached_prefix(&[1, 2, 3]), 3);
        assert_eq!(engine.cached_prefix(&[9, 2, 3]), 0);
    }

    #[test]
    fn evicts_the_least_recently_used_leaf() {
        let mut engine = PrefixCache::new(5);
        engine.serve(&[1, 2, 3]);
        engine.serve(&[1, 4]);
        engine.serve(&[1, 2, 3]);
        assert_eq!(engine.serve(&[1, 5, 6]), served(1, 3, &[4]), "4 is older than 3, and 5 fits without an eviction");
        assert_eq!(engine.serve(&[1, 7]), served(1, 2, &[3]));
        assert_eq!(engine.serve(&[1, 8]), served(1, 2, &[2]), "2 has become a leaf");
    }

    #[test]
    fn evicts_children_before_their_parent() {
        let mut engine = PrefixCache::new(3);
        engine.serve(&[1, 2, 3]);
        assert_eq!(engine.serve(&[4, 5]), served(0, 2, &[3, 2]));
        assert_eq!(engine.cached_prefix(&[1, 2, 3]), 1);
    }

    #[test]
    fn caches_the_start_of_a_prompt_that_is_too_large() {
        let mut engine = PrefixCache::new(3);
        engine.serve(&[9]);
        assert_eq!(engine.serve(&[1, 2, 3, 4, 5]), served(0, 3, &[9]));
        assert_eq!(engine.cached_prefix(&[1, 2, 3, 4, 5]), 3);
        assert_eq!(PrefixCache::new(0).serve(&[1]), served(0, 0, &[]));
    }

    /// The same cache as a plain list of (block, parent, last use).
    struct Naive {
        capacity: usize,
        tick: u64,
        blocks: Vec<(u64, Option<u64>, u64)>,
    }

    impl Naive {
        fn serve(&mut self, chain: &[u64]) -> Served {
            self.tick += 1;
            let hit_blocks = chain.iter().take_while(|id| self.blocks.iter().any(|b| b.0 == **id)).count();
            for block in &mut self.blocks {
                if chain[..hit_blocks].contains(&block.0) {
                    block.2 = self.tick;
                }
            }
            let (mut cached_blocks, mut evicted) = (hit_blocks, Vec::new());
            for i in hit_blocks..chain.len() {
                let parent = i.checked_sub(1).map(|i| chain[i]);
                if self.blocks.len() >= self.capacity {
                    let is_leaf = |id: u64| !self.blocks.iter().any(|b| b.1 == Some(id));
                    let mut leaves: Vec<_> =
                        self.blocks.iter().filter(|b| is_leaf(b.0) && Some(b.0) != parent).collect();
                    leaves.sort_by_key(|b| (b.2, b.0));
                    let Some(victim) = leaves.first().map(|b| b.0) else { break };
                    self.blocks.retain(|b| b.0 != victim);
                    evicted.push(victim);
                }
                self.blocks.push((chain[i], parent, self.tick));
                cached_blocks += 1;
            }
            Served { hit_blocks, cached_blocks, evicted }
        }
    }

    #[test]
    fn agrees_with_a_naive_cache_on_random_prompts() {
        use rand::{RngExt, SeedableRng};
        for seed in 0..50 {
            let mut rng = rand::rngs::StdRng::seed_from_u64(seed);
            let capacity = rng.random_range(0..12);
            let (mut engine, mut naive) = (PrefixCache::new(capacity), Naive { capacity, tick: 0, blocks: Vec::new() });
            for step in 0..200 {
                // The ids form a binary tree in heap order; a prompt is the path from the root to a random node.
                let mut id: u64 = rng.random_range(1..32);
                let mut chain = Vec::new();
                while id > 0 {
                    chain.insert(0, id);
                    id /= 2;
                }
                assert_eq!(engine.serve(&chain), naive.serve(&chain), "seed {seed}, step {step}");
            }
        }
    }
}
