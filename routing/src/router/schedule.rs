//! Applies the order of [`crate::pick::order`] to a route: its priority, and whether its prompt is sliced.

use crate::engines::pool::Replica;
use crate::pick::order::MIN_SLICED_TOKENS;
use crate::pick::{Order, Request};
use crate::request::prompt::Prompt;
use crate::router::Router;
use crate::router::request::Frontend;
use crate::router::resolve::Resolved;
use crate::router::route::{Plan, Route, Schedule, Slicing};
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
    /// The schedule of a request; `None` if its engine is left alone.
    /// Changes the plan of a prompt that is to be sliced.
    pub(super) fn schedule(
        &self,
        resolved: &Resolved<'_>,
        route: &mut Route,
        request: &Request,
        uncached_tokens: u32,
    ) -> Option<Schedule> {
        let replica = route.computing();
        let order = order_of(replica);
        if order == Order::Unchanged
            || resolved.prompt.as_ref().is_some_and(|prompt| prompt.has_priority || prompt.is_background)
        {
            return None;
        }
        let now_us = self.index().now_us;
        let mut ledger = route.tenant().ledger.lock();
        let start_us = ledger.deadline_start_us(now_us, &replica.key, &request.claim);
        if request.claim.priority > 0 {
            return Some(Schedule { uncached_tokens: 0, shared_prefix: None, start_us, us_per_token: 0.0 });
        }
        // A prompt that passes a backlog is due at once. Its slices still let other such prompts take turns.
        let is_due = ledger.has_precedence(now_us, &replica.key, &request.claim);
        let us_per_token = if is_due { 0.0 } else { ledger.token_time_of_pool(now_us, &replica.key) };
        let wants_slices = uncached_tokens >= MIN_SLICED_TOKENS
            && resolved.request.frontend == Frontend::Proxy
            && matches!(route.plan, Plan::Direct)
            && self.admission().slices(resolved.pool_name())
            && ledger.would_yielding_help(now_us, &replica.key, uncached_tokens);
        let shared_prefix = ledger.shared_prefix(now_us, &replica.key, request).filter(|_| !is_due);
        drop(ledger);
        let slicing = resolved.prompt.as_ref().filter(|_| wants_slices).and_then(|prompt| slicing(replica, prompt));
        if let Some(slicing) = slicing {
            route.plan = Plan::Sliced(slicing);
        }
        Some(Schedule { uncached_tokens, shared_prefix, start_us, us_per_token })
    }
}

/// `None` if the request wouldn't find the results of its slices in the cache.
fn slicing(replica: &Replica, prompt: &Prompt) -> Option<Slicing> {
    let engine = &replica.engine;
    let reads_whole_cache = prompt.reads_cache && prompt.max_cached_tokens.is_none() && !prompt.has_transfer_params;
    let reaches_one_cache = match replica.rank {
        Some(rank) => engine.rank_in_request(rank).is_some(),
        None => engine.ranks().len() <= 1,
    };
    let accepts_slices = engine.kind().supports_slices() && !engine.features().slice_backoff.is_active();
    if !reads_whole_cache || !reaches_one_cache || !accepts_slices {
        return None;
    }
    Some(Slicing { block_tokens: engine.block_tokens()?, cache_salt: prompt.cache_salt.clone() })
}
