use super::*;
use crate::commands::sidecar::Args;
use crate::input::parse_flags;
use axum::http::StatusCode;
use prefixd_client::ClientConfig;
use prefixd_test_support::ports;
use prefixd_test_support::stub_engine::StubEngine;
use serde_json::{Value, json};
use std::sync::Arc;
use tokio::net::TcpListener;
use tonic::Status;

/// Pages of an engine by their paths, flags, and parts of the expected message.
type Case<'c> = (&'c [(&'static str, Value)], &'c [&'c str], &'c [&'c str]);

/// Serves pages of an engine, and returns its URL. Other pages don't exist.
fn serve(pages: &[(&'static str, Value)]) -> String {
    let engine = StubEngine::start();
    for (path, page) in pages {
        match page.as_str() {
            Some("401") => engine.set_status(path, StatusCode::UNAUTHORIZED),
            Some(text) => engine.set_page(path, text),
            None => engine.set_page(path, page),
        }
    }
    engine.url()
}

/// Checks an engine with these pages, and returns what is missing. There is no cluster.
async fn missing(pages: &[(&'static str, Value)], flags: &[&str]) -> String {
    let url = serve(pages);
    let settings =
        parse_flags::<Args>(&format!("--engine {url} {}", flags.join(" "))).unwrap().engines().unwrap().remove(0);
    let mut config = ClientConfig::new([ports::reserve_addr().to_string()]);
    config.attempts_max = 1;
    let checks = check_engine(&settings, &Client::new(config).unwrap()).await;
    checks
        .into_iter()
        .filter_map(|(_, result)| result.err())
        .map(|problem| format!("{} {}\n", problem.what, problem.cure))
        .collect()
}

fn models(owner: &str) -> (&'static str, Value) {
    ("/v1/models", json!({"data": [{"id": "m", "owned_by": owner}]}))
}

const METRICS: &str = "vllm:num_requests_running{engine=\"0\"} 0.0\n";

#[tokio::test]
async fn each_wrong_setting_of_an_engine_is_named_with_its_cure() {
    let vllm = r#"--kv-events-config '{"enable_kv_cache_events":true"#;
    let sglang = r#"--kv-events-config '{"publisher":"zmq""#;
    let closed = format!("tcp://{}", ports::reserve_addr());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let open = format!("tcp://{}", listener.local_addr().unwrap());
    let source =
        |endpoint: &str| json!({"0": {"enable_kv_cache_events": true, "publisher": "zmq", "endpoint": endpoint}});
    let metrics = ("/metrics", json!(METRICS));
    let cases: [Case<'_>; 8] = [
        // Events are off.
        (&[models("vllm"), metrics.clone(), ("/kv_event_sources", json!({}))], &[], &["sends no events", vllm]),
        (&[models("sglang"), ("/server_info", json!({}))], &[], &["sends no events", sglang, "--enable-metrics"]),
        // vLLM connects to an address without a *.
        (
            &[models("vllm"), metrics.clone(), ("/kv_event_sources", source(&closed))],
            &[],
            &["instead of listening", "must have a *", vllm],
        ),
        // Nothing listens on the port, or it is that of another program.
        (&[models("vllm"), metrics.clone()], &["--events", &closed], &["Connection refused", "a different port", vllm]),
        (&[models("vllm"), metrics.clone()], &["--events", &open], &["no KV cache events", vllm]),
        // The URL has the path of a page, or the engine wants a key.
        (&[("/other", json!({}))], &[], &["404", "without /v1"]),
        (&[("/v1/models", json!("401"))], &[], &["--engine-key-file"]),
        (&[("/v1/models", json!({"hello": 1}))], &[], &["is the URL correct"]),
    ];
    for (pages, flags, expected) in cases {
        let missing = missing(pages, flags).await;
        for part in expected {
            assert!(missing.contains(part), "{part:?} is not in:\n{missing}");
        }
    }
}

#[tokio::test]
async fn an_engine_without_an_address_is_a_warning() {
    let flags = format!("--engine {} --server node:9090", serve(&[models("vllm")]));
    let settings = parse_flags::<Args>(&flags).unwrap().engines().unwrap().remove(0);
    let client = Client::new(ClientConfig::new([ports::reserve_addr().to_string()])).unwrap();
    let checks = check_engine(&settings, &client).await;
    let is_warning = |check: &Check| matches!(&check.1, Ok(Outcome::Warning(problem)) if problem.what == NO_ADDRESS);
    assert!(checks.iter().any(is_warning));
}

#[test]
fn contradictions_to_other_engines_are_named() {
    let engine = |id: &str, address: &str, block_tokens| RegisteredReplica {
        replica_id: id.into(),
        address: address.into(),
        block_tokens,
        ..Default::default()
    };
    let others = [engine("a", "http://a", 16), engine("b", "http://b", 16)];
    assert_eq!(conflict(&engine("a", "http://a", 16), &others), None);
    assert_eq!(conflict(&engine("c", "http://c", 0), &others), None);
    assert!(conflict(&engine("a", "http://c", 16), &others).unwrap().cure.contains("--replica-id"));
    assert!(conflict(&engine("c", "http://c", 32), &others).unwrap().cure.contains("same block size"));
    assert!(conflict(&engine("a", "", 16), &others).unwrap().cure.contains("--replica-id"));
    assert_eq!(conflict(&engine("a", "http://a", 16), &[engine("a", "", 16)]), None);
    assert_eq!(conflict(&engine("a", "", 16), &[engine("a", "http://127.0.0.1:1", 16)]), None);
}

#[test]
fn a_wrong_token_and_a_wrong_address_need_other_flags() {
    let refused = |status: Status| Error::Refused { endpoint: Arc::from("node"), status: Box::new(status) };
    assert!(cluster_problem(&refused(Status::unauthenticated("no token"))).cure.contains("--token-file"));
    assert!(cluster_problem(&refused(Status::unimplemented(""))).cure.contains("--server"));
}
