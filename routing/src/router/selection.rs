//! The replicas that were chosen for a request, before the router adds what only the frontends need.

use crate::Reason;
use crate::engines::pool::Replica;
use crate::live::Assigned;
use crate::pick::{Claim, Estimate};
use crate::router::plan::{Plan, PlannedPull, PullSource};
use std::sync::Arc;

/// The chosen replicas, and the cache hits that are predicted there. [`crate::router::route::Route`] documents the
/// fields that it shares with this type.
pub(super) struct Selection {
    pub(super) replica: Arc<Replica>,
    pub(super) plan: Plan,
    pub(super) reason: Reason,
    pub(super) prompt_tokens: u32,
    pub(super) cached_tokens: u32,
    pub(super) best_cached_tokens: u32,
    pub(super) is_estimate: bool,
    pub(super) has_exact_length: bool,
    pub(super) estimates: Vec<Estimate>,
    pub(super) assigned: Assigned,
    /// The most tokens of the prompt that any candidate has cached.
    pub(super) best_candidate_tokens: u32,
    /// See [`crate::journal::Evidence::unreported_tokens`].
    pub(super) unreported_tokens: u32,
    pub(super) claim: Claim,
}

impl Selection {
    /// The replica that computes the prompt.
    pub(super) fn computing(&self) -> &Arc<Replica> {
        self.plan.prefill().unwrap_or(&self.replica)
    }

    /// Adds a pull, whose tokens then count as cached.
    pub(super) fn add_pull(&mut self, source: PullSource, time_us: u32) {
        let tokens = source.tokens.saturating_sub(self.cached_tokens);
        self.cached_tokens += tokens;
        self.best_cached_tokens = self.best_cached_tokens.max(self.cached_tokens);
        self.is_estimate |= !source.replica.is_cache_known;
        self.plan = Plan::Pull(Box::new(PlannedPull { source, tokens, time_us }));
    }

    /// Lowers the predicted cached tokens to at most a share of the prompt.
    pub(super) fn limit_prediction(&mut self, share: f64) {
        self.cached_tokens = self.cached_tokens.min((share * f64::from(self.prompt_tokens)) as u32);
        self.best_cached_tokens = self.cached_tokens;
        self.best_candidate_tokens = self.cached_tokens;
    }
}
