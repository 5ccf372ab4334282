use crate::simulation::run::run_cluster;
use crate::simulation::world::{EventCounts, Invariant, Outcome, PlantedBug, RunOptions};
use parking_lot::Mutex;
use prefixd_test_seeds::{Size, scaled, size};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

/// Seeds of the main scenario at full size.
const SEEDS: u64 = 1_000;
/// Seeds of the main scenario in CI. A quick run plays ten.
const CI_SEEDS: u64 = 200;
/// Seeds within which a planted bug must be found.
const PLANTED_SEEDS: u64 = 4_000;
/// Events that must happen at least once in so many seeds, so that the runs prove something.
const EXPECTED_EVENTS: [(u64, &[&str]); 2] = [(10, COMMON_EVENTS), (CI_SEEDS, RARE_EVENTS)];
const COMMON_EVENTS: &[&str] = &[
    "access counts",
    "acknowledged",
    "acknowledged early",
    "audit",
    "cluster adopted",
    "crash",
    "leader",
    "not acknowledged",
    "packet lost",
    "partition",
    "purge",
    "report queued",
    "sweep",
    "unsynced write lost",
];
const RARE_EVENTS: &[&str] = &[
    "a disk is damaged",
    "a disk is lost",
    "a disk is rolled back",
    "a lost disk is replaced",
    "a node is added by --members",
    "a node is added by command",
    "a node is removed by --members",
    "a node is removed by command",
    "a stopped node is removed",
    "address reused",
    "clock jump",
    "connection timed out",
    "crash of all",
    "data held up",
    "disk full",
    "disk stall",
    "entry evicted by a limit",
    "failed sync",
    "files moved aside",
    "given up",
    "leader isolated, others restarted",
    "leader transfer",
    "log opened again",
    "name server down",
    "no early acknowledgment",
    "planned stop",
    "policy set",
    "process ended by a disk failure",
    "recovery finished",
    "removal lost",
    "repeat skipped",
    "report lost",
    "slow link",
    "snapshot installed",
    "truncation",
    "update over a limit",
    "write to a full disk",
];

/// The seeds to run: `full` with `PREFIXD_TEST_SIZE=full`, as in the nightly checks, and else a twentieth of it.
pub(super) fn seeds(full: u64) -> Range<u64> {
    prefixd_test_seeds::seeds(if size() == Size::Full { full } else { full.div_ceil(20) })
}

/// Runs seeds on all processors until `is_enough` returns true.
fn for_each(seeds: Range<u64>, run: impl Fn(u64) -> Outcome + Sync, is_enough: impl Fn(Outcome) -> bool + Sync) {
    let next = AtomicU64::new(seeds.start);
    let threads = std::thread::available_parallelism().map_or(2, |count| count.get().min(16));
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds.end {
                        return;
                    }
                    if is_enough(run(seed)) {
                        next.store(seeds.end, Ordering::Relaxed);
                    }
                }
            });
        }
    });
}

/// Plays seeds, and returns the counts of their events. Panics if an invariant is violated.
pub(super) fn play(seeds: Range<u64>, run: impl Fn(u64) -> Outcome + Sync) -> EventCounts {
    let counts = Mutex::new(EventCounts::default());
    let violations = Mutex::new(Vec::new());
    for_each(seeds, run, |outcome| {
        counts.lock().add(&outcome.counts);
        let mut violations = violations.lock();
        if let Some((invariant, message)) = outcome.violation {
            violations.push(format!("seed {}: {invariant}: {message}", outcome.seed));
        }
        violations.len() >= 20
    });
    let violations = violations.into_inner();
    println!("{:#?}", counts.lock().0);
    assert!(violations.is_empty(), "repeat one with PREFIXD_SEEDS=1 PREFIXD_SEED=seed:\n{}", violations.join("\n"));
    counts.into_inner()
}

#[test]
fn all_invariants_hold_under_random_faults() {
    let seeds = prefixd_test_seeds::seeds(if size() == Size::Full { SEEDS } else { scaled(CI_SEEDS) });
    let counts = play(seeds.clone(), |seed| run_cluster(RunOptions::new(seed)));
    for (seeds_per_event, events) in EXPECTED_EVENTS {
        let least = (seeds.end - seeds.start) / seeds_per_event;
        let rare: Vec<_> = events.iter().filter(|event| counts.of(event) < least).collect();
        assert!(rare.is_empty(), "hardly ever in the seeds {seeds:?}: {rare:?}");
    }
}

#[test]
fn a_disk_that_fills_at_the_first_vote_does_not_stop_the_node() {
    assert_eq!(run_cluster(RunOptions::new(918_001_840)).violation, None);
}

#[test]
fn a_seed_always_gives_the_same_run() {
    let traces = Mutex::new(Vec::new());
    let run_twice = |seed| {
        let outcome = run_cluster(RunOptions::new(seed));
        assert_eq!(outcome, run_cluster(RunOptions::new(seed)));
        outcome
    };
    for_each(seeds(40), run_twice, |outcome| {
        assert!(!traces.lock().contains(&outcome.trace), "two seeds give the same run");
        traces.lock().push(outcome.trace);
        false
    });
}

/// Asserts that a seed violates one of the `expected` invariants. The search starts at a seed that is known to do so.
/// A change of the node can alter the run of that seed. The test then takes longer, and prints the seed to use instead.
pub(super) fn assert_some_seed_violates(first_seed: u64, expected: &[Invariant], run: impl Fn(u64) -> Outcome + Sync) {
    let found = Mutex::new(Vec::new());
    let is_expected = |outcome: Outcome| {
        let Some((invariant, message)) = outcome.violation else { return false };
        println!("seed {}: {invariant}: {message}", outcome.seed);
        found.lock().push(invariant);
        expected.contains(&invariant)
    };
    if !is_expected(run(first_seed)) {
        for_each(first_seed + 1..first_seed + PLANTED_SEEDS, run, is_expected);
    }
    let found = found.into_inner();
    assert!(found.iter().any(|invariant| expected.contains(invariant)), "only {found:?} were violated");
}

/// Asserts that a planted bug violates one of the `expected` invariants in the main scenario.
fn assert_detected(first_seed: u64, bug: PlantedBug, checks_disks: bool, expected: &[Invariant]) {
    let run = |seed| run_cluster(RunOptions { bug, checks_disks, ..RunOptions::new(seed) });
    assert_some_seed_violates(first_seed, expected, run);
}

#[test]
fn detects_an_acknowledgement_before_the_sync() {
    assert_detected(0, PlantedBug::AcknowledgeBeforeSync, true, &[Invariant::OnQuorum]);
}

#[test]
fn detects_an_acknowledgement_before_the_sync_without_looking_at_disks() {
    let expected = [Invariant::Committed, Invariant::Digest, Invariant::Acknowledged];
    assert_detected(28, PlantedBug::AcknowledgeBeforeSync, false, &expected);
}

#[test]
fn detects_a_vote_that_is_not_persisted() {
    assert_detected(0, PlantedBug::VoteNotPersisted, true, &[Invariant::Vote]);
}

#[test]
fn detects_an_ignored_sync_failure() {
    assert_detected(52, PlantedBug::FailedSyncIgnored, true, &[Invariant::OnQuorum]);
}

#[test]
fn detects_a_clock_that_is_read_while_applying() {
    assert_detected(2, PlantedBug::ClockInApply, false, &[Invariant::Digest]);
}

#[test]
fn detects_a_retry_that_restores_an_evicted_entry() {
    assert_detected(513, PlantedBug::NewSessionPerRetry, false, &[Invariant::StaysEvicted]);
}
