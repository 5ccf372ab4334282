//! Applies `--max-waiting-requests` to the sum of the engines' queues and prefixd's queue.
//!
//! The engines don't report whose requests wait. Their queues are therefore charged to the key with the most answers in
//! flight. All other keys are *spared*: they are refused only for the requests ahead of them in prefixd's queue.

use crate::engines::filter::Filters;
use crate::engines::pool::Replica;
use crate::pick::{Policy, Role};
use crate::router::Router;
use crate::router::resolve::Resolved;
use crate::router::select::Candidates;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A request that may wait no longer than this would soon add to the engines' queues, so it isn't spared.
const MIN_SPARED_PATIENCE: Duration = Duration::from_secs(5);

impl Router {
    /// The filters for a request that these replicas serve. If all are at the limit, they remain candidates for a
    /// spared key, whose request can wait in prefixd's queue.
    pub(super) fn filters_for(&self, resolved: &Resolved<'_>, replicas: &[Arc<Replica>], policy: Policy) -> Filters {
        let request = resolved.request;
        let filters = self.request_filters(resolved);
        let may_wait = self.orders_prefills(policy)
            && request.wants.patience.limit > MIN_SPARED_PATIENCE
            && !resolved.is_key_doubtful;
        if filters.max_waiting_requests == 0 || !may_wait || !is_spared(resolved, replicas) {
            return filters;
        }
        match filters.candidates(replicas, Role::Decode) {
            Ok(_) => filters,
            Err(_) => Filters { max_waiting_requests: 0, ..filters },
        }
    }

    /// The [`crate::pick::Claim::max_ahead`] of a request: the limits of its candidates, less their own queues.
    pub(super) fn max_ahead(&self, resolved: &Resolved<'_>, candidates: &Candidates) -> Option<u32> {
        let limit = self.admission().max_waiting_requests;
        if limit == 0 {
            return None;
        }
        let filters = self.filters();
        let is_spared = is_spared(resolved, &candidates.decode);
        let now = Instant::now();
        let mut places: u32 = 0;
        for replica in &candidates.decode {
            let view = replica.engine.view(replica.rank, now);
            let taken = if is_spared { 0 } else { filters.waiting_requests(replica, &view) };
            places = places.saturating_add(limit.saturating_sub(taken));
        }
        Some(places)
    }
}

/// True if the queues of these replicas are charged to another key than the request's.
fn is_spared(resolved: &Resolved<'_>, replicas: &[Arc<Replica>]) -> bool {
    let Some(replica) = replicas.first() else { return false };
    resolved.tenant.ledgers.of(&replica.key).has_busier_key(&replica.key, resolved.request.client.id.0)
}
