//! The steps of docs/measure-the-gain.md: simple policies, a recorded trace, and comparisons that lose
//! their command, a node or their engines.

use crate::operator::fleet::{Clients, ENGINE_KEY, State, set_state, start_engine};
use crate::proxy::{chat, message, with_proxies};
use prefixd_harness::cluster::Cluster;
use prefixd_harness::command_line::{ctl, prefixd};
use prefixd_simulator::engine::{self, Config};
use prefixd_simulator::model::Profile;
use prefixd_test_support::certs::TestFiles;
use prefixd_test_support::ports::reserve_addr;
use serde_json::Value;
use std::collections::BTreeSet;

/// Holds a conversation of six turns, and returns the number of its engines.
async fn engines_of_conversation(host: &str, topic: &str) -> usize {
    let mut messages = vec![message("user", &format!("{topic} ").repeat(500))];
    let mut engines = BTreeSet::new();
    for _ in 0..6 {
        let response = chat(host, &messages).await;
        engines.insert(response.headers()["x-prefixd-engine"].clone());
        axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap();
        messages.extend([message("assistant", "Yes."), message("user", &"Why? ".repeat(50))]);
    }
    engines.len()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_policy_reloads_and_a_recorded_trace_describes_answers_and_engines() {
    let addresses = [(); 3].map(|()| reserve_addr());
    let mut engines = tokio::task::JoinSet::new();
    for addr in addresses {
        let config = Config { addr, model: "m".into(), profile: Profile::from_rates(64_000, 100_000, 500) };
        engines.spawn(engine::bind(&config).await.unwrap());
    }
    let files = TestFiles::new();
    let trace = files.write("trace", "");
    let settings = files.write("settings", "routing = 'round-robin'");
    let mut cluster = with_proxies(1, &addresses.map(|address| address.to_string()));
    cluster.nodes[0].flags.extend([format!("--config={settings}"), format!("--record-trace={trace}")]);
    cluster.start().await;
    let host = &cluster.nodes[0].host;
    assert_eq!(engines_of_conversation(host, "confidential").await, 3);
    files.write("settings", "routing = 'round-robin,default=sticky'");
    cluster.wait_log("reloaded the settings file", 1).await;
    assert_eq!(engines_of_conversation(host, "other").await, 1);

    let read = || std::fs::read_to_string(&trace).unwrap();
    cluster.wait("the trace", async || (read().matches('\n').count() == 12).then_some(()).ok_or("too short")).await;
    assert!(read().contains(r#""output_length":40"#) && !read().contains("confidential"), "{}", read());
    let mut replayed = prefixd(&["replay", "--trace", &trace, "--fleet-sizes=3", "--json"]).await.json();
    let recording = &replayed["recording"];
    assert_eq!([&recording["engines"], &recording["cache_tokens"]], [3, 64_000], "{replayed}");
    let verdict = &replayed["verdict"];
    assert!(verdict["status"] == "withheld" && verdict.to_string().contains("several policies"), "{verdict}");
    let sized = prefixd(&["replay", "--trace", &trace, "--target-ttft=1h", "--target-tpot=1h"]).await.stdout;
    assert!(sized.contains("No verdict") && !sized.contains("combined"), "{sized}");
    let policies = replayed["fleets"][0]["policies"].take();
    let [round_robin, sticky] = [1, 3].map(|at| policies[at]["cached"].as_f64().unwrap());
    assert!(sticky > round_robin + 0.1, "{policies}");

    // The disk was full within a line, and the node restarts without a working engine.
    cluster.nodes[0].stop_cleanly().await;
    files.write("trace", &(read() + r#"{"timestamp":"#));
    engines.shutdown().await;
    cluster.start().await;
    assert!(chat(&cluster.nodes[0].host, &[message("user", "Hello")]).await.status().is_server_error());
    let warns = async || {
        let text = prefixd(&["replay", "--trace", &trace, "--fleet-sizes=1", "--engine-model=8b"]).await.text();
        let expected = ["1 invalid lines", "1 of 13 requests got no answer", "64000 tokens"];
        if expected.iter().all(|words| text.contains(words)) { Ok(()) } else { Err(text) }
    };
    cluster.wait("the warnings", warns).await;
}

async fn wait_for_report(cluster: &Cluster, node: usize, words: &str) -> Value {
    let attempt = async || {
        let output = ctl(cluster, node, &["compare", "--json"]).await;
        if output.stdout.contains(words) { Ok(output.stdout.parse().unwrap()) } else { Err(output.text()) }
    };
    cluster.wait(words, attempt).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_comparison_survives_its_command_and_its_node_and_ends_when_requests_fail() {
    let engines = [start_engine(State::Serving), start_engine(State::Serving)];
    let mut cluster = with_proxies(3, &engines.each_ref().map(|engine| engine.url()));
    cluster.start().await;
    let clients = Clients::start(&cluster, None);
    let start = ["compare", "--with=sticky", "--duration=500s", "--period=1s"];
    tokio::select! {
        output = ctl(&cluster, 0, &start) => panic!("{}", output.text()),
        _ = wait_for_report(&cluster, 1, "arrivals_us") => {}
    }
    ctl(&cluster, 1, &start).await.assert_refused(&["is running"]);
    let avoided = clients.avoid(0).await;
    cluster.nodes[0].kill();
    cluster.start().await;
    drop(avoided);
    let report = wait_for_report(&cluster, 0, r#""difference": ["#).await;
    assert!(!report.to_string().contains(ENGINE_KEY));
    clients.assert_served(&cluster).await;

    for engine in &engines {
        set_state(engine, State::Failing);
    }
    for node in 0..3 {
        assert_eq!(wait_for_report(&cluster, node, "requests failed").await["seconds_left"], 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_that_hang_end_a_comparison_and_appear_in_the_status() {
    let engine = start_engine(State::Serving);
    let mut cluster = with_proxies(1, &[engine.url()]);
    cluster.start().await;
    let hang = async {
        wait_for_report(&cluster, 0, "seconds_left").await;
        set_state(&engine, State::Hanging);
        let _clients = [(); 3].map(|()| Clients::start(&cluster, None));
        wait_for_report(&cluster, 0, "3 requests had no answer").await;
        ctl(&cluster, 0, &["status"]).await
    };
    let (compared, status) = tokio::join!(ctl(&cluster, 0, &["compare", "--with=sticky", "--duration=1h"]), hang);
    assert!(!compared.succeeded, "{}", compared.text());
    assert!(status.stdout.starts_with("DEGRADED: 3 of the last 3 requests"), "{}", status.text());
}
