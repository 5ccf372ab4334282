//! A node crashes at each step of a snapshot, from its first file to the deletion of the oldest snapshot. The node comes
//! back with all acknowledged reports, and doesn't report the remains of the interrupted step as damage.

use prefixd_harness::cluster::{Cluster, Node};
use prefixd_harness::options::seeded_rng;
use prefixd_harness::producer::Producer;
use prefixd_harness::shim::{CrashPoint, Loss, UnsyncedWrites};
use prefixd_harness::traffic::NO_EXPIRY;
use rustix::process::Signal;
use std::os::unix::process::ExitStatusExt;

const FLAGS: [&str; 3] = ["--snapshot-log-entries=10", "--keep-log-entries=1", NO_EXPIRY];
/// Number of crash points. Measured: a snapshot creates, renames or removes 18 files and directories.
const CRASH_POINTS: u64 = 20;

/// Reports a new chain, which a node that crashes may not acknowledge.
async fn try_report(node: &Node, producer: &Producer) {
    let _unacknowledged = producer.report(&node.client(), producer.known_chains() as u64).await;
}

/// Sends reports until the node purges its log, which follows the last step of a snapshot.
async fn report_until_purge(cluster: &Cluster, producer: &Producer) {
    let before = cluster.wait_voter(0).await;
    let attempt = async || {
        try_report(&cluster.nodes[0], producer).await;
        let status = cluster.wait_voter(0).await;
        if status.purged_index > before.purged_index { Ok(()) } else { Err("no purge") }
    };
    cluster.wait("a purge of the log", attempt).await;
}

/// Sends reports until the node is killed.
async fn report_until_crash(cluster: &Cluster, producer: &Producer) {
    let attempt = async || {
        try_report(&cluster.nodes[0], producer).await;
        cluster.nodes[0].exit_status().ok_or("the node runs")
    };
    let status = cluster.wait("the crash", attempt).await;
    assert_eq!(status.signal(), Some(Signal::KILL.as_raw()), "{status}:\n{}", cluster.logs());
}

/// Crashes a node once at each crash point. With a `loss`, each crash is a power loss.
async fn crash_at_each_step(loss: Option<Loss>) {
    let (_, mut rng) = seeded_rng();
    let mut cluster = Cluster::new(1, &FLAGS);
    let disk = UnsyncedWrites::install(&mut cluster.nodes[0]);
    let crash_point = CrashPoint::install(&mut cluster.nodes[0]);
    cluster.start().await;
    let producer = Producer::new(0);
    for changes in 0..CRASH_POINTS {
        report_until_purge(&cluster, &producer).await;
        crash_point.arm(changes);
        report_until_crash(&cluster, &producer).await;
        crash_point.disarm();
        if let Some(loss) = loss {
            disk.drop_writes(loss, &mut rng);
        }
        cluster.start().await;
    }
    report_until_purge(&cluster, &producer).await;
    producer.assert_all_found(&cluster).await;
    assert_eq!(cluster.nodes[0].log_count("ERROR"), 0, "{}", cluster.logs());
    cluster.assert_no_panic();
}

#[tokio::test]
async fn a_kill_during_a_snapshot_leaves_no_damage() {
    crash_at_each_step(None).await;
}

#[tokio::test]
async fn a_power_loss_during_a_snapshot_leaves_no_damage() {
    crash_at_each_step(Some(Loss::Random)).await;
}
