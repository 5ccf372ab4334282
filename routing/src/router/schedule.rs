//! Applies the order of [`crate::pick::order`] to a route, as the priority that its engine receives.

use crate::engines::pool::Replica;
use crate::pick::order::deadline_us;
use crate::pick::{Order, Policy};
use crate::router::Router;
use crate::router::resolve::Resolved;
use crate::router::selection::Selection;
use prefixd_kinds::settings::Scheduler;

/// How the prefills of a replica are ordered.
pub(super) fn order_of(replica: &Replica) -> Order {
    let scheduler = replica.engine.features().settings.scheduler;
    match scheduler {
        // Requests wait there for whole answers, not for prefills.
        _ if replica.slots > 0 => Order::Unchanged,
        Scheduler::Own => Order::Unchanged,
        Scheduler::Arrival => Order::Held,
        Scheduler::Priority => Order::Priority,
    }
}

impl Router {
    /// True if prefixd orders the prefills of requests with this policy.
    pub(super) fn orders_prefills(&self, policy: Policy) -> bool {
        self.admission().is_enabled && !policy.is_simple()
    }

    /// The priority of a request in the replica that computes its prompt: its deadline in milliseconds of cluster time.
    /// `None` if prefixd leaves the order to the engine or to the client.
    pub(super) fn engine_priority(&self, resolved: &Resolved<'_>, selection: &Selection) -> Option<u64> {
        let replica = selection.computing();
        let claim = &selection.claim;
        let has_own_priority =
            resolved.prompt.as_ref().is_some_and(|prompt| prompt.has_priority || prompt.is_background);
        if !self.orders_prefills(claim.policy) || order_of(replica) == Order::Unchanged || has_own_priority {
            return None;
        }
        let now_us = self.index().now_us;
        let mut ledger = resolved.tenant.ledger.lock();
        let start_us = ledger.deadline_start_us(now_us, &replica.key, claim);
        if ledger.has_precedence(now_us, &replica.key, claim) {
            return Some(start_us / 1_000);
        }
        let us_per_token = ledger.token_time_of_pool(now_us, &replica.key);
        Some(deadline_us(start_us, selection.uncached_tokens, us_per_token) / 1_000)
    }
}
