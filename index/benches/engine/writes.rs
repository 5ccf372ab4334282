//! Benchmarks of updates: adding, refreshing and evicting entries, whole or block by block, at the cap, by expiry and
//! after ALL_CLEARED; and the use of memory while the content changes.

use super::meter::{cpu_seconds, print_result, resident_bytes};
use super::sets::{A, B, Log, Set, chain, event, evicted, hash, singles, update};
use prefixd_index::command::Command;
use prefixd_index::delta::{Delta, EventKind};
use std::time::Duration;

/// Applies prepared reports, `batch` in each command, and prints the rate of `units`.
fn timed(log: &mut Log, name: &str, deltas: Vec<Delta>, batch: usize, units: u64) {
    let commands: Vec<Command> = deltas.chunks(batch).map(|deltas| log.command(deltas.to_vec())).collect();
    log.longest = Duration::ZERO;
    let (seconds, _applied) = cpu_seconds(|| log.replay(commands));
    print_result(name, units as f64 / seconds, "blocks per CPU-s");
    print_result(&format!("{name}, longest apply"), log.longest.as_secs_f64() * 1e6, "us");
}

/// Adds new chains, refreshes them, and evicts them block by block from the end.
pub fn stores() {
    for set in [A, B] {
        let mut log = Log::new(0);
        let reports: Vec<_> = set.reports().collect();
        let blocks: u64 = reports.iter().map(|(_, hashes)| hashes.len() as u64).sum();
        let updates = || reports.iter().map(|(replica, hashes)| update(*replica, vec![chain(hashes)])).collect();
        timed(&mut log, &format!("store {}, new", set.name), updates(), 8, blocks);
        timed(&mut log, &format!("store {}, refreshed", set.name), updates(), 8, blocks);
        let events = reports.iter().flat_map(|(r, hashes)| hashes.iter().rev().map(|hash| evicted(*r, hash)));
        timed(&mut log, &format!("store {}, evicted by events", set.name), events.collect(), 512, blocks);
    }
    // Each new block evicts an old one, so the difference to adding alone is the cost of eviction.
    let own = |n: u64| (0..64).map(|at| hash(n | 1 << 40, at, 8)).collect::<Vec<_>>();
    at_the_cap("store at the cap, each evicts one", own);
    let of_families = |n: u64| Set { chains: u64::MAX, ..A }.hashes(n | 1 << 40);
    at_the_cap("store at the cap, half of each shared", of_families);
}

fn at_the_cap(name: &str, hashes: impl Fn(u64) -> Vec<Vec<u8>>) {
    let mut log = Log::filled(&A);
    let entries = log.index.totals().entries;
    log.apply(Command::ClusterMeta(prefixd_index::command::ClusterMeta { max_entries: entries, ..Default::default() }));
    let fresh = (0..8_192).map(|n| update(A.replica(n | 1 << 40), vec![chain(&hashes(n))]));
    timed(&mut log, name, fresh.collect(), 8, 8_192 * 64);
}

/// Adds blocks as single entries: 64 in one update, or one in each.
pub fn one_a_call() {
    let entries = |hashes: &[Vec<u8>]| vec![singles((1i32..).zip(hashes).map(|(at, hash)| (&hash[..], at * 16)))];
    let reports: Vec<_> = A.reports().collect();
    let blocks = A.chains * 64;
    let mut log = Log::new(0);
    let before = resident_bytes();
    let deltas = reports.iter().map(|(replica, hashes)| update(*replica, entries(hashes))).collect();
    timed(&mut log, "single hashes, 64 per update", deltas, 8, blocks);
    let bytes = resident_bytes().saturating_sub(before) as f64 / log.index.totals().entries as f64;
    print_result("single hashes, resident bytes/entry", bytes, "bytes, including test data");
    let mut log = Log::new(0);
    let single = |(replica, hashes): &(u64, Vec<Vec<u8>>)| {
        let replica = *replica;
        let each =
            (1i32..).zip(hashes.clone()).map(move |(at, hash)| update(replica, vec![singles([(&hash[..], at * 16)])]));
        each.collect::<Vec<_>>()
    };
    let deltas: Vec<Delta> = reports.iter().take(8_192).flat_map(single).collect();
    timed(&mut log, "one block per update", deltas, 512, 8_192 * 64);
}

