//! Clusters without a router, whose producers aren't sidecars.

use super::deployment::{MODEL, TENANT, assert_names, start_engine};
use prefixd_harness::cluster::Cluster;
use prefixd_harness::command_line::{Output, prefixd};
use prefixd_test_support::certs::TestFiles;

/// Runs a command with the address of the first node.
async fn run(cluster: &Cluster, line: &str) -> Output {
    let server = format!("--server={}:9090", cluster.nodes[0].host);
    let words: Vec<&str> = line.split(' ').chain([server.as_str()]).collect();
    prefixd(&words).await
}

fn assert_passes(output: &Output, parts: &[&str]) {
    let text = output.text();
    assert!(output.succeeded && parts.iter().all(|part| text.contains(part)), "{parts:?} are not all in:\n{text}");
    for word in ["skipped", "proxy", "picker", "routed"] {
        assert!(!text.contains(word), "{word} is in:\n{text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn finds_the_names_of_an_index_and_looks_up_on_every_node() {
    let mut cluster = Cluster::new(3, &[]);
    cluster.start().await;
    assert_passes(&run(&cluster, "doctor").await, &["the index is empty", "lookups    ok answered by n"]);

    let report = "report --replica r --model m --scheme own --blocks 0a01,0a02";
    for names in ["--tenant acme --block-tokens 64", "--tenant short --block-tokens 16"] {
        assert!(run(&cluster, &format!("{report} {names}")).await.succeeded);
    }
    let output = run(&cluster, "doctor").await;
    let producers = "producers  ok tenant \"acme\", model \"m\": 2 prefixes of the hash scheme own";
    assert_passes(&output, &[producers, "warning: tenant \"short\"", "gate: minimum_matched_tokens"]);
    let found = output.stdout.lines().find(|line| line.contains("128 tokens is found")).unwrap_or_default();
    assert!(["n0", "n1", "n2", "over gRPC"].iter().all(|node| found.contains(node)), "{}", output.text());

    assert_names(&run(&cluster, "doctor --tenant amce").await, "producers", &["\"amce\"", "\"acme\" with \"m\""]);
    assert_names(&run(&cluster, "doctor --hash-scheme vllm").await, "producers", &["the hash scheme own"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn names_a_member_that_answers_no_lookup() {
    let mut cluster = Cluster::new(3, &[]);
    cluster.start().await;
    let follower = if cluster.leader().await == 2 { 1 } else { 2 };
    cluster.nodes[follower].kill();
    assert_passes(&run(&cluster, "doctor").await, &[&format!("no lookup was tried on the node port of n{follower}")]);
}

#[tokio::test(flavor = "multi_thread")]
async fn finds_the_tenant_of_a_token() {
    let files = TestFiles::new();
    let tokens = files.write("tokens", "secret acme\n");
    let token = files.write("token", "secret");
    let mut cluster = Cluster::new(1, &[&format!("--tenant-token-file={tokens}")]);
    cluster.start().await;
    let report = format!("report --replica r --tenant acme --blocks 0a --block-tokens 64 --token-file {token}");
    assert!(run(&cluster, &report).await.succeeded);
    assert_passes(&run(&cluster, &format!("doctor --token-file {token}")).await, &["is found by n0 and over gRPC"]);

    // The gRPC port is no node port, so nothing lists the tenants.
    let blind = run(&cluster, &format!("doctor --token-file {token} --admin {}:9090", cluster.nodes[0].host)).await;
    let parts = ["no node port is used", "warning: the token's tenant is unknown"];
    assert!(!blind.succeeded && parts.iter().all(|part| blind.stdout.contains(part)), "{}", blind.text());
}

#[tokio::test(flavor = "multi_thread")]
async fn sends_the_engine_key_only_to_the_engines_of_a_named_tenant() {
    let files = TestFiles::new();
    let key = files.write("key", "secret");
    let mut cluster = Cluster::new(1, &[]);
    cluster.start().await;
    let _engine = start_engine(&cluster, 0, TENANT, MODEL).await;
    let guessed = run(&cluster, &format!("doctor --engine-key-file {key}")).await.text();
    assert!(guessed.contains("were not inspected") && !guessed.contains("send events"), "{guessed}");
    let named = run(&cluster, &format!("doctor --engine-key-file {key} --tenant {TENANT}")).await.text();
    assert!(named.contains("send events"), "{named}");
}
