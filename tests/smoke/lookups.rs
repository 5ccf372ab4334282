//! Each node answers lookups by itself.

use crate::{CHAINS, OBSERVATION, filled_cluster};
use prefixd_harness::cluster::{Cluster, Node};
use prefixd_harness::in_process::lookup;
use std::time::Instant;

async fn stale_ms(node: &Node) -> u128 {
    let response = node.client().lookup_route(lookup("a")).await.unwrap();
    response.metadata().get("x-prefixd-stale-ms").unwrap().to_str().unwrap().parse().unwrap()
}

#[tokio::test]
async fn the_last_node_answers_and_says_how_stale_it_is() {
    // The last node is the leader, or a follower.
    for distance_from_leader in [0, 1] {
        let (cluster, producer) = filled_cluster(3).await;
        cluster.assert_digests_equal().await;
        let last = (cluster.leader().await + distance_from_leader) % 3;
        cluster.nodes[(last + 1) % 3].kill();
        cluster.nodes[(last + 2) % 3].kill();
        let alone_since = Instant::now();
        assert!(cluster.wait_status(last, "no leader", |status| status.leader.is_none()).await.ready);
        producer.assert_all_found(&cluster).await;
        let alone_ms = alone_since.elapsed().as_millis();
        // The header is rounded down.
        assert!(stale_ms(&cluster.nodes[last]).await + 1 >= alone_ms);
    }
}

#[tokio::test]
async fn a_node_that_restarts_alone_becomes_ready_with_its_entries() {
    let (mut cluster, producer) = filled_cluster(3).await;
    cluster.nodes[0].stop_cleanly().await;
    cluster.kill_all();
    cluster.nodes[0].start();
    cluster.wait_voter(0).await;
    producer.assert_all_found(&cluster).await;
    assert_eq!(stale_ms(&cluster.nodes[0]).await, u128::from(prefixd_raft::UNKNOWN_STALE_MS));
}

#[tokio::test]
async fn an_unready_node_answers() {
    let mut cluster = Cluster::new(3, &[]);
    cluster.nodes[0].start();
    let node = &cluster.nodes[0];
    cluster.wait("an answer", async || node.client().lookup_route(lookup("a")).await).await;
    tokio::time::sleep(OBSERVATION).await;
    assert_eq!(stale_ms(node).await, u128::from(prefixd_raft::UNKNOWN_STALE_MS));
    cluster.wait_status(0, "being unready", |status| !status.ready && status.cluster_id.is_empty()).await;
}

#[tokio::test]
async fn a_follower_finds_what_it_has_acknowledged() {
    let (cluster, producer) = filled_cluster(3).await;
    let follower = (cluster.leader().await + 1) % 3;
    let mut client = cluster.nodes[follower].client();
    for chain in CHAINS..CHAINS + 50 {
        producer.report_all(&cluster, follower, chain..chain + 1).await;
        let answer = client.lookup_route(producer.lookup(chain)).await.unwrap().into_inner();
        assert_eq!(answer.reason_code, "PREFIX_MATCH", "chain {chain}");
    }
}
