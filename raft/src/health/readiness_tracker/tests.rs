//! Cases as tables: (ms since the start, applied index, commit index of the leader, learner) => ready, or a part of
//! the reason.

use super::*;

const STALE: Duration = Duration::from_secs(60);

type Row = (u64, u64, Option<u64>, bool, Result<(), &'static str>);

fn run(committed: u64, rows: &[Row]) {
    let limits = ReadinessLimits { leader_wait: Duration::from_secs(4), max_lag_entries: 100, max_staleness: STALE };
    let mut readiness = ReadinessTracker::new(limits, committed);
    for (at, row) in rows.iter().enumerate() {
        let (ms, applied, leader_commit, learner, expected) = *row;
        let since_start = Duration::from_millis(ms);
        let (leader_silence, peers_have_leader) = (since_start, false);
        let observed = Observed { since_start, applied, leader_commit, learner, leader_silence, peers_have_leader };
        let verdict = readiness.observe(&observed);
        match expected {
            Ok(()) => {
                assert_eq!(verdict, ReadinessStatus { ready: true, reason: String::new() }, "row {at} of {rows:?}")
            }
            Err(part) => {
                assert!(!verdict.ready && verdict.reason.contains(part), "row {at} of {rows:?}: {verdict:?}");
            }
        }
    }
}

#[test]
fn waits_for_the_committed_index_at_start() {
    // New single-node cluster: ready after its own election.
    run(
        0,
        &[
            (0, 0, None, false, Err("no leader")),
            (10, 0, Some(1), false, Err("0 of 1")),
            (12, 1, Some(1), false, Ok(())),
        ],
    );
    // Restart: first the commit index from the disk must be applied, then that of the leader.
    run(
        50,
        &[
            (0, 10, None, false, Err("10 of 50")),
            (100, 50, None, false, Err("ready without a leader in 3900 ms")),
            (200, 50, Some(80), false, Err("50 of 80")),
            (300, 80, Some(95), false, Ok(())),
        ],
    );
    // The leader may know a lower commit index than the disk.
    run(50, &[(0, 20, Some(30), false, Err("20 of 50")), (1, 50, Some(50), false, Ok(()))]);
    // Only the first commit index from the leader is the target: otherwise a busy cluster could stay ahead of the
    // node.
    run(
        0,
        &[
            (0, 0, Some(10), false, Err("0 of 10")),
            (1, 10, Some(5_000), false, Ok(())),
            (2, 10, Some(5_000), false, Err("lags 4990")),
        ],
    );
    // Without a leader: ready after two election timeouts.
    run(50, &[(3_999, 50, None, false, Err("in 1 ms")), (4_000, 50, None, false, Ok(()))]);
    run(50, &[(4_000, 49, None, false, Err("49 of 50")), (9_000, 50, None, false, Ok(()))]);
    // A leader that is heard later still counts while the node is loading.
    run(
        50,
        &[
            (5_000, 10, None, false, Err("10 of 50")),
            (6_000, 50, Some(60), false, Err("50 of 60")),
            (6_001, 60, None, false, Ok(())),
        ],
    );
}

#[test]
fn learner_waits_for_a_leader() {
    run(
        0,
        &[
            (0, 0, None, true, Err("this learner has not yet received")),
            (60_000, 0, None, true, Err("this learner has not yet received")),
            (60_001, 0, Some(500), true, Err("this learner has applied 0 of 500")),
            (60_002, 500, Some(510), true, Ok(())),
        ],
    );
    // Promoted to a voter before it has caught up: the target remains.
    run(0, &[(0, 0, Some(500), true, Err("0 of 500")), (9_000, 400, Some(500), false, Err("400 of 500"))]);
}

#[test]
fn stays_not_ready_until_half_the_lag_limit() {
    run(
        0,
        &[
            (0, 10, Some(10), false, Ok(())),
            (1, 10, Some(110), false, Ok(())),
            (2, 10, Some(111), false, Err("lags 101 log entries behind, more than 100; ready again at 50")),
            (3, 60, Some(111), false, Err("lags 51")),
            (4, 61, Some(111), false, Ok(())),
            (5, 61, Some(161), false, Ok(())),
            // Without a leader its last commit index still counts, and a lower one doesn't replace it.
            (6, 61, None, false, Ok(())),
            (7, 61, Some(162), false, Err("lags 101")),
            (8, 100, Some(120), false, Err("lags 62")),
            (9, 112, None, false, Ok(())),
        ],
    );
}

#[test]
fn isolated_node_is_not_ready_while_its_peers_have_a_leader() {
    let limits = ReadinessLimits { leader_wait: Duration::from_secs(4), max_lag_entries: 100, max_staleness: STALE };
    let mut readiness = ReadinessTracker::new(limits, 10);
    let mut check = |silence: u64, leader_commit, peers_have_leader| {
        let silence = Duration::from_secs(silence);
        let observed = Observed {
            since_start: silence,
            applied: 10,
            leader_commit,
            learner: false,
            leader_silence: silence,
            peers_have_leader,
        };
        readiness.observe(&observed).reason
    };
    // After a restart.
    assert!(check(5, None, true).contains("has not reached this node yet"));
    assert!(check(500, None, true).contains("has not reached this node yet"));
    assert_eq!(check(0, Some(10), true), "");
    // Later.
    assert_eq!(check(59, Some(10), true), "");
    assert!(check(60, Some(10), true).contains("no contact with the leader for 60 s"));
    assert_eq!(check(61, Some(10), false), "", "nobody has a leader");
    assert!(check(62, Some(10), true).contains("no contact"));
    assert_eq!(check(0, Some(10), true), "");
}
