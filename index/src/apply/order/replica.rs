//! The writer's state of a replica: its counters, and the eviction order of its slabs. Both are kept for each replica,
//! so that clearing a replica takes constant time.
//!
//! A replica's *first* entry is its next to be evicted. The orders across replicas hold a lower bound of that entry,
//! the replica's *key*. The *age* key orders replicas for expiry, and the *victim* key for eviction at the *cap* on the
//! size of the index.
//!
//! A write only marks a key as *dirty*, which means that it may be too high. The key is computed when an entry may have
//! expired, or must be evicted. An index that removes nothing therefore never ranks its entries.

use crate::apply::Index;
use crate::apply::open_chains::OpenChains;
use crate::apply::order::eviction_order::{AgeKey, VictimKey};
use crate::apply::order::lazy_heap::{HeapTop, LazyHeap, SlabEntry};
use crate::catalog::names::Replica;
use crate::digest::NameHash;
use crate::store::{ChainTail, RankBy, SlabEdit};
use std::collections::BTreeMap;
use std::sync::Arc;

/// State of a replica in a (tenant, model).
pub(crate) struct ReplicaState {
    pub(crate) shared: Arc<Replica>,
    /// Hash of the names for digests.
    pub(crate) name_hash: NameHash,
    /// Place in the queue of replicas to purge, if the replica was cleared.
    pub(crate) clear_number: Option<u64>,
    /// True if lookups don't return the replica, see [`crate::apply::engines`].
    pub(crate) is_hidden: bool,
    /// Number of entries.
    pub(crate) entries: u64,
    /// Sum of the digests of its entries.
    pub(crate) digest: u128,
    /// Number of entries by scope number.
    pub(crate) scopes: BTreeMap<u32, u64>,
    /// End of the chain that was written last. A single entry that continues it is appended to the same slab.
    pub(crate) tail: Option<ChainTail>,
    /// Ends of the chains that were reported last.
    pub(crate) open_chains: OpenChains,
    /// Slabs with entries of the replica, by age.
    pub(crate) by_age: LazyHeap,
    /// The same slabs by access count; only for LFU tenants.
    by_accesses: Option<LazyHeap>,
    order_keys: OrderKeys,
}

/// Keys of a replica in the orders over all replicas: lower bounds of its first entries.
#[derive(Clone, Default)]
struct OrderKeys {
    /// Key in the order of expiry.
    age: Option<AgeKey>,
    /// Key in the order of eviction at the cap.
    victim: Option<VictimKey>,
    /// The entry from which `victim` was built. It is valid only until the next change of the replica.
    victim_entry: Option<HeapTop>,
    is_age_dirty: bool,
    is_victim_dirty: bool,
}

impl ReplicaState {
    pub(crate) fn new(shared: Arc<Replica>, name_hash: NameHash, rank_by: RankBy) -> Self {
        Self {
            shared,
            name_hash,
            clear_number: None,
            is_hidden: false,
            entries: 0,
            digest: 0,
            scopes: BTreeMap::new(),
            tail: None,
            open_chains: OpenChains::default(),
            by_age: LazyHeap::default(),
            by_accesses: (rank_by == RankBy::Accesses).then(LazyHeap::default),
            order_keys: OrderKeys::default(),
        }
    }

    /// True if the replica was cleared, and its entries only wait to be purged.
    pub(crate) fn is_cleared(&self) -> bool {
        self.clear_number.is_some()
    }

    /// Adds a slab to the orders of the replica's slabs. `oldest_us` is the time of its oldest entry there.
    pub(crate) fn add_slab(&mut self, slab: u32, oldest_us: u64) {
        // The cached entry has a bound for all other slabs, which doesn't cover this one.
        self.forget_victim_entry();
        self.by_age.push_by_age(slab, oldest_us);
        if let Some(by_accesses) = &mut self.by_accesses {
            by_accesses.push_unranked(slab);
        }
    }

    /// Remembers the end of the chain that was written last, for its later blocks. See [`OpenChains::push`].
    pub(crate) fn keep_chain_open(&mut self, delta_id: u32) {
        if let Some(tail) = self.tail {
            self.open_chains.push(tail, delta_id);
        }
    }

    /// Drops the cached first entry. Call it after every change of the replica's entries.
    pub(crate) fn forget_victim_entry(&mut self) {
        self.order_keys.victim_entry = None;
    }

    /// Starts or stops ordering the entries by access count.
    pub(crate) fn set_rank_by(&mut self, rank_by: RankBy) {
        self.by_accesses = (rank_by == RankBy::Accesses).then(|| {
            let mut by_accesses = LazyHeap::default();
            for slab in self.by_age.slabs() {
                by_accesses.push_unranked(slab);
            }
            by_accesses
        });
    }
}

/// Next entry to evict.
pub(crate) struct EvictionCandidate {
    pub(crate) replica: u32,
    pub(crate) top: HeapTop,
}

/// The result of comparing a replica's key with its first entry.
enum KeyCheck {
    /// The key already described this entry.
    Current(HeapTop),
    /// The key has changed or doesn't exist, so another replica may be first in the order.
    Outdated,
}

