//! Nodes that are all started with the same policy file, and operators who use `prefixd ctl policy`: each content of
//! the file is proposed once, and a pushed set outlives kills, restarts and changes of the file.

use prefixd_harness::cluster::{Cluster, Node};
use prefixd_harness::command_line::{ctl, ctl_ok};
use std::path::Path;
use std::time::Duration;

const PROPOSED: &str = "proposed the policy file to the cluster";

/// Waits until this set is in force on every node: whether it was pushed, and the minimum of matched tokens of tenant
/// t.
async fn wait_policies(cluster: &Cluster, expected: (bool, i64)) {
    let attempt = async || {
        let mut found = Vec::new();
        for node in 0..cluster.nodes.len() {
            let policies = ctl(cluster, node, &["policy", "get", "--json"]).await.json();
            let minimum = policies["document"]["policies"][0]["minimumMatchedTokens"].as_i64();
            found.push((policies["pushed"].as_bool().unwrap(), minimum));
        }
        let all = found.iter().all(|found| *found == (expected.0, Some(expected.1)));
        if all { Ok(()) } else { Err(format!("{found:?}")) }
    };
    cluster.wait(&format!("{expected:?} on every node"), attempt).await;
}

/// Replaces the policy file atomically.
fn write_file(path: &Path, minimum: u32) {
    let draft = path.with_extension("draft");
    let text = format!("version: 7\npolicies: [{{namespace: t, minimumMatchedTokens: {minimum}}}]\n");
    std::fs::write(&draft, text).unwrap();
    std::fs::rename(draft, path).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_policy_file_counts_until_an_operator_pushes_a_set() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("policy.yaml");
    write_file(&path, 11);
    let mut cluster = Cluster::new(3, &["--policy-file", path.to_str().unwrap()]);
    cluster.start().await;
    wait_policies(&cluster, (false, 11)).await;
    write_file(&path, 12);
    wait_policies(&cluster, (false, 12)).await;
    cluster.wait_log(PROPOSED, 2).await;
    let leader = cluster.leader().await;
    cluster.nodes[leader].kill();
    cluster.wait_ready().await;
    cluster.start().await;
    wait_policies(&cluster, (false, 12)).await;
    let proposals: usize = cluster.nodes.iter().map(|node| node.log_count(PROPOSED)).sum();
    assert!((2..=4).contains(&proposals), "{proposals} proposals of two contents\n{}", cluster.logs());

    let pushed = dir.path().join("pushed.json");
    let pushed_path = pushed.to_str().unwrap();
    std::fs::write(&pushed, r#"{"version":7,"policies":[{"namespace":"t","minimumMatchedTokens":90}],"x":1}"#).unwrap();
    let follower = (cluster.leader().await + 1) % 3;
    for command in ["set", "validate"] {
        let output = ctl(&cluster, follower, &["policy", command, pushed_path]).await;
        output.assert_refused(&["unknown field `x`"]);
    }
    std::fs::write(&pushed, r#"{"version":7,"policies":[{"namespace":"t","minimumMatchedTokens":90}]}"#).unwrap();
    for command in ["validate", "set"] {
        ctl_ok(&cluster, follower, &["policy", command, pushed_path]).await;
    }
    wait_policies(&cluster, (true, 90)).await;
    write_file(&path, 13);
    cluster.nodes.iter().for_each(Node::kill);
    cluster.start().await;
    // Long enough for a leader to propose the file, which it must not do.
    tokio::time::sleep(Duration::from_millis(2_500)).await;
    wait_policies(&cluster, (true, 90)).await;
    cluster.assert_digests_equal().await;
    cluster.assert_no_panic();
}
