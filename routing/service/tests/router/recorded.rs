//! Replays conversations that were recorded from vLLM through a sidecar's reporter and a node. Before each request, the
//! node must predict the engine's own count of cached tokens to within one block. `../data/README.md` describes the file.

use super::gateway::post_json;
use super::*;
use axum::Json;
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::routing::any;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use flate2::read::GzDecoder;
use prefixd_kinds::{Kind, Pages};
use prefixd_proto::engine::engine_reports_client::EngineReportsClient;
use prefixd_sidecar::decode::decode;
use prefixd_sidecar::reporter::{Identity, REPORT_INTERVAL, Reporter, Step};
use prefixd_sidecar::subscription::{Position, Update};
use prefixd_test_support::stub_engine::StubEngine;
use serde_json::{Value, json};
use std::io::{BufRead, BufReader};
use std::sync::Arc;

/// Interval at which a node reads the registrations.
const POOL_REFRESH: Duration = Duration::from_millis(100);

/// Answers the `/render` paths for the recorded bodies.
async fn render(State(case): State<Arc<Value>>, uri: Uri, body: bytes::Bytes) -> Result<Json<Value>, StatusCode> {
    let path = uri.path().strip_suffix("/render").ok_or(StatusCode::NOT_FOUND)?;
    let mut body: Value = serde_json::from_slice(&body).unwrap();
    body.as_object_mut().unwrap().remove("mm_payload");
    let is_it = |step: &&Value| step["path"] == path && step["body"] == body;
    let step = case["steps"].as_array().unwrap().iter().find(is_it).ok_or(StatusCode::BAD_REQUEST)?;
    let answer = json!({"token_ids": step["prompt_token_ids"], "features": step["features"]});
    Ok(Json(if path == "/v1/completions" { json!([answer]) } else { answer }))
}

/// Sends everything that a reporter has to say.
async fn flush(server: &Server, reporter: &mut Reporter, now: &mut Instant) {
    let mut client = EngineReportsClient::new(server.channel().await);
    *now += REPORT_INTERVAL;
    loop {
        match reporter.next(*now) {
            Step::Register(request) => {
                reporter.on_registered(client.register(*request).await.unwrap().get_ref());
                tokio::time::sleep(POOL_REFRESH).await;
            }
            Step::Report(report) => _ = client.report(*report).await.unwrap(),
            Step::Wait(_) => return,
        }
    }
}

/// Plays a case under a tenant of its own. Returns the wrong predictions.
async fn play(server: &Server, case: Value) -> Vec<String> {
    let case = Arc::new(case);
    let tenant = case["name"].as_str().unwrap();
    let stub = StubEngine::start();
    stub.set_page("/v1/models", json!({"data": case["models"]}));
    stub.route_other_paths(any(render).with_state(Arc::clone(&case)));
    let pages = Pages::repeated(Kind::Vllm.profile().load_pages, case["metrics"].as_str().unwrap());
    let metrics = Kind::Vllm.load(&pages).unwrap();
    let mut now = Instant::now();
    let reporter = |rank| {
        let replica = wire::RegisteredReplica {
            block_tokens: metrics.ranks[&0].block_tokens,
            data_parallel_rank: rank,
            adapters: vec!["lora1".into()],
            ..super::gateway::engine(&format!("rank-{rank}"), &stub.address.to_string())
        };
        let mut reporter = Reporter::new(
            Identity { tenant_id: tenant.into(), model_id: "m".into(), replica, ..Identity::default() },
            now,
        );
        reporter.update(&Update::Current, now);
        reporter
    };
    let mut reporters: Vec<Reporter> = (0..case["ranks"].as_u64().unwrap() as u32).map(reporter).collect();
    let mut wrong = Vec::new();
    for step in case["steps"].as_array().unwrap() {
        if let Some(message) = step["message"].as_str() {
            let batch = decode(&BASE64_STANDARD.decode(message).unwrap()).unwrap();
            reporters[step["rank"].as_u64().unwrap() as usize].update(&Update::Events(batch, Position::default()), now);
            continue;
        }
        for reporter in &mut reporters {
            flush(server, reporter, &mut now).await;
        }
        let path = format!("/t/{tenant}/v1/route");
        let (_, answer) = post_json(server.bound.extension["route"], &path, step["body"].to_string()).await;
        let Some(cached) = step["cached_tokens"].as_u64() else { continue };
        let is_close =
            answer["matched_tokens"].as_u64().unwrap().abs_diff(cached) <= case["block_size"].as_u64().unwrap();
        if !is_close || !matches!(answer["reason"].as_str(), Some("cached_prefix" | "load")) {
            wrong.push(format!("{tenant}: the engine found {cached} tokens, but the node said {answer}"));
        }
    }
    wrong
}

#[tokio::test]
async fn predicts_what_vllm_finds_in_its_cache() {
    let server = start_node(&[("route_addr", "127.0.0.1:0")]).await;
    let cases = BufReader::new(GzDecoder::new(&include_bytes!("../data/engine-cases.jsonl.gz")[..]));
    let mut wrong = Vec::new();
    for case in cases.lines() {
        wrong.extend(play(&server, serde_json::from_str(&case.unwrap()).unwrap()).await);
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    server.stop().await;
}
