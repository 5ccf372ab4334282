//! What prefixd promises, once each, on real processes. These tests wait for results and limit no time, so they pass on
//! a busy machine. `tests/chaos` and `tests/failover` have the same faults under load.

mod disks;
mod durability;
mod lookups;
mod rights;

use prefixd_harness::cluster::{Cluster, WAIT_LIMIT};
use prefixd_harness::command_line::{ctl, ctl_ok};
use prefixd_harness::http::{has_policies_for, policies_for, push_policies};
use prefixd_harness::producer::Producer;
use prefixd_net::http_client::HttpClient;
use prefixd_proto::admin::ClearRequest;
use prefixd_simulator::engine::{self, Config};
use prefixd_simulator::model::Profile;
use prefixd_test_support::ports::reserve_addr;
use serde_json::{Value, json};
use std::time::Duration;

const CHAINS: u64 = 10;
/// Time for which a test watches for something that must not happen. A slow machine can only hide a fault.
const OBSERVATION: Duration = Duration::from_millis(700);

/// Starts a cluster, and reports [`CHAINS`] chains to its first node.
async fn filled_cluster(nodes: u32) -> (Cluster, Producer) {
    let mut cluster = Cluster::new(nodes, &[]);
    cluster.start().await;
    let producer = Producer::new(0);
    producer.report_all(&cluster, 0, 0..CHAINS).await;
    (cluster, producer)
}

/// Reports further chains to a node, and asserts that all running nodes then find the old and the new chains.
async fn assert_complete_and_writable(cluster: &Cluster, producer: &Producer, node: usize) {
    producer.report_all(cluster, node, CHAINS..2 * CHAINS).await;
    cluster.assert_digests_equal().await;
    assert_eq!(producer.assert_all_found(cluster).await as u64, 2 * CHAINS);
    cluster.assert_no_panic();
}

#[tokio::test]
async fn reports_survive_a_killed_leader() {
    let (cluster, producer) = filled_cluster(3).await;
    let leader = cluster.leader().await;
    cluster.nodes[leader].kill();
    assert_complete_and_writable(&cluster, &producer, (leader + 1) % 3).await;
}

#[tokio::test]
async fn reports_survive_a_restart_of_all_nodes() {
    let (mut cluster, producer) = filled_cluster(3).await;
    let term = cluster.wait_ready().await[0].term;
    cluster.kill_all();
    assert!(cluster.start().await[0].term > term, "the leader has resumed its term");
    assert_complete_and_writable(&cluster, &producer, 0).await;
}

#[tokio::test]
async fn reports_survive_an_upgrade_in_place() {
    let (mut cluster, producer) = filled_cluster(1).await;
    cluster.upgrade(0).await;
    cluster.wait_ready().await;
    assert_complete_and_writable(&cluster, &producer, 0).await;
}

#[tokio::test]
async fn a_restore_into_a_running_cluster_replaces_policies_and_only_adds_entries() {
    let (cluster, saved) = filled_cluster(1).await;
    let node = &cluster.nodes[0];
    let file = cluster.root().join("index.pfbk").display().to_string();
    push_policies(&node.host, &policies_for("saved")).await.unwrap();
    ctl_ok(&cluster, 0, &["backup", &file]).await;
    node.admin().clear(ClearRequest { confirmed: true, ..Default::default() }).await.unwrap();
    push_policies(&node.host, &policies_for("later")).await.unwrap();
    let later = Producer::new(1);
    later.report_all(&cluster, 0, 0..CHAINS).await;

    let bytes = std::fs::read(&file).unwrap();
    std::fs::write(&file, &bytes[..bytes.len() - 1]).unwrap();
    ctl(&cluster, 0, &["restore", &file, "--yes"]).await.assert_refused(&["incomplete"]);
    std::fs::write(&file, bytes).unwrap();
    ctl(&cluster, 0, &["restore", &file]).await;
    assert!(has_policies_for(node, "later").await);
    assert_eq!(saved.mismatches(&cluster).await.len() as u64, CHAINS);

    ctl_ok(&cluster, 0, &["restore", &file, "--yes"]).await;
    assert!(has_policies_for(node, "saved").await && !has_policies_for(node, "later").await);
    saved.assert_all_found(&cluster).await;
    later.assert_all_found(&cluster).await;
}

#[tokio::test]
async fn a_restored_backup_has_the_reports() {
    let (old, producer) = filled_cluster(1).await;
    let file = old.root().join("index.pfbk").display().to_string();
    ctl_ok(&old, 0, &["backup", &file]).await;
    old.kill_all();

    let mut new = Cluster::new(1, &[]);
    durability::run_before_power_loss(&mut new.nodes[0], &["restore", &file, "--node-name", "n0"]).await;
    new.start().await;
    assert_complete_and_writable(&new, &producer, 0).await;
}

/// Sends a chat through a proxy, and returns the answer.
async fn chat(proxy: &str, messages: &[Value]) -> Value {
    let body = json!({"model": "m", "messages": messages, "max_tokens": 4}).to_string();
    let url = proxy.parse().unwrap();
    let response = HttpClient::default().post(&url, "/v1/chat/completions", body).send(WAIT_LIMIT).await.unwrap();
    assert!(response.status.is_success(), "{response:?}");
    serde_json::from_slice(&response.body).unwrap()
}

#[tokio::test]
async fn a_proxied_conversation_returns_to_its_cache() {
    let engines = [reserve_addr(), reserve_addr()];
    for addr in engines {
        let config = Config { addr, model: "m".into(), profile: Profile::from_rates(1_000_000, 1_000_000, 200) };
        tokio::spawn(engine::bind(&config).await.unwrap());
    }
    let proxy = reserve_addr().to_string();
    let engines_flag = format!("--engines={},{}", engines[0], engines[1]);
    let mut cluster = Cluster::new(1, &[&engines_flag, &format!("--proxy-addr={proxy}")]);
    cluster.start().await;

    let mut messages = vec![json!({"role": "user", "content": "word ".repeat(2_000)})];
    let first = chat(&proxy, &messages).await;
    messages.push(first["choices"][0]["message"].clone());
    messages.push(json!({"role": "user", "content": "Why?"}));
    let second = chat(&proxy, &messages).await;
    let first_tokens = first["usage"]["prompt_tokens"].as_f64().unwrap();
    let cached_tokens = second["usage"]["prompt_tokens_details"]["cached_tokens"].as_f64().unwrap();
    assert!(cached_tokens > 0.9 * first_tokens, "{second}");
    cluster.assert_no_panic();
}
