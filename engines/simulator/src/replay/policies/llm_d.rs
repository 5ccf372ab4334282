//! Rule of llm-d's guide "optimized baseline" (August 2026): among the engines that have most of the prompt, unless they are
//! far behind, the one with the fewest tokens in flight.

use super::{Policy, View};
use rand::rngs::StdRng;

/// Share of the prompt from which an engine is preferred.
const AFFINITY_SHARE: f64 = 0.8;
/// Prefill time by which these engines may be behind the others, in seconds.
const MAX_PENALTY_S: f64 = 18.0;

/// The policy.
pub struct LlmD;

impl Policy for LlmD {
    fn choose(&mut self, view: &View<'_>, rng: &mut StdRng) -> usize {
        let tokens = view.request.tokens as f64;
        let cached: Vec<f64> = (0..view.known.len()).map(|engine| view.cached_or_sent_tokens(engine) as f64).collect();
        let is_preferred = |engine: usize| cached[engine] >= AFFINITY_SHARE * tokens;
        let in_flight = |engine: usize| view.known[engine].uncached_tokens as f64;
        let least = |preferred: bool| {
            let engines = (0..cached.len()).filter(|engine| is_preferred(*engine) == preferred);
            engines.map(in_flight).fold(f64::INFINITY, f64::min)
        };
        let stays = least(true).is_finite()
            && least(true) - least(false) <= MAX_PENALTY_S * view.profile.prefill_tokens_per_s();
        view.lowest(rng, |engine| match stays && !is_preferred(engine) {
            true => f64::INFINITY,
            false => in_flight(engine) + tokens - cached[engine],
        })
    }
}
