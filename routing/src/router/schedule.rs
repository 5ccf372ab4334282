//! Decides how prefixd orders the requests of an engine: by holding long prompts, and by priorities.

use crate::engines::pool::Replica;
use crate::pick::{Claim, Order, Policy};
use crate::router::Router;
use crate::router::select::Candidates;
use crate::router::waiting::Client;
use prefixd_kinds::settings::Scheduler;

/// How the prefills of a replica are ordered.
pub(super) fn order_of(replica: &Replica) -> Order {
    let scheduler = replica.engine.features().settings.scheduler;
    match scheduler {
        // Requests wait there for whole answers, not for prefills.
        _ if replica.slots > 0 => Order::Unchanged,
        Scheduler::Own => Order::Unchanged,
        Scheduler::Arrival => Order::Held,
    }
}

impl Router {
    /// True if prefixd orders the prefills of requests with this policy.
    pub(super) fn orders_prefills(&self, policy: Policy) -> bool {
        self.admission().is_enabled && !policy.is_simple()
    }

    /// The [`Claim::priority`] of a client's request. The value that the client has addressed to the engine counts only
    /// if the scale of the candidates is known: SGLang's direction, for example, depends on its settings.
    pub(super) fn queue_priority(&self, client: Client, candidates: &Candidates) -> i32 {
        let has_known_scale = || candidates.all().all(|one| one.engine.kind().profile().priority_header.is_some());
        match client.engine_priority {
            Some(asked) if has_known_scale() => client.priority_after_asking(asked, self.pools.config().trusts_clients),
            _ => client.priority.unwrap_or(0),
        }
    }

    /// The priority that prefixd gives an engine, on the engine's scale. An ordinary request gets none, so it ranks
    /// like a request of the engine's other clients.
    pub(super) fn engine_priority(&self, client: Client, claim: &Claim) -> Option<i32> {
        let is_forwarded = client.engine_priority.is_some() && self.pools.config().trusts_clients;
        let goes_last = claim.priority < 0;
        let goes_first = claim.priority > 0 && self.orders_prefills(claim.policy);
        (!is_forwarded && (goes_first || goes_last)).then(|| claim.priority.saturating_neg())
    }
}
