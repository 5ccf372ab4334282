//! The orders of eviction and expiry across all replicas. The ordered sets contain only the *first* entry of each
//! replica, which is its next entry to be removed. The keys include every tie-breaker of the API contract.

use crate::block_hash::BlockHash;
use crate::catalog::names::{Partition, Replica};
use crate::catalog::settings;
use crate::policy::PolicySet;
use crate::store::EvictionRank;
use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Position of an entry in age order: oldest first, then larger token counts, then by partition, hash and replica.
#[derive(Clone)]
pub(crate) struct AgeKey {
    pub(crate) last_seen_us: u64,
    pub(crate) tokens: Reverse<i32>,
    pub(crate) partition: Arc<Partition>,
    pub(crate) hash: BlockHash,
    pub(crate) replica: Arc<Replica>,
}

impl AgeKey {
    pub(crate) fn rank(&self) -> EvictionRank {
        EvictionRank { accesses: 0, seen_us: self.last_seen_us, tokens: self.tokens }
    }
}

impl Ord for AgeKey {
    fn cmp(&self, other: &Self) -> Ordering {
        self.rank()
            .cmp(&other.rank())
            .then_with(|| self.partition.cmp_names(&other.partition))
            .then_with(|| self.hash.cmp(&other.hash))
            .then_with(|| self.replica.name.cmp(&other.replica.name))
            .then_with(|| self.replica.number.cmp(&other.replica.number))
    }
}

impl PartialOrd for AgeKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for AgeKey {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for AgeKey {}

/// Order in which a full index chooses the *victims* to evict: access count (0 for LRU tenants), then age.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct VictimKey {
    pub(crate) accesses: u32,
    pub(crate) age: AgeKey,
}

impl VictimKey {
    pub(crate) fn rank(&self) -> EvictionRank {
        EvictionRank { accesses: self.accesses, ..self.age.rank() }
    }
}

/// Position of a stats row in expiry order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct StatsKey {
    pub(crate) liveness_us: u64,
    pub(crate) tenant: Arc<str>,
    pub(crate) model: Arc<str>,
    pub(crate) replica: Arc<str>,
    pub(crate) replica_number: u32,
}

/// TTL of a tenant. Tenants without their own share a class, so that a new default doesn't change the order.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TtlClass {
    Default,
    /// The TTL of the tenant's policy, in microseconds.
    Own(u64),
}

impl TtlClass {
    pub(crate) fn of(policies: &PolicySet, tenant: &str) -> Self {
        settings::policy_ttl_us(policies, tenant).map_or(Self::Default, Self::Own)
    }

    pub(crate) fn has_expired(self, since_us: u64, now_us: u64, default_ttl_us: u64) -> bool {
        now_us.saturating_sub(since_us) >= self.ttl_us(default_ttl_us)
    }

    pub(crate) fn ttl_us(self, default_us: u64) -> u64 {
        match self {
            Self::Default => default_us,
            Self::Own(ttl_us) => ttl_us,
        }
    }
}

/// A separate ordered set of keys `K` for each class `C`.
pub(crate) struct ClassOrder<C, K>(BTreeMap<C, BTreeSet<K>>);

/// Ordered keys by TTL. The expired ones of each class are at its beginning.
pub(crate) type TtlOrder<K> = ClassOrder<TtlClass, K>;

impl<C, K> Default for ClassOrder<C, K> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

/// Key with a time from which its age is counted.
pub(crate) trait Aged: Ord {
    fn since_us(&self) -> u64;
}

impl Aged for AgeKey {
    fn since_us(&self) -> u64 {
        self.last_seen_us
    }
}

impl Aged for StatsKey {
    fn since_us(&self) -> u64 {
        self.liveness_us
    }
}

impl<C: Ord, K: Ord> ClassOrder<C, K> {
    pub(crate) fn insert(&mut self, class: C, key: K) {
        self.0.entry(class).or_default().insert(key);
    }

    pub(crate) fn remove(&mut self, class: C, key: &K) {
        if let Some(keys) = self.0.get_mut(&class) {
            keys.remove(key);
            if keys.is_empty() {
                self.0.remove(&class);
            }
        }
    }

    /// Keys of a class in order.
    pub(crate) fn iter(&self, class: C) -> impl Iterator<Item = &K> {
        self.0.get(&class).into_iter().flatten()
    }
}

impl<K: Aged> TtlOrder<K> {
    /// First expired key over all classes.
    pub(crate) fn first_expired(&self, now_us: u64, default_ttl_us: u64) -> Option<&K> {
        let first_of_each_class = self.0.iter().filter_map(|(class, keys)| {
            keys.first().filter(|key| class.has_expired(key.since_us(), now_us, default_ttl_us))
        });
        first_of_each_class.min()
    }

    /// Returns the expired key that follows [`Self::first_expired`].
    pub(crate) fn second_expired(&self, now_us: u64, default_ttl_us: u64) -> Option<&K> {
        let mut candidates: Vec<&K> = Vec::new();
        for (class, keys) in &self.0 {
            let first_two = keys.iter().take(2);
            candidates.extend(first_two.filter(|key| class.has_expired(key.since_us(), now_us, default_ttl_us)));
        }
        candidates.sort_unstable();
        candidates.get(1).copied()
    }
}

impl TtlOrder<AgeKey> {
    /// Returns the numbers of the replicas whose key is no newer than `seen_us`. Skips the TTL classes in which an
    /// entry of that age hasn't expired.
    pub(crate) fn replicas_with_expired(&self, seen_us: u64, now_us: u64, default_ttl_us: u64) -> Vec<u32> {
        let expired = self.0.iter().filter(|(class, _)| class.has_expired(seen_us, now_us, default_ttl_us));
        let keys = expired.flat_map(|(_, keys)| keys.iter().take_while(|key| key.last_seen_us <= seen_us));
        keys.map(|key| key.replica.number).collect()
    }
}

/// The orders across all replicas.
#[derive(Default)]
pub(crate) struct EvictionOrders {
    /// Lower bound of each replica's first entry in the eviction order at the cap, by tenant number.
    pub(crate) victims: ClassOrder<u32, VictimKey>,
    /// Lower bound of the oldest entry of each replica.
    pub(crate) ages: TtlOrder<AgeKey>,
    /// All stats rows.
    pub(crate) stats: TtlOrder<StatsKey>,
    /// Numbers of the replicas whose key in `victims`, or in `ages`, may be too high.
    pub(crate) dirty_victims: BTreeSet<u32>,
    pub(crate) dirty_ages: BTreeSet<u32>,
}
