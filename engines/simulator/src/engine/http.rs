//! The HTTP API of the engine.

use super::answer::{Answer, Api, INTERNAL_ERROR};
use super::behavior::Fault;
use super::generation::{Generation, Task};
use super::transfer::{self, Transfer};
use super::{DECODE_TIME_HEADER, Engine, MAX_ANSWER_TOKENS, sglang, text};
use crate::model::Sequence;
use axum::Json;
use axum::body::Body;
use axum::extract::{DefaultBodyLimit, Request, State};
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::map_request_with_state;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use futures::channel::mpsc;
use futures::{StreamExt, future, stream};
use prefixd_net::environment;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use tokio::time::Instant;

/// Tokens of an answer unless the request says otherwise.
const ANSWER_TOKENS: usize = 16;
const MAX_BODY_BYTES: usize = 64 << 20;
const EVENT_STREAM: &str = "text/event-stream";

/// Returns the routes of an engine.
pub(super) fn routes(engine: Arc<Engine>) -> axum::Router {
    let generation = |api: Api| {
        post(move |State(engine): State<Arc<Engine>>, headers: HeaderMap, Json(request): Json<Value>| {
            generate(engine, api, headers, request)
        })
    };
    let own_pages = if engine.is_sglang() { sglang::pages() } else { vllm_pages() };
    own_pages
        .route("/readyz", get(async || "ready\n"))
        .route("/health", get(health))
        .route("/v1/models", get(models))
        .route("/tokenize", post(tokenize))
        .route("/v1/completions", generation(Api::Completions))
        .route("/v1/chat/completions", generation(Api::Chat))
        .route("/v1/responses", generation(Api::Responses))
        .route("/v1/messages", generation(Api::Messages))
        .layer(DefaultBodyLimit::max(MAX_BODY_BYTES))
        .layer(map_request_with_state(Arc::clone(&engine), wait_while_frozen))
        .with_state(engine)
}

fn vllm_pages() -> axum::Router<Arc<Engine>> {
    axum::Router::new()
        .route("/version", get(async || Json(json!({"version": env!("CARGO_PKG_VERSION")}))))
        .route("/kv_event_sources", get(event_sources))
        .route("/metrics", get(metrics))
        .route("/server_info", get(server_info))
}

async fn wait_while_frozen(State(engine): State<Arc<Engine>>, request: Request) -> Request {
    engine.control.wait_for_end_of(Fault::Frozen).await;
    request
}

/// Returns the names of the adapters that the engine serves now.
fn loaded_adapters(engine: &Engine) -> &[String] {
    if engine.control.fault() == Some(Fault::AdapterUnloaded) {
        return &[];
    }
    &engine.behavior.adapters
}

async fn health(State(engine): State<Arc<Engine>>) {
    drop(engine.page_lock.lock().await);
}

async fn models(State(engine): State<Arc<Engine>>) -> Response {
    if engine.control.fault() == Some(Fault::Status(StatusCode::UNAUTHORIZED)) {
        return (StatusCode::UNAUTHORIZED, Json(json!({"error": "Unauthorized"}))).into_response();
    }
    let model = &engine.config.model;
    let context = engine.behavior.context_tokens;
    let mut models = vec![json!({"id": model, "object": "model", "owned_by": "simulated", "max_model_len": context})];
    for adapter in loaded_adapters(&engine) {
        models.push(json!({
            "id": adapter, "object": "model", "owned_by": "simulated", "parent": model, "max_model_len": null,
        }));
    }
    Json(json!({"object": "list", "data": models})).into_response()
}

async fn event_sources(State(engine): State<Arc<Engine>>) -> Json<Value> {
    let Some(ports) = engine.event_ports else { return Json(json!({})) };
    let [events, replay] = ports.map(|port| format!("tcp://*:{port}"));
    let source =
        json!({"enable_kv_cache_events": true, "publisher": "zmq", "endpoint": events, "replay_endpoint": replay});
    Json(json!({"0": source}))
}