impl Index {
    /// Updates the orders after entries of a replica were added or refreshed at `seen_us`.
    pub(crate) fn update_orders(&mut self, replica_number: u32, edit: &SlabEdit, seen_us: u64) {
        let Self { replicas, store, .. } = self;
        let replica = &mut replicas[replica_number];
        let slot = replica.shared.domain_slot();
        let first_rank = |slab, rank_by| store.next_to_evict(slab, slot, rank_by).map(|first| first.rank);
        // Checked even if the slab needs no new bound: the replica's keys stay exact when its heap is compacted.
        let OrderKeys { age, victim, .. } = &replica.order_keys;
        let may_precede_age = age.as_ref().is_none_or(|key| seen_us <= key.last_seen_us);
        let mut may_precede_victim = victim.as_ref().is_none_or(|key| seen_us <= key.age.last_seen_us);
        if replica.by_age.needs_bound(edit.prior_oldest_us, seen_us) {
            replica.by_age.push_by_age(edit.slab, seen_us);
            replica.by_age.compact_if_due(|slab| first_rank(slab, RankBy::Age));
        }
        // A refresh with a later time can only raise the rank of the slab.
        let may_lower_rank = edit.added > 0 || edit.prior_newest_us.is_none_or(|newest_us| seen_us <= newest_us);
        if may_lower_rank && let Some(by_accesses) = &mut replica.by_accesses {
            by_accesses.push_unranked(edit.slab);
            by_accesses.compact_if_due(|slab| first_rank(slab, RankBy::Accesses));
            may_precede_victim = true;
        }
        if may_precede_age {
            self.mark_age_dirty(replica_number);
        }
        if may_precede_victim {
            self.mark_victim_dirty(replica_number);
        }
    }

    /// Drops outdated items from a replica's heaps if there are many, after a merge has removed some of its slabs.
    pub(crate) fn compact_after_merge(&mut self, replica_number: u32, removed_slabs: u32) {
        let Self { replicas, store, .. } = self;
        let replica = &mut replicas[replica_number];
        let slot = replica.shared.domain_slot();
        let first_rank = |slab, rank_by| store.next_to_evict(slab, slot, rank_by).map(|first| first.rank);
        replica.by_age.slabs_merged(removed_slabs);
        replica.by_age.compact_if_due(|slab| first_rank(slab, RankBy::Age));
        if let Some(by_accesses) = &mut replica.by_accesses {
            by_accesses.compact_if_due(|slab| first_rank(slab, RankBy::Accesses));
        }
    }

    /// Marks a replica whose oldest entry may have changed.
    pub(crate) fn mark_age_dirty(&mut self, replica_number: u32) {
        let replica = &mut self.replicas[replica_number];
        if !replica.is_cleared() && !std::mem::replace(&mut replica.order_keys.is_age_dirty, true) {
            self.orders.dirty_ages.insert(replica_number);
        }
    }

    /// Marks a replica whose next entry to evict may have changed.
    pub(crate) fn mark_victim_dirty(&mut self, replica_number: u32) {
        let replica = &mut self.replicas[replica_number];
        if !replica.is_cleared() && !std::mem::replace(&mut replica.order_keys.is_victim_dirty, true) {
            self.orders.dirty_victims.insert(replica_number);
        }
    }

    /// Returns the first entry of a replica. Only LFU tenants have a heap for [`RankBy::Accesses`].
    pub(crate) fn first_of_replica(&mut self, replica_number: u32, rank_by: RankBy) -> Option<HeapTop> {
        let Self { replicas, store, partitions, .. } = self;
        let replica = replicas.get_mut(replica_number)?;
        let slot = replica.shared.domain_slot();
        let heap = match (rank_by, &mut replica.by_accesses) {
            (RankBy::Accesses, Some(by_accesses)) => by_accesses,
            (RankBy::Accesses, None) | (RankBy::Age, _) => &mut replica.by_age,
        };
        heap.first(|slab| {
            let first = store.next_to_evict(slab, slot, rank_by)?;
            let partition = partitions.get(store.partition_number(slab)?)?;
            Some(SlabEntry { slab, partition: Arc::clone(&partition.shared), first })
        })
    }

    /// Updates the dirty age keys of the replicas that may have an expired entry.
    pub(crate) fn update_due_age_keys(&mut self) {
        let Self { replicas, tenants, orders, time_us, meta, .. } = self;
        let is_due = |number: &u32| {
            let replica = &replicas[*number];
            let ttl = tenants[replica.shared.domain.tenant.number].ttl;
            replica.by_age.oldest_bound_us().is_none_or(|us| ttl.has_expired(us, *time_us, meta.default_ttl_us))
        };
        let due: Vec<u32> = orders.dirty_ages.extract_if(.., is_due).collect();
        for replica_number in due {
            self.replicas[replica_number].order_keys.is_age_dirty = false;
            self.update_age_key(replica_number);
        }
    }