/// Expires a million entries.
pub fn sweep() {
    let mut log = Log::filled(&A);
    let entries = log.index.totals().entries;
    log.later_us += 3_600_000_000;
    log.longest = Duration::ZERO;
    let (seconds, ()) = cpu_seconds(|| {
        while log.index.totals().entries > 0 {
            log.apply(Command::Sweep);
        }
    });
    print_result("sweep", entries as f64 / seconds, "entries per CPU-s");
    print_result("sweep, longest apply", log.longest.as_secs_f64() * 1e6, "us");
}

/// Clears a replica with a million entries and purges them.
pub fn clear() {
    let mut log = Log::new(0);
    // Keep the data until the end, or the allocator would clean up during the next measurement.
    let reports: Vec<_> = A.reports().collect();
    for reports in reports.chunks(8) {
        log.deltas(reports.iter().map(|(_, hashes)| update(1, vec![chain(hashes)])).collect());
    }
    let entries = log.index.totals().entries;
    log.longest = Duration::ZERO;
    log.deltas(vec![event(1, EventKind::AllCleared)]);
    print_result("clear, first apply", log.longest.as_secs_f64() * 1e6, "us");
    let (seconds, ()) = cpu_seconds(|| {
        while log.index.wants_sweep() {
            log.apply(Command::Sweep);
        }
    });
    print_result("clear, purged", entries as f64 / seconds, "entries per CPU-s");
    print_result("clear, longest apply", log.longest.as_secs_f64() * 1e6, "us");
    drop(reports);
}

/// Replaces the whole content ten times at a cap of 500,000 entries, with chains of 1 to 256 blocks.
pub fn turnover() {
    turn_over("turnover", [None; 11]);
}

/// Same with chains of one length in each round, which changes from round to round.
pub fn turnover_of_sizes() {
    turn_over("turnover of sizes", [64, 9, 200, 30, 64, 120, 17, 250, 64, 9, 64].map(Some));
}

fn turn_over(name: &str, sizes: [Option<u64>; 11]) {
    const CAP: u64 = 500_000;
    let mut log = Log::new(CAP);
    let mut number = 1u64 << 41;
    let mut resident_mb = Vec::new();
    for size in sizes {
        let mut stored = 0;
        while stored <= CAP {
            number += 1;
            let any_size = || u64::from(hash(number, u64::MAX, 8)[0]) + 1;
            let hashes: Vec<Vec<u8>> = (0..size.unwrap_or_else(any_size)).map(|at| hash(number, at, 8)).collect();
            stored += hashes.len() as u64;
            log.deltas(vec![update(number % 64, vec![chain(&hashes)])]);
        }
        resident_mb.push(resident_bytes() as f64 / 1e6);
    }
    let peak_mb = resident_mb.iter().copied().fold(0.0, f64::max);
    print_result(&format!("{name}, resident after the first round"), resident_mb[0], "MB");
    print_result(&format!("{name}, resident at the peak"), peak_mb, "MB");
    print_result(&format!("{name}, resident after the last round"), resident_mb[sizes.len() - 1], "MB");
}

/// 2,048 chains that grow block by block in turn, and are then reported as whole chains.
pub fn tails() {
    let mut log = Log::new(0);
    let before = resident_bytes();
    let hashes = |chain: u64| (0..64).map(|at| hash(chain | 1 << 42, at, 8)).collect::<Vec<Vec<u8>>>();
    for at in 0..64u64 {
        for chains in (0..2_048u64).collect::<Vec<_>>().chunks(64) {
            let blocks: Vec<Vec<u8>> = chains.iter().map(|chain| hash(chain | 1 << 42, at, 8)).collect();
            let entries = singles(blocks.iter().map(|hash| (&hash[..], at as i32 * 16 + 16)));
            log.deltas(vec![update(chains[0] / 64, vec![entries])]);
        }
    }
    let bytes = |log: &Log| resident_bytes().saturating_sub(before) as f64 / log.index.totals().entries as f64;
    print_result("tails, grown block by block", bytes(&log), "resident bytes/entry");
    for chains in (0..2_048u64).collect::<Vec<_>>().chunks(8) {
        let entries = chains.iter().map(|at| chain(&hashes(*at)));
        log.deltas(vec![update(chains[0] / 64, entries.collect())]);
    }
    print_result("tails, reported whole", bytes(&log), "resident bytes/entry");
}
