//! KV cache of a simulated engine: blocks that running requests use, and blocks that are kept for later prompts.
//!
//! Blocks that no running request uses are evicted, the least recently used first. Whoever uses a block also uses those before it,
//! so that a block is always evicted before its predecessor.

use crate::replay::model::Model;
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::Arc;

/// Order of eviction: time of the last use, then the latest block of the prompt.
type EvictionKey = (u64, Reverse<usize>);

/// The cache. Prompts are given as their full blocks.
pub struct KvCache {
    max_running_tokens: u64,
    max_blocks: u64,
    block_tokens: u64,
    blocks: HashMap<u64, Block>,
    /// Blocks that no running request uses.
    unused: BTreeMap<EvictionKey, u64>,
    /// Tokens of running requests outside of `blocks`: prompts that aren't computed yet, incomplete blocks and answers.
    private_tokens: u64,
    uses: u64,
}

struct Block {
    users: u32,
    eviction: EvictionKey,
}

/// Change of a cache.
#[derive(Debug, Default, PartialEq)]
pub struct CacheChange {
    /// Blocks that were evicted, before others were stored.
    pub evicted: Vec<u64>,
    /// Blocks that are cached now.
    pub stored: Vec<StoredBlocks>,
}

/// Blocks that a request has computed.
#[derive(Debug, PartialEq)]
pub struct StoredBlocks {
    /// All blocks of its prompt.
    pub prompt: Arc<[u64]>,
    /// Those that are new. The earlier ones were stored before.
    pub new: Range<usize>,
}

impl KvCache {
    /// Creates an empty cache.
    pub fn new(model: &Model) -> Self {
        Self {
            max_running_tokens: model.running_tokens,
            max_blocks: model.cache_tokens / model.block_tokens,
            block_tokens: model.block_tokens,
            blocks: HashMap::new(),
            unused: BTreeMap::new(),
            private_tokens: 0,
            uses: 0,
        }
    }

    /// Returns the number of leading blocks that are cached.
    pub fn cached_prefix(&self, prompt: &[u64]) -> usize {
        prompt.iter().take_while(|block| self.blocks.contains_key(block)).count()
    }

    /// Returns the tokens that running requests hold.
    pub fn running_tokens(&self) -> u64 {
        (self.blocks.len() - self.unused.len()) as u64 * self.block_tokens + self.private_tokens
    }

    /// Reserves memory for a request that uses these cached blocks, and needs `private_tokens` more. Returns the evicted blocks, or
    /// `None` if there isn't enough memory. A request that is alone always gets it.
    pub fn admit(&mut self, cached: &[u64], private_tokens: u64) -> Option<Vec<u64>> {
        let is_unused = |block: &&u64| self.blocks.get(block).is_some_and(|block| block.users == 0);
        let newly_used = cached.iter().filter(is_unused).count() as u64 * self.block_tokens;
        let running = self.running_tokens();
        if running > 0 && running + newly_used + private_tokens > self.max_running_tokens {
            return None;
        }
        for block in cached {
            self.add_user(*block);
        }
        self.private_tokens += private_tokens;
        let mut evicted = Vec::new();
        while self.blocks.len() as u64 + self.private_tokens.div_ceil(self.block_tokens) > self.max_blocks
            && let Some((_, block)) = self.unused.pop_first()
        {
            self.blocks.remove(&block);
            evicted.push(block);
        }
        Some(evicted)
    }

    /// Caches a block that a running request has computed, unless another request did so before.
    pub fn store(&mut self, block: u64) {
        self.private_tokens -= self.block_tokens;
        self.add_user(block);
    }

    /// Ends a request. All its blocks have been stored; `private_tokens` are left.
    pub fn release(&mut self, prompt: &[u64], private_tokens: u64) {
        self.private_tokens -= private_tokens;
        self.uses += 1;
        for (at, id) in prompt.iter().enumerate() {
            if let Some(block) = self.blocks.get_mut(id) {
                block.users -= 1;
                if block.users == 0 {
                    block.eviction = (self.uses, Reverse(at));
                    self.unused.insert(block.eviction, *id);
                }
            }
        }
    }

