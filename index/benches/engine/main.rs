//! Benchmark of the index alone. Uses only its public interface, so that the same file can be built at other commits.
//! Rates are per second of CPU time of the measured thread.
//!
//! `cargo bench -p prefixd-index --bench engine [-- NAME...]` runs the parts whose name contains one of the given
//! names; by default all but `large`. Each part runs in its own process, because memory that one part leaves in the
//! allocator would hide the memory use of the next.
//!
//! The data sets are in `sets`, measuring in `meter`, the benchmarks of lookups in `reads` and those of updates in
//! `writes` and `reports`.

#![expect(
    clippy::disallowed_methods,
    reason = "the benchmark needs a clock and threads, which clippy.toml bans for the index"
)]

mod meter;
mod reads;
mod reports;
mod sets;
mod writes;

use std::process::Command;

/// Environment variable with the name of the part that a process runs.
const PART: &str = "PREFIXD_ENGINE_PART";

fn main() {
    let wanted: Vec<String> = std::env::args().skip(1).filter(|arg| !arg.starts_with('-')).collect();
    let parts: [(&str, fn()); 17] = [
        ("lookup A", || reads::lookups(sets::A, 1)),
        ("lookup B", || reads::lookups(sets::B, 1)),
        ("lookup C", || reads::lookups(sets::C, 1)),
        ("lookup A two readers", || reads::lookups(sets::A, 2)),
        ("lookup A 32-byte", || reads::lookups(sets::A_WIDE, 1)),
        ("lookup A under pressure", reads::under_pressure),
        ("lookup 4096 replicas", reads::many_replicas),
        ("mixed", reads::mixed),
        ("store", writes::stores),
        ("one a call", writes::one_a_call),
        ("sweep", writes::sweep),
        ("clear", writes::clear),
        ("turnover", writes::turnover),
        ("turnover of sizes", writes::turnover_of_sizes),
        ("tails", writes::tails),
        ("full caches", reports::full_caches),
        ("large", || reads::lookups(sets::LARGE, 1)),
    ];
    let own = std::env::var(PART).ok();
    let myself = std::env::current_exe().expect("the path of the benchmark is known");
    for (name, run) in parts {
        let is_wanted = wanted.iter().any(|word| name.contains(word.as_str()));
        if own.is_some() {
            if own.as_deref() == Some(name) {
                run();
            }
        } else if is_wanted || (wanted.is_empty() && name != "large") {
            let status = Command::new(&myself).env(PART, name).status();
            let is_done = status.expect("the benchmark can start itself").success();
            assert!(is_done, "{name} failed");
        }
    }
}
