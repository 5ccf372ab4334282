//! Cache-aware policy of the Shepherd Profile Gateway (1.13.0) with cache events and its default settings: the longest
//! match, unless that engine has many more requests than the others; then the shortest expected wait.

use super::{Policy, View};
use rand::rngs::StdRng;

/// Load, as a multiple of the mean, above which an engine is skipped.
const RELATIVE_LIMIT: f64 = 1.5;
/// Tokens that an engine is assumed to process in a second.
const TOKENS_PER_S: f64 = 2_000.0;
/// Seconds that a half full KV cache adds to the expected wait.
const FULL_CACHE_S: f64 = 0.15;

/// The policy.
pub struct Smg;

impl Policy for Smg {
    fn choose(&mut self, view: &View<'_>, rng: &mut StdRng) -> usize {
        let longest = (0..view.known.len()).map(|engine| view.cached_tokens(engine)).max().unwrap_or(0);
        let is_longest = |engine| longest > 0 && view.cached_tokens(engine) == longest;
        let best =
            view.lowest(rng, |engine| if is_longest(engine) { expected_wait_s(view, engine) } else { f64::INFINITY });
        let mean = view.known.iter().map(|known| f64::from(known.in_flight)).sum::<f64>() / view.known.len() as f64;
        let is_overloaded = |engine: usize| {
            let load = f64::from(view.known[engine].in_flight);
            load > RELATIVE_LIMIT * mean && load > mean + (2.0 * mean.sqrt()).clamp(4.0, 64.0)
        };
        if longest > 0 && !is_overloaded(best) {
            return best;
        }
        view.lowest(rng, |engine| if is_overloaded(engine) { f64::INFINITY } else { expected_wait_s(view, engine) })
    }
}

/// Returns the time after which an engine has done its work, with a penalty for a full KV cache.
fn expected_wait_s(view: &View<'_>, engine: usize) -> f64 {
    let report = &view.knowledge.reports[engine];
    let sent_tokens = view.known[engine].tokens_since_report();
    let used = (report.running_tokens as f64 / view.profile.cache_tokens as f64).min(0.999);
    (report.waiting_tokens + sent_tokens) as f64 / TOKENS_PER_S + FULL_CACHE_S * used / (1.0 - used)
}
