//! Copies the ledger's state to a node that has missed its updates: the requests in flight, the reservations, and the
//! history of each replica.

use crate::pick::input::{Assignment, Order, Progress, Request, RequestId};
use crate::pick::ledger::{Entry, Ledger, State};
use crate::pick::replica::{History, ReplicaWork};
use crate::pick::reservations::Reservation;
use hashbrown::HashMap;
use std::cmp::Reverse;
use std::sync::Arc;

/// A request in flight, as a snapshot contains it.
#[derive(Clone, Debug, PartialEq)]
pub struct OpenRequest {
    /// The request and its replica. If its prompt is computed, it has neither hashed prefixes nor uncached tokens.
    pub assignment: Assignment,
    /// Time since the request was sent, in microseconds.
    pub age_us: u64,
    /// True if the origin will publish the end of the request.
    pub is_tracked: bool,
    /// See [`Progress::Leased`].
    pub is_leased: bool,
}

impl Ledger {
    /// The requests with an unfinished prefill and the requests that this node tracks, oldest first. `is_own`
    /// is true for the requests whose end this node can publish.
    pub fn open_requests(&self, now_us: u64, is_own: impl Fn(RequestId) -> bool) -> Vec<OpenRequest> {
        let mut open = HashMap::new();
        for queued in self.replicas.values().flat_map(ReplicaWork::queue) {
            let id = queued.id();
            let state = self.requests.get(&id).map_or(State::Sent, |entry| entry.state);
            if state == State::Proposed {
                continue;
            }
            let assignment = queued.assignment.clone();
            let age_us = now_us.saturating_sub(queued.sent_us);
            let is_tracked = is_own(id) && state == State::Tracked;
            let is_leased = self.requests.get(&id).is_some_and(|entry| entry.is_leased);
            open.insert(id, OpenRequest { assignment, age_us, is_tracked, is_leased });
        }
        for (id, entry) in &self.requests {
            if is_own(*id) && entry.state == State::Tracked && !open.contains_key(id) {
                let assignment = assignment_after_prefill(*id, entry);
                let age_us = now_us.saturating_sub(entry.sent_us);
                open.insert(*id, OpenRequest { assignment, age_us, is_tracked: true, is_leased: entry.is_leased });
            }
        }
        let mut open: Vec<OpenRequest> = open.into_values().collect();
        open.sort_by_key(|open| (Reverse(open.age_us), open.assignment.request.id.number));
        open
    }

    /// Adds a request from a peer's snapshot, unless the ledger already contains it.
    pub fn restore(&mut self, now_us: u64, open: OpenRequest) {
        let id = open.assignment.request.id;
        match self.requests.get(&id).map(|entry| entry.state) {
            None => self.record_restored(now_us, open.age_us, open.assignment),
            Some(State::Proposed) => self.assign(now_us, open.assignment),
            Some(State::Sent | State::Tracked | State::Ended) => {}
        }
        if open.is_tracked {
            self.update(now_us, id, if open.is_leased { &Progress::Leased } else { &Progress::Tracked });
        }
    }

    /// The active reservations of all conversations.
    pub fn reservations(&self) -> impl Iterator<Item = &Reservation> {
        self.reservations.active()
    }

    /// Adds a reservation from a peer's snapshot, unless the ledger already knows its conversation.
    pub fn restore_reservation(&mut self, now_us: u64, reservation: Reservation) {
        self.reservations.restore(now_us, reservation);
    }

    /// The recent work of each replica.
    pub fn histories(&self, now_us: u64) -> Vec<(Arc<str>, History)> {
        self.replicas.iter().map(|(name, replica)| (Arc::clone(name), replica.history(now_us))).collect()
    }

    /// Adopts the parts of a peer's history of a replica that are based on more requests than this ledger has seen.
    pub fn merge_history(&mut self, now_us: u64, replica: &Arc<str>, history: History) {
        self.replica(replica).merge(now_us, history);
        self.forget_typical_token_times();
    }
}

/// The assignment of a request that only occupies the replica that generates its answer.
fn assignment_after_prefill(id: RequestId, entry: &Entry) -> Assignment {
    Assignment {
        request: Request { id, tokens: entry.tokens, ..Request::default() },
        replica: Arc::clone(&entry.holder),
        decoder: None,
        uncached: 0,
        pulls: false,
        reports_cache: false,
        capacity_tokens: 0,
        order: Order::Unchanged,
    }
}
