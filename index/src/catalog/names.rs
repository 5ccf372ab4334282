//! Tenants, models, domains, scopes, partitions and replicas, with the counters that lookups and metrics need.
//!
//! An item's `number` is its index in the writer's state, and is reused. Its `id` is never reused. The entries of a
//! cleared replica are *dead* until they are purged, and all other entries are *visible*. The replica of an inactive
//! engine is *hidden*: lookups don't return it, although its entries still count as visible.
//!
//! A *slot* is the number by which the store refers to a replica within its domain.

use crate::catalog::live_stats::LiveStats;
use crate::catalog::pressure_cell::PressureCell;
use crate::delta::{Stats, TimedStats};
use crate::engine::ReplicaId;
use crate::limits::MAX_BLOCK_SIZES;
use crate::store::DomainSlot;
use arc_swap::{ArcSwap, ArcSwapOption};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Memory that is charged for a partition and a replica, besides their names. All nodes must use the same values.
const PARTITION_BYTES: usize = 512;
const REPLICA_BYTES: usize = 2_048;

/// Item that a name refers to.
#[derive(Clone)]
pub(crate) enum NamedItem {
    Tenant(Arc<Tenant>),
    Model(Arc<Model>),
    Domain(Arc<Domain>, Arc<ReplicaDirectory>),
    Scope(Arc<Scope>),
    Partition(Arc<Partition>),
    Replica(Arc<Replica>),
}

/// Counter that the writer changes and other threads read. With a single writer, a load and a store replace the more
/// expensive read-modify-write.
#[derive(Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Adds to the counter. Only for the writer.
    pub(crate) fn add(&self, n: u64) {
        self.0.store(self.get().wrapping_add(n), Ordering::Relaxed);
    }

    /// Sets the counter. Only for the writer.
    pub(crate) fn set(&self, n: u64) {
        self.0.store(n, Ordering::Relaxed);
    }

    /// Subtracts from the counter. Only for the writer.
    pub(crate) fn sub(&self, n: u64) {
        self.0.store(self.get().saturating_sub(n), Ordering::Relaxed);
    }
}

/// Compares two names. Inlined, because names are short and a call to memcmp costs more than the comparison.
#[inline]
pub(crate) fn is_same_name(a: &str, b: &str) -> bool {
    let a = a.as_bytes();
    let b = b.as_bytes();
    if a.len() != b.len() {
        return false;
    }
    let (Some(a_tail), Some(b_tail)) = (a.last_chunk(), b.last_chunk()) else {
        // The names are shorter than 8 bytes.
        return a.iter().zip(b).fold(0, |differing_bits, (a_byte, b_byte)| differing_bits | (a_byte ^ b_byte)) == 0;
    };
    // Compare the last 8 bytes, and then all full groups of 8 bytes, which may overlap them.
    let mut differing_bits = u64::from_ne_bytes(*a_tail) ^ u64::from_ne_bytes(*b_tail);
    for (a_word, b_word) in a.as_chunks().0.iter().zip(b.as_chunks().0) {
        differing_bits |= u64::from_ne_bytes(*a_word) ^ u64::from_ne_bytes(*b_word);
    }
    differing_bits == 0
}

/// Tenant with entries or stats.
pub(crate) struct Tenant {
    pub(crate) id: u64,
    pub(crate) number: u32,
    pub(crate) name: Arc<str>,
    /// True for the tenant of the self-test.
    pub(crate) is_reserved: bool,
    /// Visible entries.
    pub(crate) entries: Counter,
    /// Distinct prefixes, including those of dead entries.
    pub(crate) prefixes: Counter,
}

/// Model with entries or stats of any tenant.
pub(crate) struct Model {
    pub(crate) name: Arc<str>,
    /// Number of tenants that have the model, without the reserved one.
    pub(crate) domains: Counter,
    /// Distinct prefixes of all tenants, without the reserved one.
    pub(crate) prefixes: Counter,
}

/// Domain: a (tenant, model).
pub(crate) struct Domain {
    pub(crate) id: u64,
    pub(crate) number: u32,
    pub(crate) tenant: Arc<Tenant>,
    pub(crate) model: Arc<str>,
    /// Visible entries.
    pub(crate) entries: Counter,
    /// Distinct prefixes, including those of dead entries.
    pub(crate) prefixes: Counter,
}

/// Replicas of a domain. Not part of [`Domain`], because each replica refers to its domain.
#[derive(Default)]
pub(crate) struct ReplicaDirectory {
    /// Replicas with stats, sorted by name.
    pub(crate) reporting: ArcSwap<Vec<Arc<Replica>>>,
    /// Replicas that aren't cleared, by slot.
    pub(crate) slots: ArcSwap<ReplicaSlots>,
    /// Number of replicas with stats. If it is 0, lookups skip the pressure of replicas.
    pub(crate) reporting_count: Counter,
    /// True once any replica has had stats from a heartbeat. Lookups then always read the pressure.
    pub(crate) has_live_stats: AtomicBool,
}

