//! Rounds through `Choose`, in real time: default nodes, a sidecar for each engine, and gateways with the Rust client.
//!
//! A seed gives the `script` of a round. The `site` has its processes, each `client` sends a request through a
//! `gateway`, and the `rules` compare the result with that of the same gateways under round-robin.

mod client;
mod gateway;
mod round;
mod rules;
mod script;
mod sidecar;
mod site;

use prefixd_harness::options::{length, number};
use prefixd_test_seeds::seeds;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use script::Script;
use std::sync::Mutex;
use std::thread;

/// Rounds that run at the same time, unless PREFIXD_CHAOS_CONCURRENCY is set. A round mostly waits.
const CONCURRENT_ROUNDS: usize = 6;

#[test]
#[ignore = "needs a machine that keeps up with the requests in real time"]
fn gateways_are_never_worse_than_round_robin() {
    // The port of each engine stays reserved until the process ends.
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
    let seeds = seeds(length(Script::variants(), 3 * Script::variants()).into());
    let remaining_seeds = Mutex::new(seeds.clone());
    let next_seed = || remaining_seeds.lock().unwrap().next();
    let failed_seeds = Mutex::new(Vec::new());
    thread::scope(|scope| {
        for _ in 0..number("PREFIXD_CHAOS_CONCURRENCY").unwrap_or(CONCURRENT_ROUNDS) {
            scope.spawn(|| {
                while let Some(seed) = next_seed() {
                    if !passes(seed) {
                        failed_seeds.lock().unwrap().push(seed);
                    }
                }
            });
        }
    });
    let mut failed_seeds = failed_seeds.into_inner().unwrap();
    failed_seeds.sort_unstable();
    println!("CHAOS never_worse choose seeds={seeds:?} problems={}", failed_seeds.len());
    assert!(failed_seeds.is_empty(), "set PREFIXD_SEEDS=1 and PREFIXD_SEED to one of {failed_seeds:?}");
}

/// Plays a round on a thread of its own, so that it neither delays the other rounds nor ends them with a panic.
fn passes(seed: u64) -> bool {
    let play = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(round::play(seed))
    };
    let thread = thread::Builder::new().name(format!("seed {seed}")).spawn(play).unwrap();
    thread.join().is_ok_and(|problems| problems.is_empty())
}
