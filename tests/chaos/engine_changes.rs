//! Changes of the engines while leaders are killed: an acknowledged change is on all nodes, and in a backup.

use crate::proxy::with_proxies;
use futures::future::join_all;
use prefixd_harness::cluster::Cluster;
use prefixd_harness::command_line::{ctl, ctl_ok, prefixd};
use prefixd_harness::options::rounds;
use prefixd_test_support::ports::reserve_addr;
use std::collections::BTreeMap;
use std::sync::Mutex;

const NODES: usize = 3;
/// The operations on one engine in their order, each with the resulting state.
const STEPS: [(&str, &str); 4] =
    [("add", "active"), ("drain", "draining"), ("undrain", "active"), ("remove", "absent")];

/// The possible states of each engine. An operation that failed may still have taken effect.
type Expected = Mutex<BTreeMap<String, Vec<&'static str>>>;

/// Takes four engines through one, two, three and four steps.
async fn change_engines(cluster: &Cluster, node: usize, expected: &Expected) {
    for count in 1..=STEPS.len() {
        let url = format!("http://{}", reserve_addr());
        let mut states = vec!["absent"];
        for (operation, state) in &STEPS[..count] {
            if !ctl(cluster, node, &["engine", operation, &url]).await.succeeded {
                states.push(state);
                break;
            }
            states = vec![state];
        }
        expected.lock().unwrap().insert(url, states);
        if !cluster.nodes[node].is_running() {
            return;
        }
    }
}

async fn assert_states(cluster: &Cluster, node: usize, expected: &Expected) {
    let list = ctl(cluster, node, &["engine", "list", "--json"]).await.json();
    for (url, states) in expected.lock().unwrap().iter() {
        let engine = list["engines"].as_array().unwrap().iter().find(|engine| engine["name"] == **url);
        let state = engine.map_or("absent", |engine| engine["state"].as_str().unwrap()).replace("drained", "draining");
        // An added engine that was removed while a node was down stays in the list.
        let is_expected = states.contains(&&*state) || state == "removed" && states.contains(&"absent");
        assert!(is_expected, "{url} is {state} on node {node}, not {states:?}\n{}", cluster.logs());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_changes_survive_kills_and_a_restore() {
    let configured = format!("http://{}", reserve_addr());
    let mut cluster = with_proxies(NODES, std::slice::from_ref(&configured));
    for node in &mut cluster.nodes {
        node.flags.extend(["--snapshot-log-entries=100".into(), "--keep-log-entries=20".into()]);
    }
    cluster.start().await;
    ctl_ok(&cluster, 0, &["engine", "remove", &configured]).await;
    let expected = Expected::new([(configured, vec!["removed"])].into());
    for _ in 0..rounds(1, 20) {
        let leader = cluster.leader().await;
        let before = expected.lock().unwrap().len();
        let kill = async {
            let has_begun = async || (expected.lock().unwrap().len() > before + NODES).then_some(()).ok_or("too few");
            cluster.wait("acknowledged changes", has_begun).await;
            cluster.nodes[leader].kill();
        };
        tokio::join!(join_all((0..NODES).map(|node| change_engines(&cluster, node, &expected))), kill);
        cluster.start().await;
    }
    for (_, state) in STEPS {
        assert!(expected.lock().unwrap().values().any(|states| *states == [state]), "no engine became {state}");
    }
    cluster.kill_all();
    cluster.start().await;
    cluster.assert_digests_equal().await;
    for node in 0..NODES {
        assert_states(&cluster, node, &expected).await;
    }

    let file = cluster.root().join("backup.pfbk").display().to_string();
    ctl_ok(&cluster, 0, &["backup", &file]).await;
    let mut restored = with_proxies(1, &[]);
    let data_dir = restored.nodes[0].data_dir.display().to_string();
    prefixd(&["restore", &file, "--data-dir", &data_dir, "--node-name", "n0", "--json"]).await.json();
    restored.start().await;
    assert_states(&restored, 0, &expected).await;
    cluster.assert_no_panic();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removal_applies_to_an_engine_that_only_another_node_lists() {
    let earlier_operations = ["add", "drain", "remove"];
    let urls = earlier_operations.map(|_| format!("http://{}", reserve_addr()));
    let mut cluster = Cluster::new(NODES as u32, &[]);
    cluster.nodes[0].flags.push(format!("--engines={}", urls.join(",")));
    for node in &mut cluster.nodes[1..] {
        node.flags.push("--engines=".into());
    }
    cluster.start().await;
    let mut expected = BTreeMap::new();
    for (operation, url) in earlier_operations.into_iter().zip(urls) {
        let node = if operation == "add" { 1 } else { 0 };
        ctl_ok(&cluster, node, &["engine", operation, &url]).await;
        ctl_ok(&cluster, 1, &["engine", "remove", "--force", &url]).await;
        expected.insert(url, vec!["removed"]);
    }
    // A node that doesn't answer may list the engine.
    cluster.nodes[0].kill();
    cluster.wait_ready().await;
    ctl_ok(&cluster, 1, &["engine", "remove", "--force", expected.keys().next().unwrap()]).await;
    cluster.start().await;
    cluster.assert_digests_equal().await;
    assert_states(&cluster, 0, &Expected::new(expected)).await;
}
