//! The cost function, in tokens. docs/ROUTING.md explains its terms.

/// Queued tokens on the least busy engine at which cached tokens count twice.
const QUEUE_SCALE_TOKENS: f64 = 2_000.0;
/// Weight of the tokens that were sent to an engine recently. It spreads requests although no engine is busy.
const SENT_WEIGHT: f64 = 0.03;

/// Cost of a request on one engine.
#[derive(Copy, Clone, Debug)]
pub(super) struct Cost {
    /// Work that is queued there.
    pub(super) queued: f64,
    /// Tokens of the prompts that were sent there recently.
    pub(super) sent: f64,
    /// Tokens of the prompt that it has to compute.
    pub(super) uncached: f64,
    /// Leading tokens that it has, sent ones included.
    pub(super) cached: u32,
}

/// The parts of the cost function that depend on all candidates.
pub(super) struct Weights {
    least_queued: f64,
    /// Tokens of the prompt that at most one engine has: what the engine with the second longest match lacks. What two
    /// engines have will be used by many more requests, so computing it once more pays off.
    rare: f64,
}

impl Weights {
    /// `None` if there is no candidate.
    pub(super) fn new(costs: &[Cost]) -> Option<Self> {
        let smallest = |(least, second): (f64, f64), cost: &Cost| match cost.uncached < least {
            true => (cost.uncached, least),
            false => (least, second.min(cost.uncached)),
        };
        let least_queued = costs.iter().map(|cost| cost.queued).min_by(f64::total_cmp)?;
        Some(Self { least_queued, rare: costs.iter().fold((f64::INFINITY, f64::INFINITY), smallest).1 })
    }

    /// Adds up the terms of a cost.
    pub(super) fn total(&self, cost: &Cost) -> f64 {
        let rare_uncached = cost.uncached.min(self.rare);
        cost.queued + SENT_WEIGHT * cost.sent + cost.uncached + rare_uncached * self.least_queued / QUEUE_SCALE_TOKENS
    }
}
