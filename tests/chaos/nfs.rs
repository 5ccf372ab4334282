//! A data directory whose file locks follow the rules of NFS, and a share whose locks stop working.

use prefixd_harness::cluster::Cluster;
use prefixd_harness::command_line::{Output, prefixd_with};
use prefixd_harness::findings::{findings_text, has_finding};
use prefixd_harness::producer::Producer;
use prefixd_harness::shim::NfsLocks;

const NO_LOCKS: &str = "doesn't support file locks";

/// Runs a command in the environment of the node.
async fn run_on_share(cluster: &Cluster, args: &[&str]) -> Output {
    let variables = Vec::from_iter(cluster.nodes[0].env.iter().map(|(name, value)| (name.as_str(), value.as_str())));
    prefixd_with(&variables, args).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_and_restores_work_on_nfs_and_name_a_share_without_locks() {
    let mut cluster = Cluster::new(1, &[]);
    let locks = NfsLocks::install(&mut cluster.nodes[0]);
    cluster.start().await;
    Producer::new(0).report_all(&cluster, 0, 0..10).await;
    let root = cluster.root().display();
    let file = format!("{root}/backup");
    let admin = format!("--admin={}", cluster.nodes[0].node_addr());
    let restored = format!("--data-dir={root}/restored");
    for command in [&["ctl", "backup", &file, &admin][..], &["restore", &file, &restored]] {
        locks.disable();
        run_on_share(&cluster, command).await.assert_refused(&[NO_LOCKS]);
        locks.enable();
        let output = run_on_share(&cluster, command).await;
        assert!(output.succeeded, "{}", output.text());
    }

    cluster.nodes[0].kill();
    locks.disable();
    cluster.nodes[0].start();
    cluster.wait_log(NO_LOCKS, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshots_that_keep_failing_are_a_finding_until_one_succeeds() {
    let mut cluster = Cluster::new(1, &["--snapshot-log-entries=10"]);
    let locks = NfsLocks::install(&mut cluster.nodes[0]);
    cluster.start().await;
    locks.disable();
    Producer::new(0).report_all(&cluster, 0, 0..20).await;
    let failing = cluster.wait_status(0, "a finding", |status| has_finding(status, "work_failing")).await;
    let text = findings_text(&failing);
    assert!(text.contains("can't write a snapshot") && text.contains(NO_LOCKS), "{text}");

    locks.enable();
    // The status has the snapshot a moment before the task that has written it ends.
    cluster.wait_status(0, "a snapshot", |status| status.snapshot_index > 0).await;
    cluster.wait_status(0, "the end of the finding", |status| !has_finding(status, "work_failing")).await;
}
