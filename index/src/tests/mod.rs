//! Tests of the index as a whole: against a simple model, through snapshots, with concurrent readers, and the rules
//! of the contract as cases. Tests of a single module are next to its code.

mod block_sizes;
mod cases;
mod commands;
mod damage;
mod deferred_evictions;
mod engines;
mod eviction_order;
mod expiry;
mod explain;
mod listing;
mod memory;
mod model;
mod model_lookup;
mod random_commands;
mod readers;
mod recorded;
mod restore;
mod script;
mod snapshots;
mod vectors;

/// Pseudo-random number generator (splitmix64). A test prints its seed, which is enough to repeat it.
#[derive(Clone)]
pub(crate) struct TestRng(pub(crate) u64);

impl TestRng {
    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Random number below `n`.
    pub(crate) fn below(&mut self, n: u64) -> u64 {
        self.next() % n
    }

    /// True with a probability of 1 in `n`.
    pub(crate) fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    pub(crate) fn choose<'a, T>(&mut self, from: &'a [T]) -> &'a T {
        &from[self.below(from.len() as u64) as usize]
    }
}

/// Number from an environment variable, to run a test longer than by default.
pub(crate) fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|value| value.parse().ok()).unwrap_or(default)
}
