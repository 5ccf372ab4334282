//! Environment variables that set the length of a run, and its random numbers.

use prefixd_test_seeds::{Size, size};
use rand::SeedableRng;
use rand::rngs::StdRng;
use std::str::FromStr;
use std::time::Duration;

/// True if PREFIXD_CHAOS is `long`: many rounds, and latencies of lookups are compared.
pub fn is_long() -> bool {
    std::env::var("PREFIXD_CHAOS").is_ok_and(|mode| mode == "long")
}

/// A number from an environment variable, if it is set.
pub fn number<T: FromStr>(variable: &str) -> Option<T> {
    let text = std::env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable} is not a number")))
}

/// Returns `default`, or in a long run PREFIXD_CHAOS_PERCENT of `long` if that is more.
pub fn length(default: u32, long: u32) -> u32 {
    if !is_long() {
        return default;
    }
    let percent: u32 = number("PREFIXD_CHAOS_PERCENT").unwrap_or(100);
    (long * percent).div_ceil(100).max(default)
}

/// Duration of a scenario: PREFIXD_CHAOS_SECONDS, or the default of the mode.
pub fn seconds(default: u32, long: u32) -> Duration {
    Duration::from_secs(number("PREFIXD_CHAOS_SECONDS").unwrap_or(length(default, long)).into())
}

/// Number of rounds of a scenario: PREFIXD_CHAOS_ROUNDS, or the default of the mode.
pub fn rounds(default: u32, long: u32) -> u32 {
    number("PREFIXD_CHAOS_ROUNDS").unwrap_or(length(default, long))
}

/// Returns the test's seed, and random numbers from it. A seed doesn't repeat what the scheduler decides.
pub fn seeded_rng() -> (u64, StdRng) {
    let seed = prefixd_test_seeds::seed();
    (seed, StdRng::seed_from_u64(seed))
}

/// Size of a test: `full` in long runs and if PREFIXD_TEST_SIZE is `full`, as in the nightly checks, and else `quick`.
pub fn sized<T>(quick: T, full: T) -> T {
    if is_long() || size() == Size::Full { full } else { quick }
}
