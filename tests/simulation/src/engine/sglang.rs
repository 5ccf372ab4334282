//! The pages of SGLang 1.0 without `--enable-metrics`, for the engines that use its separate prefill.

use super::Engine;
use super::behavior::Connector;
use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::get;
use serde_json::{Value, json};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// Pages of the base engine that SGLang doesn't have.
const VLLM_PAGES: [&str; 3] = ["/version", "/kv_event_sources", "/metrics"];

pub(super) fn pages() -> axum::Router<Arc<Engine>> {
    let mut pages = axum::Router::<Arc<Engine>>::new()
        .route("/ready", get(async || ()))
        .route("/v1/loads", get(loads))
        .route("/server_info", get(server_info));
    for path in VLLM_PAGES {
        pages = pages.route(path, get(async || StatusCode::NOT_FOUND));
    }
    pages
}

async fn loads(State(engine): State<Arc<Engine>>) -> Json<Value> {
    let profile = &engine.base.config.profile;
    let scheduler = &engine.base.batch.lock().scheduler;
    let totals = scheduler.totals();
    let is_prefill = engine.behavior.connector == Some(Connector::SglangPrefill);
    let unpaired = if is_prefill { engine.metrics.deferred.load(Relaxed) } else { 0 };
    let load = json!({
        "num_running_reqs": scheduler.running().count(),
        "num_waiting_reqs": scheduler.waiting().count() as u64 + unpaired,
        "disaggregation": {"prefill_bootstrap_queue_reqs": unpaired},
        "num_used_tokens": scheduler.running_tokens(),
        "max_total_num_tokens": profile.cache_tokens,
        "max_running_requests": profile.slots,
        "total_prefill_steps": 0,
        "decode_moments": [totals.steps, totals.generated_tokens],
    });
    Json(json!({"process_start_time": engine.base.started_at, "loads": [load]}))
}

async fn server_info(State(engine): State<Arc<Engine>>) -> Json<Value> {
    let mode = if engine.behavior.connector == Some(Connector::SglangPrefill) { "prefill" } else { "decode" };
    let port = engine.side_channel.as_ref().map(|channel| channel.addr.port());
    let events = engine.base.event_ports.map(|[events, replay]| {
        json!({"endpoint_port_base": events, "replay_endpoint_port_base": replay, "block_size": engine.block_tokens()})
    });
    Json(json!({"disaggregation_mode": mode, "disaggregation_bootstrap_port": port, "kv_events": events}))
}