    /// Caches as much of a prompt as fits, as the most recently used. For a host tier, which has no running requests.
    pub fn insert(&mut self, prompt: &Arc<[u64]>, blocks: usize) -> CacheChange {
        let blocks = &prompt[..blocks.min(self.max_blocks as usize)];
        let new = self.cached_prefix(blocks)..blocks.len();
        let evicted = self.admit(&blocks[..new.start], new.len() as u64 * self.block_tokens).unwrap_or_default();
        for block in &blocks[new.clone()] {
            self.store(*block);
        }
        self.release(blocks, 0);
        if new.is_empty() {
            return CacheChange::default();
        }
        CacheChange { evicted, stored: vec![StoredBlocks { prompt: Arc::clone(prompt), new }] }
    }

    fn add_user(&mut self, id: u64) {
        let block = self.blocks.entry(id).or_insert(Block { users: 0, eviction: (0, Reverse(0)) });
        if block.users == 0 {
            self.unused.remove(&block.eviction);
        }
        block.users += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replay::model::MODEL_8B;

    const BLOCK_TOKENS: u64 = MODEL_8B.block_tokens;

    fn cache(running_blocks: u64, cached_blocks: u64) -> KvCache {
        let mut model = MODEL_8B;
        (model.running_tokens, model.cache_tokens) = (running_blocks * BLOCK_TOKENS, cached_blocks * BLOCK_TOKENS);
        KvCache::new(&model)
    }

    /// Runs a request from begin to end, and returns the evicted blocks.
    fn serve(cache: &mut KvCache, prompt: &[u64]) -> Vec<u64> {
        let cached = cache.cached_prefix(prompt);
        let new = (prompt.len() - cached) as u64;
        let evicted = cache.admit(&prompt[..cached], new * BLOCK_TOKENS + 10).unwrap();
        for block in &prompt[cached..] {
            cache.store(*block);
        }
        cache.release(prompt, 10);
        evicted
    }

    #[test]
    fn evicts_the_least_recently_used_blocks_from_their_end() {
        let mut cache = cache(10, 6);
        assert!(serve(&mut cache, &[1, 2, 3]).is_empty());
        assert!(serve(&mut cache, &[1, 4]).is_empty());
        assert_eq!(serve(&mut cache, &[5, 6]), [3], "one block more is needed for the answer");
        assert_eq!(serve(&mut cache, &[7, 8]), [2, 4]);
        assert_eq!(cache.cached_prefix(&[1, 4]), 1);
    }

    #[test]
    fn keeps_blocks_of_running_requests() {
        let mut cache = cache(3, 3);
        serve(&mut cache, &[1, 2]);
        assert_eq!(cache.admit(&[1], 10), Some(vec![]));
        assert_eq!(cache.admit(&[], 2 * BLOCK_TOKENS - 10), Some(vec![2]));
        assert_eq!(cache.running_tokens(), 3 * BLOCK_TOKENS);
        assert_eq!(cache.admit(&[1], 1), None);
        cache.release(&[1], 10);
        assert_eq!(cache.running_tokens(), 2 * BLOCK_TOKENS - 10);
    }

    #[test]
    fn a_request_that_is_alone_always_fits() {
        let mut cache = cache(3, 3);
        assert_eq!(cache.admit(&[], 100 * BLOCK_TOKENS), Some(vec![]));
        assert_eq!(cache.admit(&[], 1), None);
    }

    #[test]
    fn blocks_that_two_requests_compute_count_once() {
        let mut cache = cache(10, 10);
        cache.admit(&[], BLOCK_TOKENS).unwrap();
        cache.admit(&[], BLOCK_TOKENS).unwrap();
        cache.store(1);
        assert_eq!(cache.running_tokens(), 2 * BLOCK_TOKENS);
        cache.store(1);
        assert_eq!(cache.running_tokens(), BLOCK_TOKENS);
        cache.release(&[1], 0);
        assert_eq!(cache.running_tokens(), BLOCK_TOKENS, "the second request still runs");
    }
}
