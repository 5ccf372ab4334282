//! The lists in which lookups find the replicas of a *domain*, which is a tenant and a model.
//!
//! A *slot* is the number by which the store refers to a replica within its domain. The replica of an inactive engine
//! is *hidden*: it keeps its slot, but lookups don't return it.

use crate::catalog::counter::Counter;
use crate::catalog::names::Replica;
use arc_swap::ArcSwap;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Replicas of a domain. The domain can't own them, because each replica holds an `Arc` of its domain.
#[derive(Default)]
pub(crate) struct ReplicaDirectory {
    /// Replicas with logged stats, sorted by name.
    pub(crate) reporting: ArcSwap<Vec<Arc<Replica>>>,
    /// Replicas that aren't cleared, by slot.
    pub(crate) slots: ArcSwap<ReplicaSlots>,
    /// Length of `reporting`.
    reporting_count: Counter,
    /// True once any replica has had a heartbeat.
    had_heartbeat: AtomicBool,
}

impl ReplicaDirectory {
    /// Replaces the list of replicas with logged stats. Only for the writer.
    pub(crate) fn set_reporting(&self, replicas: Vec<Arc<Replica>>) {
        self.reporting_count.set(replicas.len() as u64);
        self.reporting.store(Arc::new(replicas));
    }

    pub(crate) fn record_heartbeat(&self) {
        self.had_heartbeat.store(true, Ordering::Relaxed);
    }

    /// Returns false if no replica has logged stats or has ever had a heartbeat. Lookups then skip the pressure.
    #[inline]
    pub(crate) fn may_have_stats(&self) -> bool {
        self.reporting_count.get() > 0 || self.had_heartbeat.load(Ordering::Relaxed)
    }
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