/// vLLM has this page only in its development mode, which the guides to priorities and connectors ask for.
async fn server_info(State(engine): State<Arc<Engine>>) -> Result<Json<Value>, StatusCode> {
    let has_priorities = engine.config.profile.has_priorities;
    let connector = transfer::config(&engine);
    if connector.is_none() && !has_priorities {
        return Err(StatusCode::NOT_FOUND);
    }
    let policy = if has_priorities { "priority" } else { "fcfs" };
    Ok(Json(json!({"vllm_config": {"scheduler_config": {"policy": policy}, "kv_transfer_config": connector}})))
}

async fn metrics(State(engine): State<Arc<Engine>>) -> String {
    drop(engine.page_lock.lock().await);
    let profile = &engine.config.profile;
    let scheduler = &engine.batch.lock().scheduler;
    let totals = scheduler.totals();
    let usage = (scheduler.running_tokens() as f64 / profile.cache_tokens.max(1) as f64).min(1.0);
    let mut page = format!(
        "process_start_time_seconds {}\n\
         vllm:kv_cache_usage_perc {usage}\n\
         vllm:cache_config_info{{block_size=\"{}\",kv_cache_size_tokens=\"{}\"}} 1\n",
        engine.started_at, profile.block_tokens, profile.cache_tokens
    );
    for (name, value) in [
        ("num_requests_running", scheduler.running().count() as u64),
        ("num_requests_waiting", scheduler.waiting().count() as u64),
        ("prompt_tokens_total", totals.prompt_tokens),
        ("generation_tokens_total", totals.generated_tokens),
        ("prefix_cache_queries_total", totals.queried_tokens),
        ("prefix_cache_hits_total", totals.hit_tokens),
        ("num_preemptions_total", totals.preemptions),
        ("iteration_tokens_total_count", totals.steps),
    ] {
        page += &format!("vllm:{name} {value}\n");
    }
    if !engine.behavior.adapters.is_empty() {
        page += &format!(
            "vllm:lora_requests_info{{max_lora=\"{}\",running_lora_adapters=\"{}\",waiting_lora_adapters=\"{}\"}} {}\n",
            profile.adapter_places,
            adapter_list(scheduler.running().map(|(sequence, _)| sequence)),
            adapter_list(scheduler.waiting()),
            environment::unix_time().as_secs_f64(),
        );
    }
    page + &transfer::metrics(&engine)
}

/// Returns the adapters of some sequences, separated by commas.
fn adapter_list<'s>(sequences: impl Iterator<Item = &'s Sequence>) -> String {
    let names: BTreeSet<&str> = sequences.filter_map(|sequence| sequence.adapter.as_deref()).collect();
    Vec::from_iter(names).join(",")
}

async fn tokenize(Json(request): Json<Value>) -> Json<Value> {
    let tokens = text::prompt(&request);
    Json(json!({"count": tokens.len(), "tokens": tokens}))
}

/// Answers a request of any API.
async fn generate(engine: Arc<Engine>, api: Api, headers: HeaderMap, request: Value) -> Response {
    let model = request["model"].as_str().unwrap_or(&engine.config.model).to_owned();
    let is_stream = request["stream"] == true;
    let prompt = text::prompt(&request);
    let prompt_tokens = prompt.len();
    let transfer = Transfer::parse(engine.behavior.connector, &request);
    if engine.is_sglang() && transfer.room.is_none() && transfer.source.is_none() {
        let status = StatusCode::BAD_REQUEST;
        return (status, Json(api.error(status, "The request has no bootstrap room."))).into_response();
    }
    let answer_tokens = if transfer.room.is_some() { 1 } else { answer_tokens(&request) };
    let keeps_blocks = transfer.keeps_blocks;

    if let Some(Refusal { status, message }) = refusal(&engine, &model, prompt_tokens, answer_tokens) {
        if answer_tokens > 1 {
            engine.control.count().refused += 1;
        }
        if is_stream && engine.control.fault() == Some(Fault::ErrorEvent) {
            return ([(CONTENT_TYPE, EVENT_STREAM)], api.error_stream(status, &message)).into_response();
        }
        return (status, Json(api.error(status, &message))).into_response();
    }

    let adapter = (model != engine.config.model).then(|| model.as_str().into());
    let priority = headers.get("x-vllm-priority").and_then(|value| value.to_str().ok()?.parse().ok()).unwrap_or(0);
    let is_fatal = engine.behavior.fatal_word.as_ref().is_some_and(|word| request.to_string().contains(word));
    let task = Task { prompt, answer_tokens, adapter, priority, is_fatal, transfer };
    let mut generation = Generation::new(Arc::clone(&engine), task);
    let mut answer = Answer::new(api, generation.number as u64, model, prompt_tokens, answer_tokens);
    if is_stream {
        return ([(CONTENT_TYPE, EVENT_STREAM)], stream_body(generation, answer)).into_response();
    }
    let Ok(cached_tokens) = generation.prefill().await else {
        let status = StatusCode::INTERNAL_SERVER_ERROR;
        return (status, Json(api.error(status, INTERNAL_ERROR))).into_response();
    };
    answer.cached_tokens = cached_tokens;
    let first_token_at = Instant::now();
    while generation.next_words().await.is_some() {}
    let mut body = answer.body(&generation.finish());
    if keeps_blocks {
        body["kv_transfer_params"] = transfer::offer_blocks(&engine, prompt_tokens, cached_tokens);
    }
    ([(DECODE_TIME_HEADER, first_token_at.elapsed().as_micros().to_string())], Json(body)).into_response()
}