/// Replicas of a domain that aren't cleared, by slot and by name.
#[derive(Clone, Default)]
pub(crate) struct ReplicaSlots {
    /// Replicas sorted by name. A replica's index in this list is its *order*, which lookups compare instead of names.
    sorted: Vec<SortedReplica>,
    /// Order of the replica in each slot, or `NO_REPLICA`.
    orders: Vec<u32>,
    /// Replicas that lookups don't return, by slot. They have no order.
    hidden: BTreeMap<u32, Arc<Replica>>,
}

/// A replica with a copy of its name, which saves lookups an indirection.
#[derive(Clone)]
pub(crate) struct SortedReplica {
    pub(crate) replica: Arc<Replica>,
    pub(crate) name: Arc<str>,
}

/// Replicas of a domain that doesn't exist.
pub(crate) static NO_SLOTS: ReplicaSlots =
    ReplicaSlots { sorted: Vec::new(), orders: Vec::new(), hidden: BTreeMap::new() };

/// Order of an empty or hidden slot. It is out of range for `sorted`, so lookups need only the bounds check.
const NO_REPLICA: u32 = u32::MAX;

impl ReplicaSlots {
    /// Replicas by order.
    #[inline]
    pub(crate) fn sorted(&self) -> &[SortedReplica] {
        &self.sorted
    }

    /// Order of the replica in each slot. Greater than any valid order if the slot is empty or hidden.
    #[inline]
    pub(crate) fn orders(&self) -> &[u32] {
        &self.orders
    }

    /// Order of the replica in a slot; `None` if the slot is empty or hidden.
    fn order(&self, slot: u32) -> Option<u32> {
        self.orders.get(slot as usize).copied().filter(|&order| order != NO_REPLICA)
    }

    /// Replica with this order.
    #[inline]
    pub(crate) fn by_order(&self, order: u32) -> Option<&SortedReplica> {
        self.sorted.get(order as usize)
    }

    /// Replica in a slot, even if it is hidden.
    pub(crate) fn get_including_hidden(&self, slot: u32) -> Option<&Arc<Replica>> {
        self.get(slot).map(|sorted| &sorted.replica).or_else(|| self.hidden.get(&slot))
    }

    /// True if lookups must not return the replica in a slot.
    pub(crate) fn is_hidden(&self, slot: u32) -> bool {
        self.hidden.contains_key(&slot)
    }

    /// All replicas, including hidden ones.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<Replica>> {
        self.sorted.iter().map(|sorted| &sorted.replica).chain(self.hidden.values())
    }

    /// Replica in a slot, unless it is hidden.
    #[inline]
    pub(crate) fn get(&self, slot: u32) -> Option<&SortedReplica> {
        self.by_order(self.order(slot)?)
    }

    /// Puts a replica in its slot, where lookups find it. Replaces any replica in that slot, hidden or not.
    pub(crate) fn insert(&mut self, replica: &Arc<Replica>) {
        self.remove(replica.slot);
        // The cast is lossless, because there are fewer than 2^32 slots.
        let new_order = self.sorted.partition_point(|other| other.name < replica.name) as u32;
        let name = Arc::clone(&replica.name);
        self.sorted.insert(new_order as usize, SortedReplica { replica: Arc::clone(replica), name });
        for order in &mut self.orders {
            if *order != NO_REPLICA && *order >= new_order {
                *order += 1;
            }
        }
        let slot = replica.slot as usize;
        if self.orders.len() <= slot {
            self.orders.resize(slot + 1, NO_REPLICA);
        }
        self.orders[slot] = new_order;
    }

    /// Empties a slot.
    pub(crate) fn remove(&mut self, slot: u32) {
        self.hidden.remove(&slot);
        let Some(old_order) = self.order(slot) else { return };
        self.sorted.remove(old_order as usize);
        self.orders[slot as usize] = NO_REPLICA;
        for order in &mut self.orders {
            if *order != NO_REPLICA && *order > old_order {
                *order -= 1;
            }
        }
        while self.orders.last() == Some(&NO_REPLICA) {
            self.orders.pop();
        }
    }

    /// Hides a replica from lookups. It keeps its slot.
    pub(crate) fn hide(&mut self, replica: &Arc<Replica>) {
        self.remove(replica.slot);
        self.hidden.insert(replica.slot, Arc::clone(replica));
    }
}

/// Scope: a (tenant, model, hash scheme).
pub(crate) struct Scope {
    pub(crate) id: u64,
    pub(crate) number: u32,
    pub(crate) scheme: Arc<str>,
    /// Visible entries.
    pub(crate) entries: Counter,
    /// Replicas that have visible entries and aren't hidden, sorted by name.
    pub(crate) serving: ArcSwap<Vec<Arc<Replica>>>,
    /// Length of `serving`.
    pub(crate) serving_count: Counter,
    /// Atomic storage of [`Scope::inferred_block_sizes`], padded with zeros.
    pub(crate) block_tokens: [Counter; MAX_BLOCK_SIZES],
}

