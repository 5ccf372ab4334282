//! A policy that looks only at the caches.

use super::{Policy, View};
use rand::rngs::StdRng;

/// The engine that has most of the prompt; of several, the least loaded one.
pub struct LongestMatch;

impl Policy for LongestMatch {
    fn choose(&mut self, view: &View<'_>, rng: &mut StdRng) -> usize {
        let longest = view.cached_blocks.iter().max();
        view.lowest(rng, |engine| match view.cached_blocks.get(engine) == longest {
            true => f64::from(view.known[engine].in_flight),
            false => f64::INFINITY,
        })
    }
}
