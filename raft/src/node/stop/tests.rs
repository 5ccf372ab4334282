use crate::Timing;
use crate::consensus::instance::RunningRaft;
use crate::node::stop::Phases;
use crate::test_nodes::{PATIENCE, three};
use prefixd_index::command::Command;
use std::time::{Duration, Instant};

/// A leader that has begun a transfer proposes nothing more in its term. If the transferee is down, an election must
/// find another leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_resume_when_the_transferee_is_down() {
    let nodes = three(Timing::default()).await;
    let began = Instant::now();
    let leader = loop {
        if let Some(leader) = nodes.iter().position(|(node, _)| node.is_leader()) {
            break leader;
        }
        assert!(began.elapsed() < PATIENCE, "no leader");
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    let (transferee, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let RunningRaft { me, raft } = nodes[leader].0.inner.context.running_raft().unwrap();
    let stopped = nodes[transferee].0.inner.context.raft_identity().unwrap();
    nodes[transferee].0.stop().await;
    let result = nodes[leader].0.inner.membership.transfer_leadership(me.node_id, &raft, stopped.node_id).await;
    assert!(result.is_err(), "a stopped node took over: {result:?}");
    let began = Instant::now();
    while let Err(error) = nodes[other].0.propose(Command::Sweep).await {
        assert!(began.elapsed() < PATIENCE, "no write was accepted: {error}");
    }
    println!("first write {:.1} s after the failed transfer", began.elapsed().as_secs_f64());
    for (node, _) in &nodes {
        node.stop().await;
    }
}

#[test]
fn shutdown_phases_end_within_the_budget() {
    for timeout in [Duration::ZERO, Duration::from_millis(7), Duration::from_secs(10), Duration::from_secs(3_600)] {
        let phases = Phases::within(timeout);
        assert!(
            phases.leadership_transferred <= phases.writes_drained
                && phases.writes_drained <= phases.raft_stopped
                && phases.raft_stopped <= timeout
        );
    }
    let phases = Phases::within(Duration::from_secs(10));
    assert_eq!((phases.leadership_transferred, phases.raft_stopped), (Duration::from_secs(4), Duration::from_secs(8)));
}

/// Without a quorum, pending writes never complete: the stop must not wait for their time limit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stops_in_time_without_a_quorum() {
    let nodes = three(Timing { propose_timeout: 10 * PATIENCE, ..Timing::default() }).await;
    for (node, _) in &nodes[1..] {
        node.stop().await;
    }
    let update = crate::test_nodes::empty_update("r");
    let in_flight = nodes[0].0.submit(vec![prefixd_index::delta::Delta::Update(update)]);
    let stop = nodes[0].0.stop_within(Duration::from_secs(1));
    tokio::time::timeout(PATIENCE, stop).await.expect("the stop has waited for the proposal");
    assert!(in_flight.await.is_err(), "it was committed without a quorum");
}