    /// Returns the oldest expired entry. As keys are only lower bounds, updates the first key until it is current.
    /// [`Index::update_due_age_keys`] must have run since the last write.
    pub(crate) fn first_expired(&mut self) -> Option<EvictionCandidate> {
        loop {
            let replica = self.orders.ages.first_expired(self.time_us, self.meta.default_ttl_us)?.replica.number;
            if let KeyCheck::Current(top) = self.update_age_key(replica) {
                return Some(EvictionCandidate { replica, top });
            }
        }
    }

    /// Returns the entry of a tenant that the cap evicts next.
    pub(crate) fn first_victim(&mut self, tenant_number: u32) -> Option<EvictionCandidate> {
        while let Some(replica_number) = self.orders.dirty_victims.pop_first() {
            self.replicas[replica_number].order_keys.is_victim_dirty = false;
            self.update_victim_key(replica_number);
        }
        loop {
            let replica = self.orders.victims.iter(tenant_number).next()?.age.replica.number;
            // The slab may have been compacted after a change by another replica.
            if let Some(top) = self.replicas.get_mut(replica)?.order_keys.victim_entry.take()
                && self.store.has_hash_at(top.slab, top.first.position, top.first.hash.as_bytes())
            {
                return Some(EvictionCandidate { replica, top });
            }
            if let KeyCheck::Current(top) = self.update_victim_key(replica) {
                return Some(EvictionCandidate { replica, top });
            }
        }
    }

    /// Sets a replica's key in the order of expiry to its oldest entry.
    fn update_age_key(&mut self, replica_number: u32) -> KeyCheck {
        let top = self.first_of_replica(replica_number, RankBy::Age);
        let Self { replicas, tenants, orders, .. } = self;
        let Some(replica) = replicas.get_mut(replica_number) else { return KeyCheck::Outdated };
        let ttl = tenants[replica.shared.domain.tenant.number].ttl;
        if let (Some(key), Some(top)) = (&replica.order_keys.age, &top)
            && describes(key, top)
        {
            return KeyCheck::Current(top.clone());
        }
        let new = top.map(|top| age_key(&replica.shared, &top));
        if let Some(old) = std::mem::replace(&mut replica.order_keys.age, new) {
            orders.ages.remove(ttl, &old);
        }
        if let Some(new) = &replica.order_keys.age {
            orders.ages.insert(ttl, new.clone());
        }
        KeyCheck::Outdated
    }

    /// Same as `update_age_key` for the eviction order at the cap, which the reserved tenant isn't part of.
    fn update_victim_key(&mut self, replica_number: u32) -> KeyCheck {
        let tenant = &self.replicas[replica_number].shared.domain.tenant;
        if tenant.is_reserved {
            return KeyCheck::Outdated;
        }
        let tenant_number = tenant.number;
        let top = self.first_of_replica(replica_number, self.tenants[tenant_number].rank_by());
        let Self { replicas, orders, .. } = self;
        let Some(replica) = replicas.get_mut(replica_number) else { return KeyCheck::Outdated };
        if let (Some(key), Some(top)) = (&replica.order_keys.victim, &top)
            && key.accesses == top.first.rank.accesses
            && describes(&key.age, top)
        {
            return KeyCheck::Current(top.clone());
        }
        let new = top.as_ref().map(|top| victim_key(&replica.shared, top));
        replica.order_keys.victim_entry = top;
        if let Some(old) = std::mem::replace(&mut replica.order_keys.victim, new) {
            orders.victims.remove(tenant_number, &old);
        }
        if let Some(new) = &replica.order_keys.victim {
            orders.victims.insert(tenant_number, new.clone());
        }
        KeyCheck::Outdated
    }

    /// Removes a replica from the orders, before it is removed or cleared or its tenant's policy changes.
    pub(crate) fn remove_from_orders(&mut self, replica_number: u32) {
        let tenant_number = self.replicas[replica_number].shared.domain.tenant.number;
        let Self { replicas, tenants, orders, .. } = self;
        let replica = &mut replicas[replica_number];
        let ttl = tenants[tenant_number].ttl;
        let order_keys = std::mem::take(&mut replica.order_keys);
        orders.dirty_ages.remove(&replica_number);
        orders.dirty_victims.remove(&replica_number);
        if let Some(key) = order_keys.age {
            orders.ages.remove(ttl, &key);
        }
        if let Some(key) = order_keys.victim {
            orders.victims.remove(tenant_number, &key);
        }
    }
}

fn describes(key: &AgeKey, top: &HeapTop) -> bool {
    key.last_seen_us == top.first.rank.seen_us
        && key.tokens == top.first.rank.tokens
        && Arc::ptr_eq(&key.partition, &top.partition)
        && key.hash == top.first.hash
}

fn victim_key(replica: &Arc<Replica>, top: &HeapTop) -> VictimKey {
    VictimKey { accesses: top.first.rank.accesses, age: age_key(replica, top) }
}

fn age_key(replica: &Arc<Replica>, top: &HeapTop) -> AgeKey {
    AgeKey {
        last_seen_us: top.first.rank.seen_us,
        tokens: top.first.rank.tokens,
        partition: Arc::clone(&top.partition),
        hash: top.first.hash.clone(),
        replica: Arc::clone(replica),
    }
}
