//! Disks that run out of space under traffic: below the configured reserve, and full to the last byte. Lookups never
//! fail, nothing acknowledged is lost, and writes resume without a restart once there is space.

use prefixd_harness::cluster::{Cluster, Node};
use prefixd_harness::command_line::ctl;
use prefixd_harness::durations::Durations;
use prefixd_harness::http::metric;
use prefixd_harness::options::rounds;
use prefixd_harness::producer::Producer;
use prefixd_harness::small_disks::SmallDisks;
use prefixd_harness::traffic::{NO_EXPIRY, Traffic};
use prefixd_proto::admin::StatusResponse;
use std::ops::RangeFrom;
use std::time::Instant;
use tonic::Code;

const NODES: usize = 3;
const LOG_FAILED: &str = "the disk is full:";
const CHAINS_PER_LARGE_REPORT: usize = 256;

#[derive(Copy, Clone, Debug, PartialEq)]
enum Affected {
    Follower,
    Leader,
    All,
}

const AFFECTED: [Affected; 3] = [Affected::Follower, Affected::Leader, Affected::All];

impl Affected {
    /// Numbers of the nodes whose disks are filled, and of the others.
    fn nodes(self, leader: usize) -> (Vec<usize>, Vec<usize>) {
        (0..NODES).partition(|i| match self {
            Self::Follower => *i == (leader + 1) % NODES,
            Self::Leader => *i == leader,
            Self::All => true,
        })
    }
}

/// Waits until traffic flows through every node and none reports a problem.
async fn wait_healthy(cluster: &Cluster, traffic: &Traffic) {
    cluster.wait_ready().await;
    traffic.wait_acknowledged(&[0, 1, 2], 10, cluster).await;
    for i in 0..NODES {
        cluster.wait_status(i, "no problem", |s| s.ready && s.unready_reason.is_empty()).await;
    }
}