impl Scope {
    /// Block sizes in tokens that were inferred from the entries, the most common first.
    pub(crate) fn inferred_block_sizes(&self) -> impl Iterator<Item = u32> {
        self.block_tokens.iter().filter_map(|size| u32::try_from(size.get()).ok()).filter(|tokens| *tokens > 0)
    }

    /// The most common of the inferred block sizes.
    pub(crate) fn most_common_block_size(&self) -> Option<u32> {
        self.inferred_block_sizes().next()
    }
}

/// A replica in a scope, identified by the numbers of both.
#[derive(Copy, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ScopedReplica {
    pub(crate) scope: u32,
    pub(crate) replica: u32,
}

/// Block size that was inferred from the entries of a replica in a scope.
pub(crate) struct ReplicaBlockSize {
    pub(crate) scope: Arc<Scope>,
    pub(crate) replica: Arc<Replica>,
    pub(crate) block_tokens: u32,
}

/// Partition: a (tenant, model, hash scheme, adapter).
pub(crate) struct Partition {
    pub(crate) id: u64,
    pub(crate) number: u32,
    pub(crate) domain: Arc<Domain>,
    pub(crate) scheme: Arc<str>,
    pub(crate) adapter: Arc<str>,
}

impl Partition {
    /// Memory in bytes, as if the partition had a scope of its own.
    pub(crate) fn counted_bytes(&self) -> u64 {
        (PARTITION_BYTES + self.scheme.len() + self.adapter.len()) as u64
    }

    /// Compares tenant, model, hash scheme and adapter.
    pub(crate) fn cmp_names(&self, other: &Self) -> std::cmp::Ordering {
        if Arc::ptr_eq(&self.domain, &other.domain) {
            return self.cmp_within_tenant(other);
        }
        self.domain.tenant.name.cmp(&other.domain.tenant.name).then_with(|| self.cmp_within_tenant(other))
    }

    /// Compares model, hash scheme and adapter, for the order of entries of one tenant.
    pub(crate) fn cmp_within_tenant(&self, other: &Self) -> std::cmp::Ordering {
        if std::ptr::eq(self, other) {
            return std::cmp::Ordering::Equal;
        }
        let models = self.domain.model.cmp(&other.domain.model);
        models.then_with(|| self.scheme.cmp(&other.scheme)).then_with(|| self.adapter.cmp(&other.adapter))
    }
}

/// Replica in a domain, from its first report until it is cleared or empty. A cleared replica exists until its entries
/// are purged; a new report creates a new one.
pub(crate) struct Replica {
    pub(crate) number: u32,
    /// Slot of the replica in its domain.
    pub(crate) slot: u32,
    pub(crate) domain: Arc<Domain>,
    pub(crate) name: Arc<str>,
    /// True after the replica was cleared. Its entries are dead.
    pub(crate) is_cleared: AtomicBool,
    /// Number of entries.
    pub(crate) entries: Counter,
    /// Stats, if the replica reported any.
    pub(crate) stats: ArcSwapOption<StatsReport>,
    /// Copy of the pressure in the stats, for lookups.
    pub(crate) pressure: PressureCell,
    /// Stats of a registered engine, which lookups prefer. The writer never reads them.
    pub(crate) live: LiveStats,
}

impl Replica {
    /// Memory of the replica and its stats in bytes, as if it had a tenant and a model of its own.
    pub(crate) fn counted_bytes(&self) -> u64 {
        (REPLICA_BYTES + self.domain.tenant.name.len() + self.domain.model.len() + self.name.len()) as u64
    }

    /// Returns a copy of the replica's names.
    pub(crate) fn id(&self) -> ReplicaId {
        let Domain { tenant, model, .. } = &*self.domain;
        ReplicaId { tenant: tenant.name.to_string(), model: model.to_string(), replica: self.name.to_string() }
    }

    #[inline]
    pub(crate) fn has_names(&self, tenant: &str, model: &str, replica: &str) -> bool {
        is_same_name(&self.name, replica)
            && is_same_name(&self.domain.model, model)
            && is_same_name(&self.domain.tenant.name, tenant)
    }

    /// Returns the identity of the replica in the store.
    pub(crate) fn domain_slot(&self) -> DomainSlot {
        DomainSlot { domain: self.domain.id, slot: self.slot }
    }

    /// Returns the latest stats from the log, with the time of their report.
    pub(crate) fn logged_stats(&self) -> Option<TimedStats> {
        self.stats.load().as_ref().map(|report| TimedStats { stats: report.stats, at_us: report.payload_us })
    }

    pub(crate) fn is_cleared(&self) -> bool {
        self.is_cleared.load(Ordering::Relaxed)
    }
}

/// The logged stats of a replica.
#[derive(Copy, Clone, Debug, PartialEq)]
pub(crate) struct StatsReport {
    pub(crate) stats: Stats,
    /// Time at which `stats` were reported.
    pub(crate) payload_us: u64,
    /// Time of the latest report or keep-alive, from which the TTL runs.
    pub(crate) liveness_us: u64,
}
