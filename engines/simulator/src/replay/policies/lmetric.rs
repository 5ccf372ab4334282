//! LMetric (OSDI 2026, arXiv 2603.15202), without its detector of hot spots: the least product of the tokens to compute and
//! the requests in flight.

use super::{Policy, View};
use rand::rngs::StdRng;

/// The policy.
pub struct LMetric;

impl Policy for LMetric {
    fn choose(&mut self, view: &View<'_>, rng: &mut StdRng) -> usize {
        view.lowest(rng, |engine| {
            let known = &view.known[engine];
            let uncached = view.request.tokens.saturating_sub(view.cached_or_sent_tokens(engine)).max(1);
            (known.uncached_tokens + uncached) as f64 * f64::from(known.in_flight + 1)
        })
    }
}
