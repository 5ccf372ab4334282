//! Cases as tables: (ms since the start, applied index, commit index of the leader, learner) => ready, or a part of
//! the reason.

use super::*;

const UNKNOWN: Duration = Duration::from_millis(UNKNOWN_STALE_MS);

type Row = (u64, u64, Option<u64>, bool, Result<(), &'static str>);

fn text(reason: Option<NotCaughtUp>) -> String {
    reason.map(|reason| reason.to_string()).unwrap_or_default()
}

fn run(committed: u64, rows: &[Row]) {
    let mut readiness = ReadinessTracker::new(Timing::default(), committed);
    for (at, row) in rows.iter().enumerate() {
        let (ms, applied, leader_commit, is_learner, expected) = *row;
        let observed = Observation {
            since_start: Duration::from_millis(ms),
            applied,
            leader_commit,
            is_learner,
            staleness: if leader_commit.is_some() { Duration::ZERO } else { UNKNOWN },
            peer_staleness: None,
            peers_have_leader: false,
        };
        let verdict = readiness.observe(&observed);
        match expected {
            Ok(()) => {
                assert_eq!(verdict, None, "row {at} of {rows:?}")
            }
            Err(part) => {
                assert!(text(verdict).contains(part), "row {at} of {rows:?}: {verdict:?}");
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
    run(0, &[(0, 0, Some(10), false, Err("0 of 10")), (1, 10, Some(5_000), false, Ok(()))]);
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
fn a_stale_node_is_unready_while_a_peer_is_much_fresher() {
    let mut readiness = ReadinessTracker::new(Timing::default(), 10);
    let unknown = UNKNOWN.as_secs() + 1;
    // Seconds since the start, staleness of this node and of the freshest peer, and a part of the reason.
    for (now, own, peer, expected) in [
        (0, unknown, unknown, Some("has not caught up")),
        (39, unknown, 0, Some("has not caught up")),
        (40, 39, 0, Some("39 s behind")),
        (41, 5, 0, None),
        (50, 10, 0, None),
        // After a pause, the node has a moment to catch up.
        (70, 20, 0, None),
        (71, 0, 0, None),
        (82, 11, 0, None),
        (83, 12, 0, Some("12 s behind")),
        (84, 6, 0, Some("6 s behind")),
        (85, 5, 0, None),
        // The node is cut off, or all nodes are slow.
        (90, 11, 10, None),
        (99, 20, 19, None),
        (100, 21, 0, None),
        (101, 22, 0, Some("22 s behind")),
        // The other nodes have stopped.
        (111, 32, 10, Some("32 s behind")),
        (112, 33, 11, None),
    ] {
        let status = readiness.observe(&Observation {
            since_start: Duration::from_secs(now),
            applied: 10,
            leader_commit: Some(10),
            is_learner: false,
            staleness: Duration::from_secs(own),
            peer_staleness: Some(Duration::from_secs(peer)),
            peers_have_leader: true,
        });
        assert_eq!(status.is_none(), expected.is_none(), "at {now} s: {status:?}");
        assert!(text(status).contains(expected.unwrap_or_default()), "at {now} s: {status:?}");
    }
}

#[test]
fn a_restarted_node_waits_for_the_leader_of_its_peers() {
    let mut readiness = ReadinessTracker::new(Timing::default(), 10);
    let mut observed = Observation {
        since_start: Duration::from_secs(500),
        applied: 10,
        leader_commit: None,
        is_learner: false,
        staleness: Duration::ZERO,
        peer_staleness: Some(Duration::ZERO),
        peers_have_leader: true,
    };
    assert!(text(readiness.observe(&observed)).contains("has not reached this node yet"));
    observed.leader_commit = Some(10);
    assert!(readiness.observe(&observed).is_none());
}
