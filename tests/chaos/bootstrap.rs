//! New clusters: nodes whose peer lists contradict each other create at most one.

use prefixd_harness::cluster::Cluster;
use prefixd_harness::options::rounds;
use prefixd_proto::admin::StatusResponse;
use std::collections::BTreeSet;
use std::time::Duration;

/// Starts nodes with contradicting peer lists. Returns true if they created a cluster.
async fn bootstrap_with_overlapping_lists() -> bool {
    // n0 and n1 expect {n0, n1, n2}; n2 and n3 expect {n1, n2, n3}.
    let lists = [vec![0, 1, 2], vec![0, 1, 2], vec![1, 2, 3], vec![1, 2, 3]];
    let mut cluster = Cluster::with_peer_lists(&lists, &[]);
    cluster.start_all();
    let mut cluster_ids = BTreeSet::new();
    // Longer than every timeout of a bootstrap. There is no condition to wait for, since nothing may happen at all.
    for _ in 0..60 {
        for node in &cluster.nodes {
            let status = node.status().await.filter(|status| !status.cluster_id.is_empty());
            cluster_ids.extend(status.map(|status| status.cluster_id));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert!(cluster_ids.len() <= 1, "two clusters: {cluster_ids:02x?}\n{}", cluster.logs());
    let mut ready = 0;
    for node in &cluster.nodes {
        // A node that sees contradicting lists may also exit with an error.
        ready += usize::from(node.status().await.is_some_and(|status| status.ready));
    }
    assert!(ready < cluster.nodes.len(), "all nodes are ready although their lists contradict each other");
    ready > 0
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overlapping_peer_lists_create_at_most_one_cluster() {
    let (total, mut created) = (rounds(1, 10), 0);
    for _ in 0..total {
        created += u32::from(bootstrap_with_overlapping_lists().await);
    }
    println!("CHAOS 10 | contradicting peer lists | {total} rounds | one cluster {created} times, never two");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_create_one_cluster_and_keep_it() {
    let mut cluster = Cluster::new(3, &[]);
    cluster.nodes[2].start();
    cluster.nodes[0].start();
    let incomplete = cluster.wait_status(0, "waiting for its peers", |s| !s.ready && s.cluster_id.is_empty()).await;
    assert!(!incomplete.unready_reason.is_empty());
    let first = cluster.start().await;
    assert!(first.iter().all(|s| s.cluster_id == first[0].cluster_id && s.members.len() == 3));
    cluster.kill_all();
    let second = cluster.start().await;
    assert!(second.iter().all(|s| s.cluster_id == first[0].cluster_id));
    let ids = |statuses: &[StatusResponse]| statuses.iter().map(|s| s.node_id).collect::<BTreeSet<_>>();
    assert_eq!(ids(&first), ids(&second));
    assert!(second.iter().all(|s| s.incarnation == 2));
}
