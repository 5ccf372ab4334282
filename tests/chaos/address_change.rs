//! The addresses of all nodes change at once, and a node of another cluster appears at an address of this one.

use prefixd_harness::cluster::{Cluster, Node};
use prefixd_harness::durations::{Durations, ELECTION_MAX};
use prefixd_harness::options::{rounds, seeded_rng};
use prefixd_harness::producer::Producer;
use rand::RngExt;
use std::time::{Duration, Instant};

const NODES: usize = 3;
/// Sets of addresses that the cluster moves between.
const ADDRESS_SETS: u32 = 4;

/// Gives all nodes the addresses of one set, and tells each of them all addresses.
fn change_addresses(cluster: &mut Cluster, set: u32) {
    let hosts: Vec<String> = (0..NODES as u32).map(|i| cluster.addresses.host(set * NODES as u32 + i)).collect();
    let peers: Vec<String> = hosts.iter().enumerate().map(|(i, host)| format!("n{i}={host}:9091")).collect();
    for (node, host) in cluster.nodes.iter_mut().zip(hosts) {
        (node.host, node.peers) = (host, peers.clone());
    }
}

async fn report(cluster: &Cluster, producer: &Producer, chains: std::ops::Range<u64>) {
    for chain in chains {
        producer.report_all(cluster, chain as usize % NODES, chain..chain + 1).await;
    }
}

/// Runs n2 of `other` at the address of n2 of `cluster` for a while, and asserts that neither cluster accepts it.
async fn run_foreign_node(cluster: &mut Cluster, other: &mut Cluster) {
    let cluster_id = cluster.wait_ready().await[0].cluster_id.clone();
    let other_id = other.wait_ready().await[0].cluster_id.clone();
    assert_ne!(cluster_id, other_id);
    cluster.nodes[2].kill();
    other.nodes[2].kill();
    let own_addresses = (other.nodes[2].host.clone(), other.nodes[2].peers.clone());
    (other.nodes[2].host, other.nodes[2].peers) = (cluster.nodes[2].host.clone(), cluster.nodes[2].peers.clone());
    other.nodes[2].start();
    let began = Instant::now();
    let hex: String = other_id.iter().map(|byte| format!("{byte:02x}")).collect();
    let names_other_cluster =
        |node: &Node| node.log().lines().any(|line| line.contains("cluster mismatch") && line.contains(&hex));
    let attempt = async || {
        // Like any node without a quorum it may answer lookups, from the index of its own cluster.
        let status = other.nodes[2].status().await;
        assert!(status.is_none_or(|status| status.cluster_id == other_id), "a foreign node joined\n{}", other.logs());
        let reported = cluster.nodes[..2].iter().any(names_other_cluster)
            && other.nodes[2].log().contains("are running as cluster");
        // Long enough for elections in both clusters.
        let is_done = reported && began.elapsed() > ELECTION_MAX * 2;
        if is_done { Ok(()) } else { Err(format!("no message about the other cluster id\n{}", other.logs())) }
    };
    cluster.wait("both clusters to report the mismatch", attempt).await;
    for node in [0, 1] {
        let status = cluster.wait_status(node, "a leader", |status| status.ready && status.leader.is_some()).await;
        assert!(status.cluster_id == cluster_id && status.members.len() == NODES, "{status:?}");
    }
    other.nodes[2].kill();
    (other.nodes[2].host, other.nodes[2].peers) = own_addresses;
    for cluster in [cluster, other] {
        cluster.start().await;
        cluster.assert_digests_equal().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survives_new_addresses_and_rejects_foreign_nodes() {
    let (seed, mut rng) = seeded_rng();
    let mut cluster = Cluster::new(NODES as u32, &[]);
    let mut other = Cluster::new(NODES as u32, &[]);
    cluster.start().await;
    other.start().await;
    let (producer, other_producer) = (Producer::new(0), Producer::new(0));
    report(&other, &other_producer, 1_000..1_030).await;
    let (mut until_write, total) = (Durations::default(), rounds(1, 5));
    for round in 0..total {
        let first = u64::from(round) * 100;
        report(&cluster, &producer, first..first + 30).await;
        let before = cluster.wait_ready().await;
        if rng.random_bool(0.5) {
            cluster.kill_all();
        } else {
            for node in &cluster.nodes {
                node.stop_cleanly().await;
            }
        }
        change_addresses(&mut cluster, (round + 1) % ADDRESS_SETS);
        let started = Instant::now();
        let after = cluster.start().await;
        report(&cluster, &producer, first + 30..first + 31).await;
        until_write.push(started.elapsed());
        assert!(after.iter().all(|status| status.cluster_id == before[0].cluster_id && status.members.len() == NODES));
        report(&cluster, &producer, first + 31..first + 60).await;
        cluster.assert_digests_equal().await;
        producer.assert_all_found(&cluster).await;
        run_foreign_node(&mut cluster, &mut other).await;
        producer.assert_all_found(&cluster).await;
        other_producer.assert_all_found(&other).await;
    }
    cluster.assert_no_panic();
    other.assert_no_panic();
    assert!(until_write.max() <= Duration::from_secs(30), "{until_write:?}");
    println!(
        "CHAOS 11 | all addresses change; a node of another cluster at an address of this one | {total} rounds, seed \
         {seed} | from start to all ready and a write {}; {} chains found; the foreign node never joined",
        until_write.summary(),
        producer.known_chains()
    );
}
