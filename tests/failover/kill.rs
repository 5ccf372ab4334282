//! SIGKILL to the leader and to all nodes, with traffic on every node.

use prefixd_harness::cluster::Cluster;
use prefixd_harness::durations::{Durations, ELECTION_MAX};
use prefixd_harness::options::{is_long, rounds, seeded_rng, sized};
use prefixd_harness::traffic::{NO_EXPIRY, Traffic};
use rand::RngExt;
use std::time::{Duration, Instant};

const NODES: usize = 3;
/// Low numbers, so that snapshots and purges happen meanwhile.
const FLAGS: [&str; 3] = ["--snapshot-log-entries=400", "--keep-log-entries=100", NO_EXPIRY];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killing_the_leader_only_interrupts_writes() {
    let _alone = crate::MACHINE.lock().await;
    let (seed, mut rng) = seeded_rng();
    let mut cluster = Cluster::new(NODES as u32, &FLAGS);
    cluster.start().await;
    let traffic = Traffic::start(&cluster);
    let (mut write_gaps, total) = (Durations::default(), rounds(sized(3, 5), 200));
    let (mut lookups_before, mut lookups_after) = (Durations::default(), Durations::default());
    for _ in 0..total {
        let round_began = Instant::now();
        traffic.wait_acknowledged(&[0, 1, 2], 20, &cluster).await;
        tokio::time::sleep(Duration::from_millis(rng.random_range(500..1_500))).await;
        let leader = cluster.leader().await;
        let term = cluster.nodes[leader].status().await.unwrap().term;
        let survivors: Vec<usize> = (0..NODES).filter(|node| *node != leader).collect();
        traffic.node_down(leader);
        let killed = Instant::now();
        lookups_before.extend(traffic.lookup_durations(&survivors, round_began, killed));
        cluster.nodes[leader].kill();
        traffic.wait_writes_since(&survivors, killed, &cluster).await;
        traffic.wait_acknowledged(&survivors, 5, &cluster).await;
        write_gaps.push(traffic.longest_write_gap(&survivors, killed));
        lookups_after.extend(traffic.lookup_durations(&survivors, killed, Instant::now()));
        let statuses = cluster.wait_ready().await;
        assert!(statuses.iter().all(|status| status.term > term), "no new leader was elected: {statuses:?}");
        cluster.start().await;
        traffic.node_up(leader);
    }
    let summary = traffic.finish(&cluster).await;
    println!(
        "CHAOS 1 | leader killed | {total} rounds, seed {seed} | write gap on survivors {}; their lookups: before {}; \
         without the leader {} | {summary}",
        write_gaps.summary(),
        lookups_before.summary(),
        lookups_after.summary()
    );
    // The median shows that the survivors don't wait for `--election-min`.
    let limits = [(50.0, Duration::from_millis(500)), (99.0, ELECTION_MAX)];
    write_gaps.assert_within("write gap", &limits);
    if is_long() {
        let (before, after) = (lookups_before.percentile(99.0), lookups_after.percentile(99.0));
        assert!(after <= before * 2, "p99 of lookups on survivors rose from {before:?} to {after:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killing_all_nodes_loses_nothing_acknowledged() {
    let _alone = crate::MACHINE.lock().await;
    let (seed, mut rng) = seeded_rng();
    let mut cluster = Cluster::new(NODES as u32, &FLAGS);
    cluster.start().await;
    let traffic = Traffic::start(&cluster);
    let (mut until_write, mut until_ready, total) =
        (Durations::default(), Durations::default(), rounds(sized(1, 3), 50));
    for _ in 0..total {
        traffic.wait_acknowledged(&[0, 1, 2], 20, &cluster).await;
        // A follower is killed first, so that it lags when all are killed.
        let follower = (cluster.leader().await + 1) % NODES;
        traffic.node_down(follower);
        cluster.nodes[follower].kill();
        traffic.wait_acknowledged(&[(follower + 1) % NODES], 5, &cluster).await;
        cluster.start().await;
        traffic.node_up(follower);
        tokio::time::sleep(Duration::from_millis(rng.random_range(0..500))).await;
        (0..NODES).for_each(|node| traffic.node_down(node));
        cluster.kill_all();
        let started = Instant::now();
        cluster.start_all();
        (0..NODES).for_each(|node| traffic.writes_up(node));
        until_write.push(traffic.wait_writes_since(&[0, 1, 2], started, &cluster).await);
        cluster.wait_ready().await;
        until_ready.push(started.elapsed());
        (0..NODES).for_each(|node| traffic.lookups_up(node));
    }
    let summary = traffic.finish(&cluster).await;
    println!(
        "CHAOS 2 | all nodes killed | {total} rounds, seed {seed} | from start to a write on every node {}; to all \
         ready {} | {summary}",
        until_write.summary(),
        until_ready.summary()
    );
    until_write.assert_within("start to a write on every node", &[(100.0, Duration::from_secs(10))]);
}
