//! KV cache of a simulated engine: blocks that running requests use, and blocks that are kept for later prompts.
//!
//! Blocks that no running request uses are evicted, the least recently used first. Whoever uses a block also uses those before it,
//! so that a block is always evicted before its parent.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::Arc;

/// Order of eviction: time of the last use, then the latest block of the prompt.
type EvictionKey = (u64, Reverse<usize>);

/// The cache. Prompts are given as their full blocks.
pub struct KvCache {
    capacity_tokens: u64,
    block_tokens: u64,
    blocks: HashMap<u64, Block>,
    /// Blocks that no running request uses.
    unused: BTreeMap<EvictionKey, u64>,
    /// Tokens of running requests outside of `blocks`: incomplete blocks, answers without hashes, and transfers.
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
    /// The request.
    pub request: usize,
    /// All blocks of its prompt.
    pub prompt: Arc<[u64]>,
    /// Those that are new. The earlier ones were stored before.
    pub new: Range<usize>,
}

impl KvCache {
    /// Creates an empty cache.
    pub fn new(capacity_tokens: u64, block_tokens: u64) -> Self {
        Self {
            capacity_tokens,
            block_tokens,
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

    /// True if running requests can also hold these cached blocks, and `private_tokens` more.
    pub fn has_room(&self, cached: &[u64], private_tokens: u64) -> bool {
        let is_unused = |block: &&u64| self.blocks.get(block).is_some_and(|block| block.users == 0);
        let newly_used = cached.iter().filter(is_unused).count() as u64 * self.block_tokens;
        self.running_tokens() + newly_used + private_tokens <= self.capacity_tokens
    }

    /// Protects cached blocks from eviction until they are released.
    pub fn acquire(&mut self, cached: &[u64]) {
        for block in cached {
            self.add_user(*block);
        }
    }

    /// Takes memory for the tokens of a running request, and appends the evicted blocks to `evicted`.
    pub fn allocate(&mut self, private_tokens: u64, evicted: &mut Vec<u64>) {
        self.private_tokens += private_tokens;
        while self.blocks.len() as u64 * self.block_tokens + self.private_tokens > self.capacity_tokens
            && let Some((_, block)) = self.unused.pop_first()
        {
            self.blocks.remove(&block);
            evicted.push(block);
        }
    }

    /// Caches a block that a running request has computed, unless another request did so before.
    pub fn store(&mut self, block: u64) {
        self.private_tokens -= self.block_tokens;
        self.add_user(block);
    }

    /// Frees the blocks that a request has acquired or stored, and its other tokens.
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
    pub fn insert(&mut self, request: usize, prompt: &Arc<[u64]>, blocks: usize) -> CacheChange {
        let blocks = &prompt[..blocks.min((self.capacity_tokens / self.block_tokens) as usize)];
        let new = self.cached_prefix(blocks)..blocks.len();
        let mut evicted = Vec::new();
        self.acquire(&blocks[..new.start]);
        self.allocate(new.len() as u64 * self.block_tokens, &mut evicted);
        for block in &blocks[new.clone()] {
            self.store(*block);
        }
        self.release(blocks, 0);
        if new.is_empty() {
            return CacheChange::default();
        }
        CacheChange { evicted, stored: vec![StoredBlocks { request, prompt: Arc::clone(prompt), new }] }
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

    const BLOCK_TOKENS: u64 = 16;

    fn cache(blocks: u64) -> KvCache {
        KvCache::new(blocks * BLOCK_TOKENS, BLOCK_TOKENS)
    }

    /// Begins a request, and returns the evicted blocks.
    fn admit(cache: &mut KvCache, cached: &[u64], private_tokens: u64) -> Vec<u64> {
        let mut evicted = Vec::new();
        assert!(cache.has_room(cached, private_tokens));
        cache.acquire(cached);
        cache.allocate(private_tokens, &mut evicted);
        evicted
    }

    /// Runs a request from begin to end, and returns the evicted blocks.
    fn serve(cache: &mut KvCache, prompt: &[u64]) -> Vec<u64> {
        let cached = cache.cached_prefix(prompt);
        let new = (prompt.len() - cached) as u64;
        let evicted = admit(cache, &prompt[..cached], new * BLOCK_TOKENS + 10);
        for block in &prompt[cached..] {
            cache.store(*block);
        }
        cache.release(prompt, 10);
        evicted
    }

    #[test]
    fn evicts_the_least_recently_used_blocks_from_their_end() {
        let mut cache = cache(6);
        assert!(serve(&mut cache, &[1, 2, 3]).is_empty());
        assert!(serve(&mut cache, &[1, 4]).is_empty());
        assert_eq!(serve(&mut cache, &[5, 6]), [3], "one block more is needed for the answer");
        assert_eq!(serve(&mut cache, &[7, 8]), [2, 4]);
        assert_eq!(cache.cached_prefix(&[1, 4]), 1);
    }

    #[test]
    fn keeps_blocks_of_running_requests() {
        let mut cache = cache(3);
        serve(&mut cache, &[1, 2]);
        assert!(admit(&mut cache, &[1], 10).is_empty());
        assert_eq!(admit(&mut cache, &[], 2 * BLOCK_TOKENS - 10), [2]);
        assert_eq!(cache.running_tokens(), 3 * BLOCK_TOKENS);
        assert!(!cache.has_room(&[1], 1));
        cache.release(&[1], 10);
        assert_eq!(cache.running_tokens(), 2 * BLOCK_TOKENS - 10);
    }

    #[test]
    fn blocks_that_two_requests_compute_count_once() {
        let mut cache = cache(10);
        admit(&mut cache, &[], BLOCK_TOKENS);
        admit(&mut cache, &[], BLOCK_TOKENS);
        cache.store(1);
        assert_eq!(cache.running_tokens(), 2 * BLOCK_TOKENS);
        cache.store(1);
        assert_eq!(cache.running_tokens(), BLOCK_TOKENS);
        cache.release(&[1], 0);
        assert_eq!(cache.running_tokens(), BLOCK_TOKENS, "the second request still runs");
    }
}
