//! Policies that look at one thing only.

use super::{Policy, View};
use rand::rngs::StdRng;

/// One engine after the other.
#[derive(Default)]
pub struct RoundRobin {
    next: usize,
}

impl Policy for RoundRobin {
    fn choose(&mut self, view: &View<'_>, _: &mut StdRng) -> usize {
        self.next += 1;
        (self.next - 1) % view.known.len()
    }
}

/// The engine with the fewest requests in flight.
pub struct LeastLoaded;

impl Policy for LeastLoaded {
    fn choose(&mut self, view: &View<'_>, rng: &mut StdRng) -> usize {
        view.lowest(rng, |engine| f64::from(view.known[engine].in_flight))
    }
}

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
