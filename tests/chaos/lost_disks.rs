//! Lost disks. One of three, under load: the node rejoins under its old name with a new id, by a snapshot. Two of
//! three: no new cluster is created, and the empty nodes say what to run. All three: a new cluster, with a message in
//! the log.

use prefixd_harness::cluster::{Cluster, is_voter};
use prefixd_harness::command_line::ctl;
use prefixd_harness::durations::Durations;
use prefixd_harness::options::{rounds, seeded_rng, sized};
use prefixd_harness::producer::Producer;
use prefixd_harness::traffic::{NO_EXPIRY, Traffic};
use prefixd_proto::admin::StatusResponse;
use rand::RngExt;
use std::time::Instant;

const NODES: usize = 3;

/// Deletes the data of one node under load, and waits until it is a voter again.
async fn lose_disk(cluster: &mut Cluster, traffic: &Traffic, lost: usize) {
    let other = (lost + 1) % NODES;
    let is_purged = |s: &StatusResponse| s.purged_index > 0 && s.snapshot_index > s.purged_index;
    let before = cluster.wait_status(other, "a purged log", is_purged).await;
    let old = cluster.nodes[lost].status().await.unwrap();
    traffic.node_down(lost);
    cluster.nodes[lost].kill();
    cluster.nodes[lost].delete_data();
    cluster.nodes[lost].start();
    let has_rejoined = |s: &StatusResponse| s.ready && is_voter(s) && s.members.len() == NODES;
    let new = cluster.wait_status(lost, "being a voter among three members", has_rejoined).await;
    assert_ne!(new.node_id, old.node_id, "an empty disk gets a new id");
    assert_eq!(new.cluster_id, before.cluster_id);
    assert!(new.purged_index > 0 || new.snapshot_index > 0, "it rejoined without a snapshot: {new:?}");
    assert!(new.members.iter().all(|m| m.node_id != old.node_id && m.voter), "{:?}", new.members);
    let names: Vec<&str> = new.members.iter().map(|m| m.name.as_str()).collect();
    assert_eq!(names, ["n0", "n1", "n2"]);
    cluster.wait_ready().await;
    traffic.node_up(lost);
    traffic.wait_acknowledged(&[0, 1, 2], 20, cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_an_empty_disk_rejoins_under_load() {
    let (seed, mut rng) = seeded_rng();
    let mut cluster = Cluster::new(NODES as u32, &["--snapshot-log-entries=100", "--keep-log-entries=10", NO_EXPIRY]);
    cluster.start().await;
    let traffic = Traffic::start(&cluster);
    let (mut until_whole, total) = (Durations::default(), rounds(sized(1, 2), 10));
    for round in 0..total {
        traffic.wait_acknowledged(&[0, 1, 2], 20, &cluster).await;
        // n0 first, then any node, the leader included.
        let lost = if round == 0 { 0 } else { rng.random_range(0..NODES) };
        let began = Instant::now();
        lose_disk(&mut cluster, &traffic, lost).await;
        until_whole.push(began.elapsed());
    }
    let summary = traffic.finish(&cluster).await;
    println!(
        "CHAOS 10 | the disk of one node lost under load | {total} rounds, seed {seed} | same cluster id; three \
         voters again after {} | {summary}",
        until_whole.summary()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_empty_nodes_of_three_create_no_cluster() {
    let (seed, mut rng) = seeded_rng();
    let mut cluster = Cluster::new(NODES as u32, &[]);
    let total = rounds(1, 10);
    for _ in 0..total {
        let cluster_id = cluster.start().await[0].cluster_id.clone();
        let kept = rng.random_range(0..NODES);
        let lost: Vec<usize> = (0..NODES).filter(|i| *i != kept).collect();
        lost.iter().for_each(|i| cluster.nodes[*i].kill());
        // Neither a follower nor the leader itself may report a leader without a quorum.
        cluster.wait_status(kept, "no leader", |s| s.leader.is_none()).await;
        cluster.nodes[kept].kill();
        lost.iter().for_each(|i| cluster.nodes[*i].delete_data());
        cluster.start_all();
        for i in &lost {
            let names_command = |s: &StatusResponse| !s.ready && s.unready_reason.contains("prefixd ctl recover");
            let status = cluster.wait_status(*i, "the command that recovers", names_command).await;
            assert!(status.cluster_id.is_empty(), "{status:?}");
        }
        cluster
            .wait("the verdict of the remaining node", async || {
                let shown = ctl(&cluster, kept, &["status"]).await.stdout;
                let command = "prefixd ctl recover --yes";
                if shown.starts_with("WRITES DOWN") && shown.contains(command) { Ok(()) } else { Err(shown) }
            })
            .await;
        let survivor = cluster.wait_status(kept, "any status", |_| true).await;
        assert_eq!(survivor.cluster_id, cluster_id);
        let error = Producer::new(0).report(&cluster.nodes[kept].client(), 1).await.unwrap_err();
        assert_eq!(error.code(), tonic::Code::Unavailable, "{error}");
        // With the last disk lost too, no data is left that a new cluster could contradict.
        cluster.kill_all();
        cluster.nodes.iter().for_each(|node| node.delete_data());
        let new = cluster.start().await;
        assert!(new.iter().all(|s| s.cluster_id == new[0].cluster_id && s.cluster_id != cluster_id), "{new:?}");
        let logged = cluster.nodes.iter().any(|node| node.log_count("creating a new cluster") > 0);
        assert!(logged, "no log says that a new cluster was created\n{}", cluster.logs());
        cluster.kill_all();
    }
    cluster.assert_no_panic();
    println!(
        "CHAOS 10 | two disks lost, then all | {total} rounds, seed {seed} | two lost: no new cluster, nothing \
         acknowledged, recover named; all lost: one new cluster, logged"
    );
}
