//! The seeds of all randomized tests. They are fixed unless the environment sets them, so that a commit doesn't pass or
//! fail by chance. `.ci/nightly` sets new seeds.
//!
//! | variable | meaning | default |
//! |---|---|---|
//! | `PREFIXD_SEED` | the seed of a test, or the first of its seeds | 0 |
//! | `PREFIXD_SEEDS` | the number of seeds of a test that plays several | set by the test |
//! | `PREFIXD_TEST_SIZE` | `quick`, `ci` or `full`, see [`Size`] | `quick` |
//!
//! This crate isn't part of `tests/support`, because the index's tests also run under loom, where tokio has no sockets.

use proptest::test_runner::{Config, RngSeed};
use std::ops::Range;

const SEED_VARIABLE: &str = "PREFIXD_SEED";
const COUNT_VARIABLE: &str = "PREFIXD_SEEDS";

/// How much work the tests do.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Size {
    /// A few seeds and rounds, for `cargo test`.
    Quick,
    /// For `.ci/run`.
    Ci,
    /// For `.ci/nightly`.
    Full,
}

/// Returns the size that the environment asks for.
pub fn size() -> Size {
    match std::env::var("PREFIXD_TEST_SIZE").as_deref() {
        Err(_) | Ok("quick") => Size::Quick,
        Ok("ci") => Size::Ci,
        Ok("full") => Size::Full,
        Ok(other) => panic!("PREFIXD_TEST_SIZE is {other:?}, but must be quick, ci or full"),
    }
}

/// Returns a number of seeds or rounds, or a twentieth of it in a quick run.
///
/// # Panics
/// `scaled_tests.txt`, which has the tests that `.ci/run` plays in full, doesn't match the calling test.
pub fn scaled(count: u64) -> u64 {
    // A test's thread has the name of the test.
    if let Some(test) = std::thread::current().name().filter(|name| *name != "main") {
        let is_listed = include_str!("../scaled_tests.txt").lines().any(|filter| test.contains(filter));
        assert!(is_listed, "add {test} to tests/seeds/scaled_tests.txt");
    }
    if size() == Size::Quick { count.div_ceil(20) } else { count }
}

/// Returns the seed of a test, and prints it.
pub fn seed() -> u64 {
    let seed = first_seed();
    println!("{SEED_VARIABLE}={seed}");
    seed
}

/// Returns the consecutive seeds of a test that plays several, and prints them.
pub fn seeds(default_count: u64) -> Range<u64> {
    let first = first_seed();
    let count = number(COUNT_VARIABLE).unwrap_or(default_count);
    println!("{SEED_VARIABLE}={first} {COUNT_VARIABLE}={count}");
    first..first + count
}

/// True if the environment asks for a single seed. A simulation then prints all its events.
pub fn is_single_seed() -> bool {
    number(COUNT_VARIABLE) == Some(1)
}

/// Returns the configuration of a property test, which draws its cases from [`seed`].
pub fn proptest_config(cases: u32) -> Config {
    // The seed reproduces a failure, so proptest needn't write it into the source tree.
    Config { cases, rng_seed: RngSeed::Fixed(seed()), failure_persistence: None, ..Config::default() }
}

fn first_seed() -> u64 {
    number(SEED_VARIABLE).unwrap_or(0)
}

fn number(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable} is not a number")))
}
