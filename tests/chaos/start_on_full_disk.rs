//! Nodes that start on a full disk: they answer from their newest snapshot, report what they wait for, and continue
//! without a restart once there is space. A new node, which has nothing to answer from, exits and says what to do.

use prefixd_harness::cluster::Cluster;
use prefixd_harness::http::metric;
use prefixd_harness::producer::Producer;
use prefixd_harness::small_disks::SmallDisks;
use prefixd_proto::admin::StatusResponse;
use std::time::Instant;
use tonic::Code;

const NODES: usize = 3;
const SNAPSHOT_LOG_ENTRIES: u64 = 60;

/// Waits until a node reports that it started on a full disk, and asserts what it answers meanwhile.
async fn assert_serves_snapshot(cluster: &Cluster, i: usize, producer: &Producer) {
    let is_waiting = |s: &StatusResponse| !s.ready && s.unready_reason.contains("started on a full disk");
    let status = cluster.wait_status(i, "a start on a full disk", is_waiting).await;
    assert!(status.entries > 0, "the index is empty: {status:?}\n{}", cluster.logs());
    let node = &cluster.nodes[i];
    // The first chain is in every snapshot.
    let answer = node.client().lookup_route(producer.lookup(0)).await.unwrap().into_inner();
    assert!(!answer.replica_scores.is_empty(), "{answer:?}\n{}", cluster.logs());
    let error = Producer::new(10 + i).report(&node.client(), 1).await.unwrap_err();
    assert_eq!(error.code(), Code::ResourceExhausted, "{error}");
    assert_eq!(metric(node, "prefixd_storage_disk_condition{condition=\"reopening\"}").await, 1.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn serves_a_snapshot_from_a_full_disk_and_continues_without_a_restart() {
    let snapshots = format!("--snapshot-log-entries={SNAPSHOT_LOG_ENTRIES}");
    let flags = ["--disk-reserve-bytes=0", &snapshots, "--keep-log-entries=10"];
    let mut cluster = Cluster::new(NODES as u32, &flags);
    let disks = SmallDisks::mount(&mut cluster, 64);
    cluster.start().await;
    let producer = Producer::new(0);
    producer.report_all(&cluster, 0, 0..100).await;
    for i in 0..NODES {
        cluster.wait_status(i, "a snapshot", |s| s.snapshot_index > 0).await;
    }
    let follower = (cluster.leader().await + 1) % NODES;
    let mut next_chain = 100;
    for full in [vec![follower], (0..NODES).collect()] {
        for i in &full {
            // An unfinished snapshot would be removed at the start, which frees space.
            let is_done = |s: &StatusResponse| s.applied_index - s.snapshot_index < SNAPSHOT_LOG_ENTRIES;
            cluster.wait_status(*i, "no snapshot to take", is_done).await;
        }
        full.iter().for_each(|i| cluster.nodes[*i].kill());
        for i in &full {
            disks.fill(*i, 0);
            disks.fill_again(*i);
            cluster.nodes[*i].start();
        }
        for i in &full {
            assert_serves_snapshot(&cluster, *i, &producer).await;
        }
        if let Some(other) = (0..NODES).find(|i| !full.contains(i)) {
            producer.report_all(&cluster, other, next_chain..next_chain + 20).await;
            next_chain += 20;
        }
        let starts = || cluster.nodes.iter().map(|node| node.starts()).collect::<Vec<_>>();
        let before = starts();
        full.iter().for_each(|i| disks.free(*i));
        let freed = Instant::now();
        cluster.wait_ready().await;
        let seconds = freed.elapsed().as_secs_f64();
        println!(
            "{} of {NODES} nodes started on full disks: all ready {seconds:.1} s after there is space",
            full.len()
        );
        assert_eq!(starts(), before, "a node was restarted");
        producer.report_all(&cluster, full[0], next_chain..next_chain + 20).await;
        next_chain += 20;
        cluster.assert_digests_equal().await;
        assert!(producer.assert_all_found(&cluster).await > 0);
    }

    // A full disk without any data.
    cluster.nodes[follower].kill();
    for entry in std::fs::read_dir(disks.dir(follower)).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() { std::fs::remove_dir_all(path).unwrap() } else { std::fs::remove_file(path).unwrap() }
    }
    disks.fill(follower, 0);
    disks.fill_again(follower);
    cluster.nodes[follower].start();
    cluster.nodes[follower].wait_failure().await;
    let log = cluster.nodes[follower].log();
    assert!(log.contains("there is not enough space for a node") && log.contains("`df -h"), "{}", cluster.logs());
    disks.free(follower);
    cluster.nodes[follower].flags.push("--bootstrap=never".into());
    cluster.start().await;
    cluster.assert_digests_equal().await;
    cluster.assert_no_panic();
    println!(
        "CHAOS 7 | one node, then all, started on full disks; a new node on a full disk | 1 round | {} chains found",
        producer.known_chains()
    );
}
