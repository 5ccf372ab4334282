use crate::simulation::run::{Outcome, run_cluster};
use crate::simulation::world::{EventCounts, Invariant, PlantedBug, RunOptions};
use prefixd_test_seeds::{Size, scaled, size};
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

/// Seeds of the main scenario at full size.
const SEEDS: u64 = 1_000;
/// Seeds within which a planted bug must be found.
const PLANTED_SEEDS: u64 = 4_000;
/// Events that must happen at least once in so many seeds, so that the runs prove something.
const EXPECTED_EVENTS_SEEDS: u64 = 200;
const EXPECTED_EVENTS: [&str; 48] = [
    "a disk is lost",
    "a lost disk is replaced",
    "a node is added",
    "a node is promoted by command",
    "a node is removed",
    "a stopped node is removed",
    "access counts",
    "acknowledged",
    "acknowledged early",
    "audit",
    "clock jump",
    "cluster adopted",
    "crash",
    "disk full",
    "disk stall",
    "entry evicted by a limit",
    "failed sync",
    "forward unanswered",
    "given up",
    "leader",
    "leader isolated, others restarted",
    "leader transfer",
    "leader transfer before removal",
    "learner added",
    "learner becomes a voter",
    "log opened again",
    "message held up",
    "message lost",
    "no early acknowledgment",
    "not acknowledged",
    "partition",
    "policy set",
    "power loss of all",
    "process ended by a disk failure",
    "purge",
    "removal lost",
    "repeat skipped",
    "report lost",
    "report queued",
    "slow link",
    "snapshot installed",
    "snapshot on a full disk",
    "snapshot taken",
    "sweep",
    "torn append",
    "truncation",
    "unsynced write lost",
    "update over a limit",
];

/// The seeds to run: `full` with `PREFIXD_TEST_SIZE=full`, as in the nightly checks, and else a twentieth of it.
pub(super) fn seeds(full: u64) -> Range<u64> {
    prefixd_test_seeds::seeds(if size() == Size::Full { full } else { full.div_ceil(20) })
}

/// Runs seeds on all processors until `is_enough` returns true.
pub(super) fn for_each(
    seeds: Range<u64>,
    run: impl Fn(u64) -> Outcome + Sync,
    is_enough: impl Fn(Outcome) -> bool + Sync,
) {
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

#[test]
fn all_invariants_hold_under_random_faults() {
    let seeds = prefixd_test_seeds::seeds(if size() == Size::Full { SEEDS } else { scaled(EXPECTED_EVENTS_SEEDS) });
    let (total, violations) = (Mutex::new(EventCounts::default()), Mutex::new(Vec::new()));
    for_each(
        seeds.clone(),
        |seed| run_cluster(RunOptions::new(seed)),
        |outcome| {
            total.lock().unwrap().add(&outcome.counts);
            let mut violations = violations.lock().unwrap();
            let violation = outcome.violation;
            violations.extend(violation.map(|(invariant, text)| format!("seed {}: {invariant}: {text}", outcome.seed)));
            violations.len() >= 20
        },
    );
    let (total, violations) = (total.into_inner().unwrap(), violations.into_inner().unwrap());
    let count = seeds.end - seeds.start;
    println!("{count} seeds: {:#?}", total.0);
    assert!(violations.is_empty(), "repeat one with PREFIXD_SEEDS=1 PREFIXD_SEED=seed: {violations:#?}");
    if count >= EXPECTED_EVENTS_SEEDS {
        let least = count / EXPECTED_EVENTS_SEEDS;
        let missing: Vec<_> = EXPECTED_EVENTS.iter().filter(|event| total.of(event) < least).collect();
        assert!(missing.is_empty(), "hardly ever in {count} seeds: {missing:?}");
    }
}

#[test]
fn a_seed_always_gives_the_same_run() {
    let run = |seed| run_cluster(RunOptions::new(seed));
    for seed in seeds(20) {
        assert_eq!(run(seed), run(seed), "seed {seed}");
    }
    assert_ne!(run(1).trace, run(2).trace);
}

/// Asserts that a planted bug violates one of these invariants.
fn assert_detected(bug: PlantedBug, checks_disks: bool, expected: &[Invariant]) {
    assert_detected_from(0, bug, checks_disks, expected);
}

/// The same for a bug that few seeds show. The search starts at a seed that is known to show it.
fn assert_detected_from(first_seed: u64, bug: PlantedBug, checks_disks: bool, expected: &[Invariant]) {
    let found = Mutex::new(Vec::new());
    for_each(
        first_seed..first_seed + PLANTED_SEEDS,
        |seed| run_cluster(RunOptions { bug, checks_disks, ..RunOptions::new(seed) }),
        |outcome| {
            let Some((invariant, message)) = outcome.violation else { return false };
            println!("{bug:?}, seed {}: {invariant}: {message}", outcome.seed);
            found.lock().unwrap().push(invariant);
            expected.contains(&invariant)
        },
    );
    let found = found.into_inner().unwrap();
    assert!(found.iter().any(|invariant| expected.contains(invariant)), "{bug:?} violated only {found:?}");
}

#[test]
fn detects_an_acknowledgement_before_the_sync() {
    // A leader stops if a follower has less than it acknowledged, which violates `Alive`.
    let without_disks = [Invariant::Committed, Invariant::Acknowledged, Invariant::Alive];
    assert_detected_from(35, PlantedBug::AcknowledgeBeforeSync, false, &without_disks);
    assert_detected(PlantedBug::AcknowledgeBeforeSync, true, &[Invariant::OnQuorum]);
}

#[test]
fn detects_a_vote_that_is_not_persisted() {
    assert_detected(PlantedBug::VoteNotPersisted, true, &[Invariant::Vote]);
}

#[test]
fn detects_a_vote_that_is_not_persisted_without_looking_at_disks() {
    let expected = [Invariant::OneLeader, Invariant::Committed, Invariant::Acknowledged];
    assert_detected_from(835, PlantedBug::VoteNotPersisted, false, &expected);
}

#[test]
fn detects_an_ignored_sync_failure() {
    assert_detected_from(59, PlantedBug::FailedSyncIgnored, true, &[Invariant::OnQuorum]);
}

#[test]
fn detects_a_clock_that_is_read_while_applying() {
    assert_detected(PlantedBug::ClockInApply, false, &[Invariant::Digest]);
}

#[test]
fn detects_a_retry_that_restores_an_evicted_entry() {
    assert_detected_from(77, PlantedBug::NewSessionPerRetry, false, &[Invariant::StaysEvicted]);
}
