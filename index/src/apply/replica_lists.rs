//! Lists of replicas that lookups read. They are replaced as a whole, so all changes of a log entry are collected and
//! published at its end: among thousands of replicas, copying a list costs more than the change itself.

use crate::apply::Index;
use crate::catalog::names::{Replica, ReplicaSlots};
use std::sync::Arc;

/// Number of slots that wait for the next publication, from which on it isn't delayed.
const MAX_WAITING_SLOTS: usize = 1_024;

/// Changed lists of a domain that aren't published yet.
#[derive(Default)]
pub(crate) struct DomainLists {
    slots: Option<ReplicaSlots>,
    reporting: Option<Vec<Arc<Replica>>>,
}

/// Changed lists and removed slots, until they are published at the end of the log entry.
#[derive(Default)]
pub(crate) struct ChangedLists {
    /// Domains and scopes with changed lists.
    domains: Vec<u32>,
    scopes: Vec<u32>,
    /// Slots of removed replicas: number and id of the domain, slot. Readers find the replicas there until the slots
    /// are published.
    removed_slots: Vec<(u32, u64, u32)>,
}

impl Index {
    /// Puts a replica into its slot, or empties the slot.
    pub(crate) fn set_slot(&mut self, replica: &Arc<Replica>, is_in: bool) {
        self.slots_of(replica).set(replica.slot, is_in.then_some(replica));
    }

    /// Takes a replica out of its slot for lookups.
    pub(crate) fn hide_slot(&mut self, replica: &Arc<Replica>) {
        self.slots_of(replica).hide(replica);
    }

    fn slots_of(&mut self, replica: &Replica) -> &mut ReplicaSlots {
        let number = replica.domain.number;
        let domain = &mut self.domains[number];
        if domain.lists.slots.is_none() {
            self.changed_lists.domains.push(number);
        }
        domain.lists.slots.get_or_insert_with(|| (**domain.directory.slots.load()).clone())
    }

    /// Adds a replica to those with stats in its domain, or removes it.
    pub(crate) fn set_reporting(&mut self, replica: &Arc<Replica>, is_in: bool) {
        let number = replica.domain.number;
        let domain = &mut self.domains[number];
        if domain.lists.reporting.is_none() {
            self.changed_lists.domains.push(number);
        }
        let reporting = domain.lists.reporting.get_or_insert_with(|| (**domain.directory.reporting.load()).clone());
        set_member(reporting, replica, is_in);
    }

    /// Adds a replica to those with entries in a scope, or removes it.
    pub(crate) fn set_serving(&mut self, number: u32, replica: &Arc<Replica>, is_in: bool) {
        let scope = &mut self.scopes[number];
        if scope.serving.is_none() {
            self.changed_lists.scopes.push(number);
        }
        let serving = scope.serving.get_or_insert_with(|| (**scope.shared.serving.load()).clone());
        set_member(serving, replica, is_in);
    }

    /// Frees the slot of a removed replica, once no reader can mistake a new replica for it.
    pub(crate) fn retire_slot(&mut self, replica: &Replica) {
        let domain = &replica.domain;
        self.changed_lists.removed_slots.push((domain.number, domain.id, replica.slot));
    }

    /// Publishes the lists early if many slots wait for it, so that one log entry can't use up all slots.
    pub(crate) fn limit_waiting_slots(&mut self) {
        if self.changed_lists.removed_slots.len() >= MAX_WAITING_SLOTS {
            self.publish_lists();
        }
    }

    /// Publishes all changed lists. No span of a slot that is freed may be left by then, so the spans are published
    /// first.
    pub(crate) fn publish_lists(&mut self) {
        self.store.publish_pending();
        let changed = &mut self.changed_lists;
        for number in changed.domains.drain(..) {
            // A removed domain has no readers that matter.
            let Some(domain) = self.domains.get_mut(number) else { continue };
            if let Some(slots) = domain.lists.slots.take() {
                domain.directory.slots.store(Arc::new(slots));
            }
            if let Some(reporting) = domain.lists.reporting.take() {
                domain.directory.reporting_count.set(reporting.len() as u64);
                domain.directory.reporting.store(Arc::new(reporting));
            }
        }
        for number in changed.scopes.drain(..) {
            let Some(scope) = self.scopes.get_mut(number) else { continue };
            if let Some(serving) = scope.serving.take() {
                scope.shared.serving_count.set(serving.len() as u64);
                scope.shared.serving.store(Arc::new(serving));
            }
        }
        let epoch = self.store.current_epoch();
        let freed = changed.removed_slots.drain(..).map(|(number, id, slot)| (epoch, number, id, slot));
        self.retired_slots.extend(freed);
    }
}

/// Adds a replica to a list that is sorted by name, or removes it.
fn set_member(list: &mut Vec<Arc<Replica>>, replica: &Arc<Replica>, is_in: bool) {
    let at = list.partition_point(|held| held.name < replica.name);
    if is_in {
        list.insert(at, Arc::clone(replica));
        return;
    }
    // A cleared replica and its successor have the same name.
    let same_name = list.iter().skip(at).take_while(|held| held.name == replica.name);
    if let Some(behind) = same_name.clone().position(|held| Arc::ptr_eq(held, replica)) {
        list.remove(at + behind);
    }
}
