//! Maintains the lists of replicas that lookups read:
//!
//! - the *slots* of a domain (tenant and model), through which [spans](crate::store::span) refer to replicas;
//! - the *reporting* replicas of a domain, which have stats;
//! - the *serving* replicas of a scope (domain and hash scheme), which have entries and aren't hidden.
//!
//! A list is published by replacing it as a whole. With thousands of replicas, the copy costs more than the change. So
//! each list is copied at its first change in a log entry, and published at the end of the log entry.
//!
//! A slot is reused in three steps. It is *removed* with its replica, and waits for the publication. It is then
//! *retired* until all earlier readers have finished, and *free* afterwards.

use crate::apply::Index;
use crate::catalog::directory::ReplicaSlots;
use crate::catalog::names::Replica;
use std::sync::Arc;

/// Publish early once this many removed slots are unpublished.
const MAX_REMOVED_SLOTS: usize = 1_024;

/// Changed lists of a domain that aren't published yet.
#[derive(Default)]
pub(crate) struct DomainLists {
    slots: Option<ReplicaSlots>,
    reporting: Option<Vec<Arc<Replica>>>,
}

/// Changed lists and removed slots, until they are published at the end of the log entry.
#[derive(Default)]
pub(crate) struct ChangedLists {
    /// Numbers of the domains and scopes with changed lists. A repeated number is harmless.
    domains: Vec<u32>,
    scopes: Vec<u32>,
    /// Slots in which readers still find a removed replica.
    removed_slots: Vec<RemovedSlot>,
}

/// The slot of a removed replica.
#[derive(Copy, Clone)]
struct RemovedSlot {
    domain_number: u32,
    /// Distinguishes the domain from a later domain with the same number.
    domain_id: u64,
    slot: u32,
}

/// A slot whose removal was published in `epoch`. Readers that were pinned by then may still use it.
#[derive(Copy, Clone)]
pub(crate) struct RetiredSlot {
    epoch: u64,
    removed: RemovedSlot,
}

impl Index {
    /// Makes a replica visible to lookups in its slot.
    pub(crate) fn fill_slot(&mut self, replica: &Arc<Replica>) {
        self.slots_mut(replica).insert(replica);
    }

    pub(crate) fn empty_slot(&mut self, replica: &Replica) {
        self.slots_mut(replica).remove(replica.slot);
    }

    /// Hides a replica from lookups. It keeps its slot.
    pub(crate) fn hide_slot(&mut self, replica: &Arc<Replica>) {
        self.slots_mut(replica).hide(replica);
    }

    fn slots_mut(&mut self, replica: &Replica) -> &mut ReplicaSlots {
        let number = replica.domain.number;
        let domain = &mut self.domains[number];
        if domain.unpublished.slots.is_none() {
            self.changed_lists.domains.push(number);
        }
        domain.unpublished.slots.get_or_insert_with(|| (**domain.directory.slots.load()).clone())
    }

    pub(crate) fn add_reporting(&mut self, replica: &Arc<Replica>) {
        insert_sorted(self.reporting_mut(replica), replica);
    }

    pub(crate) fn remove_reporting(&mut self, replica: &Arc<Replica>) {
        remove_sorted(self.reporting_mut(replica), replica);
    }

    fn reporting_mut(&mut self, replica: &Replica) -> &mut Vec<Arc<Replica>> {
        let number = replica.domain.number;
        let domain = &mut self.domains[number];
        if domain.unpublished.reporting.is_none() {
            self.changed_lists.domains.push(number);
        }
        domain.unpublished.reporting.get_or_insert_with(|| (**domain.directory.reporting.load()).clone())
    }

    pub(crate) fn add_serving(&mut self, scope: u32, replica: &Arc<Replica>) {
        insert_sorted(self.serving_mut(scope), replica);
    }

    pub(crate) fn remove_serving(&mut self, scope: u32, replica: &Arc<Replica>) {
        remove_sorted(self.serving_mut(scope), replica);
    }

    fn serving_mut(&mut self, number: u32) -> &mut Vec<Arc<Replica>> {
        let scope = &mut self.scopes[number];
        if scope.unpublished_serving.is_none() {
            self.changed_lists.scopes.push(number);
        }
        scope.unpublished_serving.get_or_insert_with(|| (**scope.shared.serving.load()).clone())
    }

    /// Schedules the slot of a removed replica for reuse, once no reader can mistake a new replica for the old one.
    pub(crate) fn schedule_slot_reuse(&mut self, replica: &Replica) {
        let domain = &replica.domain;
        let removed = RemovedSlot { domain_number: domain.number, domain_id: domain.id, slot: replica.slot };
        self.changed_lists.removed_slots.push(removed);
    }

    /// Frees the retired slots that no reader can still use.
    pub(crate) fn reclaim_slots(&mut self) {
        if self.retired_slots.is_empty() {
            return;
        }
        let oldest_pinned_epoch = self.store.advance_epoch();
        while let Some(&RetiredSlot { epoch, removed }) = self.retired_slots.front()
            && epoch < oldest_pinned_epoch
        {
            self.retired_slots.pop_front();
            if let Some(domain) = self.domains.get_mut(removed.domain_number)
                && domain.id == removed.domain_id
            {
                domain.free_slots.push(removed.slot);
            }
        }
    }

    /// Publishes the lists early if many slots were removed, so that one log entry can't use up all slots.
    pub(crate) fn limit_removed_slots(&mut self) {
        if self.changed_lists.removed_slots.len() >= MAX_REMOVED_SLOTS {
            self.publish_lists();
        }
    }

    /// Publishes all changed lists. Pending spans are published first, so that no span refers to a retired slot.
    pub(crate) fn publish_lists(&mut self) {
        self.store.publish_pending();
        let changed = &mut self.changed_lists;
        for number in changed.domains.drain(..) {
            // The domain may have been removed since its lists changed.
            let Some(domain) = self.domains.get_mut(number) else { continue };
            if let Some(slots) = domain.unpublished.slots.take() {
                domain.directory.slots.store(Arc::new(slots));
            }
            if let Some(reporting) = domain.unpublished.reporting.take() {
                domain.directory.set_reporting(reporting);
            }
        }
        for number in changed.scopes.drain(..) {
            let Some(scope) = self.scopes.get_mut(number) else { continue };
            if let Some(serving) = scope.unpublished_serving.take() {
                scope.shared.serving_count.set(serving.len() as u64);
                scope.shared.serving.store(Arc::new(serving));
            }
        }
        let epoch = self.store.current_epoch();
        self.retired_slots.extend(changed.removed_slots.drain(..).map(|removed| RetiredSlot { epoch, removed }));
    }
}

/// Adds a replica to a list that is sorted by name.
fn insert_sorted(list: &mut Vec<Arc<Replica>>, replica: &Arc<Replica>) {
    let index = list.partition_point(|other| other.name < replica.name);
    list.insert(index, Arc::clone(replica));
}

/// Removes a replica from a list that is sorted by name, if the list contains it.
fn remove_sorted(list: &mut Vec<Arc<Replica>>, replica: &Arc<Replica>) {
    let first = list.partition_point(|other| other.name < replica.name);
    // A cleared replica and its replacement have the same name.
    let mut same_name = list[first..].iter().take_while(|other| other.name == replica.name);
    if let Some(offset) = same_name.position(|other| Arc::ptr_eq(other, replica)) {
        list.remove(first + offset);
    }
}
