//! The caches that the replicas of each pool would have under round-robin. The replicas get equal shares of the
//! traffic, so one LRU list for all of them evicts about what separate lists would.

use lru::LruCache;

/// Maximum number of pools.
const MAX_POOLS: usize = 4_096;

/// The hash of a prefix, and the bit of a replica that has its last part.
pub(super) type PrefixCopy = (u64, u64);

/// The simulated pools.
pub(super) struct RoundRobin {
    pools: LruCache<u64, Pool>,
    copies: usize,
    max_copies: usize,
}

struct Pool {
    requests: u64,
    /// The tokens of each copy, and their sum.
    copies: LruCache<PrefixCopy, u32>,
    tokens: u64,
}

impl RoundRobin {
    pub(super) fn new(max_copies: usize) -> Self {
        Self { pools: LruCache::unbounded(), copies: 0, max_copies }
    }

    /// Returns the bit of the replica whose turn it is, among at most 64.
    pub(super) fn next_replica(&mut self, pool: u64, replicas: u64) -> u64 {
        if self.pools.len() >= MAX_POOLS
            && let Some((_, oldest)) = self.pools.pop_lru()
        {
            self.copies -= oldest.copies.len();
        }
        let pool =
            self.pools.get_or_insert_mut(pool, || Pool { requests: 0, copies: LruCache::unbounded(), tokens: 0 });
        pool.requests += 1;
        1 << (pool.requests % replicas)
    }

    /// Records that a replica of the latest pool has used a copy.
    pub(super) fn touch(&mut self, copy: PrefixCopy, tokens: u32) {
        let Some((_, pool)) = self.pools.iter_mut().next() else { return };
        pool.tokens += u64::from(tokens);
        match pool.copies.put(copy, tokens) {
            Some(earlier) => pool.tokens -= u64::from(earlier),
            None => self.copies += 1,
        }
    }

    /// Removes and returns the copies that the latest pool has no capacity for. Copies that only exceed the memory of
    /// this table are forgotten, and so count as cached.
    pub(super) fn evict(&mut self, capacity_tokens: u64) -> Vec<PrefixCopy> {
        let mut evicted = Vec::new();
        if let Some((_, pool)) = self.pools.iter_mut().next() {
            while pool.tokens > capacity_tokens {
                evicted.extend(pool.remove_oldest());
            }
        }
        self.copies -= evicted.len();
        while self.copies > self.max_copies
            && let Some((_, oldest)) = self.pools.iter_mut().next_back()
        {
            match oldest.remove_oldest() {
                Some(_) => self.copies -= 1,
                None => _ = self.pools.pop_lru(),
            }
        }
        evicted
    }
}

impl Pool {
    fn remove_oldest(&mut self) -> Option<PrefixCopy> {
        let (copy, tokens) = self.copies.pop_lru()?;
        self.tokens -= u64::from(tokens);
        Some(copy)
    }
}
