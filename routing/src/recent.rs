//! A bounded table that keeps the entries that were used last.
//!
//! The table always admits a new entry. Scan-resistant caches prefer entries that were read twice, but most entries
//! here are read only once: by the next turn of their conversation.

use lru::LruCache;
use parking_lot::Mutex;
use std::borrow::Borrow;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::ops::Deref;

/// Maximum number of shards of a table.
const MAX_SHARDS: usize = 16;
/// Fewest entries for each shard. Smaller shards would fill unevenly.
const MIN_SHARD_ENTRIES: usize = 4_096;

/// A thread-safe map of limited size that evicts the least recently used entry. Memory is allocated as it fills.
pub(crate) struct Recent<K, V> {
    shards: Box<[Mutex<Shard<K, V>>]>,
    /// Chooses the shard of a key. The hasher has no random seed, so a table that is filled from [`Recent::iter`] of
    /// another process has the same eviction order.
    hasher: BuildHasherDefault<DefaultHasher>,
}

/// A [`Recent`] table whose size is part of its type, so that it has a default.
pub(crate) struct FixedRecent<K, V, const MAX_ENTRIES: usize>(Recent<K, V>);

impl<K: Eq + Hash, V: Clone, const MAX_ENTRIES: usize> Default for FixedRecent<K, V, MAX_ENTRIES> {
    fn default() -> Self {
        Self(Recent::new(MAX_ENTRIES))
    }
}

impl<K, V, const MAX_ENTRIES: usize> Deref for FixedRecent<K, V, MAX_ENTRIES> {
    type Target = Recent<K, V>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

/// The entries behind one lock.
struct Shard<K, V> {
    entries: LruCache<K, V>,
    weight: usize,
    max_weight: usize,
    weigh: fn(&V) -> usize,
}

impl<K: Eq + Hash, V: Clone> Recent<K, V> {
    /// Creates a table of at most `max_entries` entries.
    pub(crate) fn new(max_entries: usize) -> Self {
        let shards = (max_entries / MIN_SHARD_ENTRIES).clamp(1, MAX_SHARDS);
        Self::with_shards(shards, max_entries, |_| 1)
    }

    /// Creates a table whose values weigh at most `max_weight` together. The weight of a value must not change.
    pub(crate) fn weighted(max_weight: usize, weigh: fn(&V) -> usize) -> Self {
        // A value can't be heavier than its shard.
        Self::with_shards(1, max_weight, weigh)
    }

    fn with_shards(count: usize, max_weight: usize, weigh: fn(&V) -> usize) -> Self {
        let shard = || Shard { entries: LruCache::unbounded(), weight: 0, max_weight: max_weight / count, weigh };
        Self { shards: (0..count).map(|_| Mutex::new(shard())).collect(), hasher: BuildHasherDefault::new() }
    }

    /// Returns the value of a key, and marks it as used.
    pub(crate) fn get<Q: Eq + Hash + ?Sized>(&self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        self.shard(key).lock().entries.get(key).cloned()
    }

    /// Sets the value of a key. A value that is heavier than the whole table only removes the previous value.
    pub(crate) fn insert(&self, key: K, value: V) {
        self.shard(&key).lock().insert(key, value);
    }

    /// Replaces the value of a key with what `change` makes of it, in one step. `change` must not use the table.
    pub(crate) fn update(&self, key: K, change: impl FnOnce(Option<&V>) -> V) {
        let mut shard = self.shard(&key).lock();
        let value = change(shard.entries.peek(&key));
        shard.insert(key, value);
    }

    /// Removes a key, and returns its value.
    pub(crate) fn remove<Q: Eq + Hash + ?Sized>(&self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        self.shard(key).lock().remove(key)
    }

    /// Removes the least recently used entries in the shard of `key` while they have expired. It removes at most two,
    /// so that a call for each insertion lets the table shrink. `has_expired` must not use the table.
    pub(crate) fn remove_expired(&self, key: &K, has_expired: impl Fn(&V) -> bool) {
        let mut shard = self.shard(key).lock();
        for _ in 0..2 {
            if shard.entries.peek_lru().is_some_and(|(_, value)| has_expired(value)) {
                shard.remove_oldest();
            }
        }
    }

    /// True if the table has no entry.
    pub(crate) fn is_empty(&self) -> bool {
        self.shards.iter().all(|shard| shard.lock().entries.is_empty())
    }

    /// Returns copies of all entries, without marking them as used. Copies one shard at a time, starting with its least
    /// recently used entry. No lock is held between two calls of `next`.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (K, V)>
    where
        K: Clone,
    {
        self.shards.iter().flat_map(|shard| {
            let shard = shard.lock();
            shard.entries.iter().rev().map(|(key, value)| (key.clone(), value.clone())).collect::<Vec<_>>()
        })
    }

    fn shard<Q: Hash + ?Sized>(&self, key: &Q) -> &Mutex<Shard<K, V>> {
        &self.shards[self.hasher.hash_one(key) as usize % self.shards.len()]
    }
}

impl<K: Eq + Hash, V> Shard<K, V> {
    fn insert(&mut self, key: K, value: V) {
        let weight = (self.weigh)(&value);
        if weight > self.max_weight {
            self.remove(&key);
            return;
        }
        self.weight += weight;
        if let Some(replaced) = self.entries.put(key, value) {
            self.weight -= (self.weigh)(&replaced);
        }
        while self.weight > self.max_weight && !self.entries.is_empty() {
            self.remove_oldest();
        }
    }

    fn remove_oldest(&mut self) {
        if let Some((_, oldest)) = self.entries.pop_lru() {
            self.weight -= (self.weigh)(&oldest);
        }
    }

    fn remove<Q: Eq + Hash + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let value = self.entries.pop(key)?;
        self.weight -= (self.weigh)(&value);
        Some(value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_table_keeps_new_entries_as_long_as_an_empty_one() {
        let capacity = 2 * MIN_SHARD_ENTRIES;
        let table = Recent::new(capacity);
        for key in 0..5 * capacity {
            table.insert(key, ());
            if let Some(earlier) = key.checked_sub(capacity / 4) {
                assert_eq!(table.get(&earlier), Some(()), "after {key} entries");
            }
        }
        assert_eq!(table.iter().count(), capacity);
    }

    #[test]
    fn a_copy_evicts_the_same_entries_as_the_original() {
        let capacity = 4 * MIN_SHARD_ENTRIES;
        let original = Recent::new(capacity);
        for key in 0..capacity {
            original.insert(key, ());
        }
        let copy = Recent::new(capacity);
        for (key, value) in original.iter() {
            copy.insert(key, value);
        }
        for key in capacity..capacity * 3 / 2 {
            original.insert(key, ());
            copy.insert(key, ());
        }
        for key in 0..capacity {
            assert_eq!(copy.get(&key), original.get(&key), "key {key}");
        }
    }

    #[test]
    fn evicts_the_least_recently_used_values_by_weight() {
        let table = Recent::weighted(10, |weight: &usize| *weight);
        let keys = || table.iter().map(|(key, _)| key).collect::<String>();
        for key in ['a', 'b', 'c'] {
            table.insert(key, 3);
        }
        table.get(&'a');
        table.insert('d', 4);
        assert_eq!(keys(), "cad");

        table.update('d', |weight| weight.unwrap() - 3);
        assert_eq!(table.remove(&'c'), Some(3));
        table.insert('e', 6);
        assert_eq!(keys(), "ade", "replaced and removed values weigh nothing");

        table.insert('e', 11);
        assert_eq!(keys(), "ad", "a value that can't fit evicts no other");
    }
}
