//! Lost, damaged and outdated data directories.

use crate::{CHAINS, OBSERVATION, assert_complete_and_writable, filled_cluster};
use prefixd_harness::cluster::copy_dir;
use prefixd_harness::command_line::{ctl, ctl_ok};
use prefixd_harness::producer::Producer;

#[tokio::test]
async fn two_empty_nodes_wait_for_the_operator() {
    let (mut cluster, producer) = filled_cluster(3).await;
    ctl(&cluster, 0, &["recover", "--yes"]).await.assert_refused(&["has a quorum"]);
    cluster.kill_all();
    for node in &mut cluster.nodes[1..] {
        node.delete_data();
        node.start();
    }
    // The empty nodes are a majority, both while the survivor is down and after its start.
    for expected_reason in ["n0", "prefixd ctl recover"] {
        for i in [1, 2] {
            cluster.wait_status(i, "waiting", |status| status.unready_reason.contains(expected_reason)).await;
            tokio::time::sleep(OBSERVATION).await;
            assert!(cluster.wait_status(i, "any status", |_| true).await.cluster_id.is_empty());
        }
        cluster.nodes[0].start();
    }
    cluster.wait_voter(0).await;
    ctl_ok(&cluster, 0, &["recover", "--yes"]).await;
    assert_complete_and_writable(&cluster, &producer, 0).await;
}

#[tokio::test]
async fn a_damaged_node_keeps_its_files_until_its_peers_have_a_quorum() {
    let (mut cluster, producer) = filled_cluster(3).await;
    let old_id = cluster.wait_voter(2).await.node_id;
    let data_dir = cluster.nodes[2].data_dir.clone();
    cluster.kill_all();
    std::fs::write(data_dir.join("log.redb"), "garbage").unwrap();
    cluster.nodes[0].start();
    cluster.nodes[2].start();
    cluster.wait_log("the data directory is damaged", 1).await;
    cluster.wait_voter(0).await;
    assert!(!data_dir.join("damaged-1").exists());

    cluster.nodes[1].start();
    cluster.wait_rejoined(2, old_id).await;
    assert_eq!(std::fs::read(data_dir.join("damaged-1/log.redb")).unwrap(), b"garbage");
    assert_complete_and_writable(&cluster, &producer, 2).await;
}

#[tokio::test]
async fn an_older_copy_of_a_disk_rejoins_as_a_new_member() {
    let (mut cluster, producer) = filled_cluster(3).await;
    let old_id = cluster.wait_voter(2).await.node_id;
    let copy = cluster.root().join("copy");
    cluster.nodes[2].kill();
    copy_dir(&cluster.nodes[2].data_dir, &copy);
    cluster.start().await;
    Producer::new(1).report_all(&cluster, 2, 0..CHAINS).await;
    cluster.nodes[2].kill();
    cluster.nodes[2].data_dir = copy;
    cluster.nodes[2].start();
    cluster.wait_rejoined(2, old_id).await;
    assert_complete_and_writable(&cluster, &producer, 2).await;
}