/// Returns the length of the answer that a request asks for.
fn answer_tokens(request: &Value) -> usize {
    for name in ["max_tokens", "max_completion_tokens", "max_output_tokens", "min_tokens"] {
        if let Some(limit) = request[name].as_u64() {
            return limit.clamp(1, MAX_ANSWER_TOKENS as u64) as usize;
        }
    }
    ANSWER_TOKENS
}

/// The reason why a request gets no answer.
struct Refusal {
    status: StatusCode,
    message: String,
}

/// Returns the reason to refuse a request, if there is one.
fn refusal(engine: &Engine, model: &str, prompt_tokens: usize, answer_tokens: usize) -> Option<Refusal> {
    match engine.control.fault() {
        Some(Fault::Status(status)) => return Some(Refusal { status, message: "The request was refused.".to_owned() }),
        Some(Fault::ErrorEvent) => {
            let message = "The request queue is full.".to_owned();
            return Some(Refusal { status: StatusCode::SERVICE_UNAVAILABLE, message });
        }
        _ => {}
    }
    if model != engine.config.model && !loaded_adapters(engine).iter().any(|adapter| adapter == model) {
        let message = format!("The model `{model}` does not exist.");
        return Some(Refusal { status: StatusCode::NOT_FOUND, message });
    }
    if let Some(context) = engine.behavior.context_tokens
        && prompt_tokens + answer_tokens > context
    {
        let message = format!(
            "This model's maximum context length is {context} tokens. However, you requested {answer_tokens} output \
             tokens and your prompt contains {prompt_tokens} input tokens."
        );
        return Some(Refusal { status: StatusCode::BAD_REQUEST, message });
    }
    None
}

/// Returns a body that runs a generation while it is read. Dropping the body cancels the generation.
fn stream_body(mut generation: Generation, mut answer: Answer) -> Body {
    // The channel holds the events of at most `MAX_ANSWER_TOKENS` words.
    let (sender, events) = mpsc::unbounded::<io::Result<String>>();
    let work = async move {
        let send = |events: String| {
            if !events.is_empty() {
                // The receiver is part of the same body, so it lives as long as this future.
                _ = sender.unbounded_send(Ok(events));
            }
        };
        send(answer.early_events());
        let Ok(cached_tokens) = generation.prefill().await else {
            _ = sender.unbounded_send(answer.failure_events().ok_or_else(|| io::Error::other(INTERNAL_ERROR)));
            return;
        };
        answer.cached_tokens = cached_tokens;
        send(answer.opening_events());
        while let Some(words) = generation.next_words().await {
            send(answer.text_event(&words));
        }
        let text = generation.finish();
        send(answer.closing_events(&text));
    };
    let work = stream::once(work).filter_map(|()| future::ready(None));
    Body::from_stream(stream::select(events, work))
}
