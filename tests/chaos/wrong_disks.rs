//! Mistakes with data directories: an older copy is put back, two processes run with copies of one directory, a backup is
//! restored beside the running cluster, and directories are deleted under running nodes. No node may serve with a disk that
//! lacks what it has acknowledged, and none may acknowledge what no disk will have.

use prefixd_harness::cluster::{Cluster, channel, copy_dir, hex};
use prefixd_harness::command_line::prefixd;
use prefixd_harness::producer::Producer;
use prefixd_proto::node::node_client::NodeClient;
use prefixd_proto::node::{DiskRecord, PeerStatusRequest};
use prefixd_storage::{PeerDisks, peer_disks_path};
use std::path::Path;

/// Puts a copy of the data directory of node `i` in its place.
fn put_back(cluster: &Cluster, i: usize, copied: &Path) {
    cluster.nodes[i].delete_data();
    copy_dir(copied, &cluster.nodes[i].data_dir);
}

/// Waits until node `i` remembers that the disk `node_id` has acknowledged the log up to `index`.
async fn wait_recorded(cluster: &Cluster, i: usize, node_id: u64, index: u64) {
    let attempt = async || {
        let mut client = NodeClient::new(channel(&cluster.nodes[i].host, 9091));
        let status = client.peer_status(PeerStatusRequest::default()).await.map_err(|error| error.to_string())?;
        let records = status.into_inner().disk_records;
        let committed = |record: &DiskRecord| record.committed.as_ref().map_or(0, |pos| pos.index);
        match records.iter().any(|record| record.node_id == node_id && committed(record) >= index) {
            true => Ok(()),
            false => Err(format!("{records:?}")),
        }
    };
    cluster.wait("the record of a peer's disk", attempt).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_a_data_directory_that_was_rolled_back() {
    let mut cluster = Cluster::new(3, &[]);
    let producer = Producer::new(0);
    cluster.start().await;
    producer.report_all(&cluster, 0, 0..5).await;
    let leader = cluster.leader().await;
    let victim = (leader + 1) % 3;
    let copied = cluster.root().join("copy");

    // A copy from before the last start.
    cluster.nodes[victim].stop_cleanly().await;
    copy_dir(&cluster.nodes[victim].data_dir.clone(), &copied);
    cluster.start().await;
    producer.report_all(&cluster, leader, 5..20).await;
    cluster.nodes[victim].stop_cleanly().await;
    put_back(&cluster, victim, &copied);
    let old_id = cluster.nodes[leader].status().await.unwrap().members[victim].node_id;
    cluster.nodes[victim].start();
    cluster.wait_rejoined(victim, old_id).await;
    let log = cluster.nodes[victim].log();
    assert!(log.contains("older copy of a disk that was started 2 times") && log.contains("rejoin"), "{log}");
    assert!(cluster.nodes[victim].data_dir.join("damaged-1/identity").exists());
    assert!(producer.assert_all_found(&cluster).await >= 20);

    // A copy of the running node, as a volume snapshot is. It lacks entries that the node acknowledged later.
    let other = (leader + 2) % 3;
    std::fs::remove_dir_all(&copied).unwrap();
    copy_dir(&cluster.nodes[other].data_dir.clone(), &copied);
    producer.report_all(&cluster, leader, 20..40).await;
    cluster.assert_digests_equal().await;
    let status = cluster.nodes[other].status().await.unwrap();
    let index = status.applied_index;
    wait_recorded(&cluster, leader, status.node_id, index).await;
    cluster.nodes[other].kill();
    put_back(&cluster, other, &copied);
    cluster.nodes[other].start();
    cluster.wait_rejoined(other, status.node_id).await;
    let log = cluster.nodes[other].log();
    assert!(log.contains("has acknowledged the committed log entry"), "applied {index}: {log}");
    cluster.assert_no_panic();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_an_older_copy_that_was_put_back_while_all_nodes_were_stopped() {
    let mut cluster = Cluster::new(3, &[]);
    let producer = Producer::new(0);
    cluster.start().await;
    producer.report_all(&cluster, 0, 0..5).await;
    let copied = cluster.root().join("copy");
    cluster.nodes[1].stop_cleanly().await;
    copy_dir(&cluster.nodes[1].data_dir.clone(), &copied);
    cluster.start().await;
    let old_id = cluster.nodes[1].status().await.unwrap().node_id;
    let recorded = peer_disks_path(&cluster.nodes[2].data_dir);
    let attempt = async || {
        let known = PeerDisks::read(&recorded).map_err(|error| error.to_string())?;
        let disks = known.map(|known| known.disks).unwrap_or_default();
        let is_recorded = disks.iter().any(|disk| disk.node_id == old_id && disk.incarnation == 2);
        if is_recorded { Ok(()) } else { Err(format!("{disks:?}")) }
    };
    cluster.wait("the record of the second start", attempt).await;
    // Only n0 and n1 have what is reported now.
    cluster.nodes[2].stop_cleanly().await;
    producer.report_all(&cluster, 0, 5..20).await;
    cluster.kill_all();
    put_back(&cluster, 1, &copied);
    cluster.nodes[2].start();
    cluster.wait_status(2, "any status", |_| true).await;
    cluster.nodes[1].start();
    cluster
        .wait("the rejection", async || match cluster.nodes[1].log() {
            log if log.contains("older copy of a disk that was started 2 times") => Ok(()),
            log => Err(log),
        })
        .await;
    cluster.nodes[0].start();
    cluster.wait_rejoined(1, old_id).await;
    assert!(producer.assert_all_found(&cluster).await >= 20);
    cluster.assert_no_panic();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_a_second_process_with_a_copy_of_a_data_directory() {
    let mut cluster = Cluster::with_peer_lists(&[vec![0, 1, 2], vec![0, 1, 2], vec![0, 1, 2], vec![0, 1, 2]], &[]);
    cluster.nodes[..3].iter_mut().for_each(|node| node.start());
    cluster.wait_ready().await;
    let node_id = cluster.nodes[2].status().await.unwrap().node_id;
    copy_dir(&cluster.nodes[2].data_dir.clone(), &cluster.nodes[3].data_dir.clone());
    cluster.nodes[3].name = "n2".into();
    cluster.nodes[3].start();
    cluster.nodes[3].wait_failure().await;
    let log = cluster.nodes[3].log();
    assert!(log.contains("another process runs with a copy of this data directory"), "{log}");
    cluster.wait_ready().await;
    assert_eq!(cluster.nodes[2].status().await.unwrap().node_id, node_id, "the first process lost its disk");
    Producer::new(0).report_all(&cluster, 2, 0..5).await;
    cluster.assert_no_panic();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_node_does_not_serve_beside_its_old_cluster() {
    let mut cluster = Cluster::new(3, &[]);
    cluster.start().await;
    let producer = Producer::new(0);
    producer.report_all(&cluster, 0, 0..5).await;
    let backup = cluster.root().join("backup");
    let backup = backup.to_str().unwrap();
    let admin = cluster.nodes[0].node_addr();
    assert!(prefixd(&["ctl", "--admin", &admin, "backup", backup]).await.succeeded);
    let old_id = hex(&cluster.nodes[0].status().await.unwrap().cluster_id);

    cluster.nodes[1].stop_cleanly().await;
    cluster.nodes[1].delete_data();
    let data_dir = cluster.nodes[1].data_dir.to_str().unwrap().to_owned();
    assert!(prefixd(&["restore", backup, "--data-dir", &data_dir, "--node-name", "n1"]).await.succeeded);
    cluster.nodes[1].start();
    let is_held_back = |reason: &str| reason.contains(&format!("are running as cluster {old_id}"));
    cluster.wait_status(1, "the other cluster", |s| !s.ready && is_held_back(&s.unready_reason)).await;
    let error = producer.report(&cluster.nodes[1].client(), 90).await.unwrap_err();
    assert_eq!(error.code(), tonic::Code::Unavailable, "{error:?}");

    // Without the old cluster it serves, and withdraws when that comes back.
    cluster.nodes[0].stop_cleanly().await;
    cluster.nodes[2].stop_cleanly().await;
    cluster.wait_status(1, "being ready alone", |s| s.ready && s.role == "leader").await;
    producer.report(&cluster.nodes[1].client(), 91).await.unwrap();
    cluster.nodes[0].start();
    cluster.nodes[2].start();
    cluster.wait_status(1, "the other cluster", |s| !s.ready && is_held_back(&s.unready_reason)).await;
    let error = producer.report(&cluster.nodes[1].client(), 92).await.unwrap_err();
    assert_eq!(error.code(), tonic::Code::Unavailable, "{error:?}");
    cluster.assert_no_panic();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_stop_when_their_data_directories_are_deleted() {
    let mut cluster = Cluster::new(3, &[]);
    cluster.start().await;
    Producer::new(0).report_all(&cluster, 0, 0..5).await;
    for node in &cluster.nodes {
        std::fs::remove_dir_all(&node.data_dir).unwrap();
    }
    for node in &cluster.nodes {
        node.wait_failure().await;
        let log = node.log();
        assert!(log.contains("was deleted or replaced while this node used it"), "{log}");
    }
    cluster.assert_no_panic();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn incomplete_files_of_a_later_release_are_not_moved() {
    let mut cluster = Cluster::new(3, &[]);
    cluster.start().await;
    let node = &mut cluster.nodes[2];
    node.kill();
    std::fs::remove_file(node.data_dir.join("identity")).unwrap();
    let later = prefixd_storage::codec::encode(*b"PFPD", 99, &0_u8).unwrap();
    std::fs::write(peer_disks_path(&node.data_dir), later).unwrap();
    node.start();
    node.wait_failure().await;
    assert!(node.log().contains("format version 99 is not readable"), "{}", node.log());
    assert!(!node.data_dir.join("damaged-1").exists());
}
