//! Counts the requests and conversations on each replica, for drains, the list of engines and the journal.

use crate::pick::ledger::{Ledger, State};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The requests and conversations that depend on a replica.
#[derive(Copy, Clone, Debug, Default)]
pub struct Occupancy {
    /// Requests in flight whose responses a node observes.
    pub requests: u32,
    /// Conversations with an active reservation.
    pub conversations: u32,
    /// Tokens of these conversations that no live conversation on another replica has.
    pub exclusive_tokens: u64,
    /// Time of the latest request in microseconds; 0 if there was none.
    pub used_us: u64,
}

/// The requests of all clients that a replica has.
#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct EngineQueue {
    /// Requests in the replica's own queue; `None` without a current load report.
    pub(crate) waiting: Option<f64>,
    /// Requests whose responses haven't begun. Without a current load report, only the requests of the nodes count.
    pub(crate) unanswered: f64,
    /// Requests of the nodes whose responses have begun and haven't ended.
    pub(crate) streaming: f64,
    /// True if the replica reports that it has no requests.
    pub(crate) is_idle: bool,
}

impl Ledger {
    /// The queue of a replica. `slots` is [`crate::pick::Slots::count`].
    pub(crate) fn engine_queue(&self, now_us: u64, replica: &str, slots: u32) -> EngineQueue {
        let Some(replica) = self.replicas.get(replica) else { return EngineQueue::default() };
        let tracked = replica.capacity.tracked_answers();
        let streaming = replica.concurrency.streaming();
        let Some(report) = replica.capacity.current_report(now_us) else {
            let unanswered = (tracked - streaming).max(0.0);
            return EngineQueue { waiting: None, unanswered, streaming, is_idle: false };
        };
        let running = f64::from(report.running_requests);
        let mut waiting = f64::from(report.waiting_requests.saturating_sub(replica.capacity.blocked_requests()));
        // An engine with slots may report only its running requests.
        if slots > 0 && report.running_requests >= slots {
            waiting = waiting.max(tracked - running);
        }
        let unanswered = (running + waiting - streaming).max(waiting);
        EngineQueue { waiting: Some(waiting), unanswered, streaming, is_idle: report.is_idle() }
    }

    /// True if another API key has more answers in flight than `client` in the pool of a replica.
    pub(crate) fn has_busier_key(&self, replica: &str, client: u64) -> bool {
        self.pools.get(&self.pool_of(Some(replica))).is_some_and(|pool| pool.keys.has_busier_rival(client))
    }

    /// The occupancy of each replica. [`Occupancy::exclusive_tokens`] is left at 0, because it is expensive to compute.
    pub fn occupancies(&self) -> BTreeMap<Arc<str>, Occupancy> {
        let mut all: BTreeMap<Arc<str>, Occupancy> = BTreeMap::new();
        for (name, replica) in &self.replicas {
            all.entry(Arc::clone(name)).or_default().used_us = replica.used_us;
        }
        for entry in self.requests.values().filter(|entry| entry.state == State::Tracked) {
            all.entry(Arc::clone(&entry.holder)).or_default().requests += 1;
            // A prefill replica is needed until its blocks are transferred. The ledger doesn't learn when that happens,
            // so the request counts there until its end.
            if entry.replica != entry.holder {
                all.entry(Arc::clone(&entry.replica)).or_default().requests += 1;
            }
        }
        for reservation in self.reservations.active() {
            all.entry(Arc::clone(&reservation.replica)).or_default().conversations += 1;
        }
        all
    }
}