/// Sends a large report of new chains, which a node with a full disk may refuse. A log allocates 256 KiB ahead and fails
/// only after it has used them, which takes the traffic alone more than a minute on a busy machine.
async fn send_large_report(node: &Node, unused_chains: &mut RangeFrom<u64>) {
    let producer = Producer::new(NODES);
    let mut update = producer.update(0);
    update.prefixes.clear();
    for chain in unused_chains.take(CHAINS_PER_LARGE_REPORT) {
        update.prefixes.extend(producer.update(chain).prefixes);
    }
    _ = node.client().report_cache_state(tokio_stream::once(update)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_writes_below_the_disk_reserve_and_resumes() {
    let flags = ["--disk-reserve-bytes=24MiB", "--snapshot-log-entries=300", "--keep-log-entries=50", NO_EXPIRY];
    let mut cluster = Cluster::new(NODES as u32, &flags);
    let disks = SmallDisks::mount(&mut cluster, 96);
    cluster.start().await;
    let traffic = Traffic::start(&cluster).allow_resource_exhausted();
    let (mut until_writes, total) = (Durations::default(), rounds(1, 10));
    for affected in (0..total).flat_map(|_| AFFECTED) {
        wait_healthy(&cluster, &traffic).await;
        let leader = cluster.leader().await;
        let (full, others) = affected.nodes(leader);
        full.iter().for_each(|node| disks.fill(*node, 12 << 20));
        for node in &full {
            let is_low = |s: &StatusResponse| s.unready_reason.contains("low on space");
            cluster.wait_status(*node, "low disk space", is_low).await;
        }
        if affected == Affected::All {
            let verdict = async || {
                let shown = ctl(&cluster, 0, &["status"]).await.stdout;
                let expected = "WRITES DOWN: the disks of n0, n1 and n2 are low on space";
                if shown.starts_with(expected) { Ok(()) } else { Err(shown) }
            };
            cluster.wait("the verdict", verdict).await;
        }
        if affected == Affected::Follower {
            // The follower appends no entries, exceeds --max-staleness, and sends GOAWAY to its clients.
            cluster.wait_status(full[0], "the loss of its readiness", |s| !s.ready).await;
        }
        if affected == Affected::Leader {
            let old = format!("n{leader}");
            let is_other = |s: &StatusResponse| s.members.iter().any(|m| Some(m.node_id) == s.leader && m.name != old);
            cluster.wait_status(others[0], "another leader", is_other).await;
        }
        traffic.wait_acknowledged(&others, 20, &cluster).await;
        let node = &cluster.nodes[full[0]];
        let error = Producer::new(10 + full[0]).report(&node.client(), 1).await.unwrap_err();
        assert_eq!(error.code(), Code::ResourceExhausted, "{error}");
        traffic.wait_lookups(&cluster).await;
        assert_eq!(metric(node, "prefixd_storage_disk_condition{condition=\"low\"}").await, 1.0);
        assert_eq!(metric(node, "prefixd_storage_disk_reserve_bytes").await, f64::from(24 << 20));
        assert!(disks.free_bytes(full[0]) > 2 << 20, "the node went on writing");
        full.iter().for_each(|node| disks.free(*node));
        let freed = Instant::now();
        wait_healthy(&cluster, &traffic).await;
        until_writes.push(freed.elapsed());
        for node in &full {
            assert_eq!(cluster.nodes[*node].log_count(LOG_FAILED), 0, "the reserve was used up\n{}", cluster.logs());
        }
    }
    println!(
        "CHAOS 7 | less space than the reserve on a follower, the leader, all | {total} rounds of each | writes \
         resume {} after there is space | {}",
        until_writes.summary(),
        traffic.finish(&cluster).await
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survives_a_full_disk_without_a_restart() {
    // Without snapshots the log grows until the disk is full.
    let flags = ["--disk-reserve-bytes=0", "--snapshot-log-entries=1000000", NO_EXPIRY];
    let mut cluster = Cluster::new(NODES as u32, &flags);
    let disks = SmallDisks::mount(&mut cluster, 128);
    cluster.start().await;
    let traffic = Traffic::start(&cluster).allow_resource_exhausted();
    let (mut until_writes, total) = (Durations::default(), rounds(1, 10));
    let mut unused_chains = 0..;
    for affected in (0..total).flat_map(|_| AFFECTED) {
        wait_healthy(&cluster, &traffic).await;
        let leader = cluster.leader().await;
        let (full, others) = affected.nodes(leader);
        let failures = || cluster.nodes.iter().map(|node| node.log_count(LOG_FAILED)).collect::<Vec<_>>();
        let before = failures();
        full.iter().for_each(|node| disks.fill(*node, 0));
        // Once a quorum of logs has failed there are no writes, and the last log doesn't grow any more.
        let expected = full.len().min(NODES - 1);
        let attempt = async || {
            send_large_report(&cluster.nodes[leader], &mut unused_chains).await;
            let failed = failures().iter().zip(&before).filter(|(now, before)| now > before).count();
            // The nodes free some space by themselves.
            full.iter().for_each(|node| disks.fill_again(*node));
            if failed >= expected { Ok(()) } else { Err(format!("{failed} of {expected}")) }
        };
        cluster.wait("the logs to fail on full disks", attempt).await;
        traffic.wait_acknowledged(&others, 20, &cluster).await;
        traffic.wait_lookups(&cluster).await;
        full.iter().for_each(|node| disks.free(*node));
        let freed = Instant::now();
        wait_healthy(&cluster, &traffic).await;
        until_writes.push(freed.elapsed());
    }
    let mut reopened = 0.0;
    for node in &cluster.nodes {
        reopened += metric(node, "prefixd_storage_log_reopenings_total").await;
        assert_eq!(node.starts(), 1, "{} was restarted", node.name);
    }
    assert!(reopened > 0.0);
    println!(
        "CHAOS 7 | disk full on a follower, the leader, all | {total} rounds of each | writes resume {} after there \
         is space; {reopened} logs reopened without a restart | {}",
        until_writes.summary(),
        traffic.finish(&cluster).await
    );
}
