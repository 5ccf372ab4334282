//! Nodes that are all started with the same policy file, and operators who use `prefixd ctl policy`: each content of
//! the file is proposed once, and a set can be pushed only once that is the source.

use prefixd_harness::cluster::{Cluster, Node};
use prefixd_harness::command_line::{ctl, ctl_ok};
use std::path::Path;

const PROPOSED: &str = "proposed the policy file to the cluster";

/// Waits until this set is in force on every node: its source, and the minimum of matched tokens of tenant
/// t.
async fn wait_policies(cluster: &Cluster, expected: (&str, i64)) {
    let attempt = async || {
        let mut found = Vec::new();
        for node in 0..cluster.nodes.len() {
            let policies = ctl(cluster, node, &["policy", "get", "--json"]).await.json();
            let minimum = policies["document"]["policies"][0]["minimumMatchedTokens"].as_i64();
            found.push((policies["source"].clone(), minimum));
        }
        let all = found.iter().all(|found| *found == (expected.0.into(), Some(expected.1)));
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
async fn policies_come_from_the_configured_source() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("policy.yaml");
    write_file(&path, 11);
    let mut cluster = Cluster::new(3, &["--policy-file", path.to_str().unwrap()]);
    cluster.start().await;
    wait_policies(&cluster, ("file", 11)).await;
    write_file(&path, 12);
    wait_policies(&cluster, ("file", 12)).await;
    cluster.wait_log(PROPOSED, 2).await;
    let leader = cluster.leader().await;
    cluster.nodes[leader].kill();
    cluster.wait_ready().await;
    cluster.start().await;
    wait_policies(&cluster, ("file", 12)).await;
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
    ctl_ok(&cluster, follower, &["policy", "validate", pushed_path]).await;
    ctl(&cluster, follower, &["policy", "set", pushed_path]).await.assert_refused(&["--policy-source=file"]);
    cluster.nodes.iter().for_each(Node::kill);
    cluster.nodes.iter_mut().for_each(|node| node.flags.clear());
    cluster.start().await;
    wait_policies(&cluster, ("push", 12)).await;
    ctl_ok(&cluster, follower, &["policy", "set", pushed_path]).await;
    wait_policies(&cluster, ("push", 90)).await;
    cluster.assert_digests_equal().await;
    cluster.assert_no_panic();
}
