//! A node crashes at each step of the conversion of a log in redb. The next start finishes the conversion, and computes the
//! recorded state.

use prefixd_harness::cluster::Cluster;
use prefixd_harness::command_line::ctl_ok;
use prefixd_harness::options::seeded_rng;
use prefixd_harness::shim::{CrashPoint, Loss, UnsyncedWrites};
use prefixd_test_support::fixtures::{copy_data_dir, earlier_format};
use rand::rngs::StdRng;
use rustix::process::Signal;
use serde_json::Value;
use std::os::unix::process::ExitStatusExt;

/// Lets a node change its directories so often, crashes it, and starts it again. Returns true if the crash has left a
/// part of the conversion to the next start.
async fn crash_after(changes: u64, loss: Option<Loss>, rng: &mut StdRng) -> bool {
    let fixture = earlier_format("redb-identity-2");
    let mut cluster = Cluster::new(1, &[]);
    let node = &mut cluster.nodes[0];
    node.name = "fixture".into();
    copy_data_dir(&fixture, &node.data_dir);
    let disk = UnsyncedWrites::install(node);
    let crash_point = CrashPoint::install(node);
    crash_point.arm(changes);
    node.start();
    let status = cluster.wait("the crash", async || cluster.nodes[0].exit_status().ok_or("the node runs")).await;
    assert_eq!(status.signal(), Some(Signal::KILL.as_raw()), "{status}:\n{}", cluster.logs());
    crash_point.disarm();
    let old_log = cluster.nodes[0].data_dir.join("log.redb");
    let is_unfinished = old_log.exists();
    if let Some(loss) = loss {
        disk.drop_writes(loss, rng);
    }

    cluster.start().await;
    let recorded: Value = serde_json::from_slice(&std::fs::read(fixture.join("digest.json")).unwrap()).unwrap();
    let digest = ctl_ok(&cluster, 0, &["digest", "--at", &recorded["index"].to_string()]).await;
    assert!(digest.contains(recorded["digest"].as_str().unwrap()), "{digest}");
    assert!(!old_log.exists());
    assert_eq!(cluster.nodes[0].log_count("ERROR"), 0, "{}", cluster.logs());
    is_unfinished
}

#[tokio::test]
async fn a_crash_during_the_conversion_loses_nothing() {
    let (_, mut rng) = seeded_rng();
    for loss in [None, Some(Loss::All), Some(Loss::Random)] {
        let mut changes = 0;
        while crash_after(changes, loss, &mut rng).await {
            changes += 1;
        }
        assert!(changes >= 6, "the conversion has made only {changes} changes");
    }
}
