//! The HTTP API of the engine.

use super::answer::Api;
use super::generation::{Generation, Task};
use super::{DECODE_TIME_HEADER, Engine, text};
use axum::Json;
use axum::body::Body;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use futures::channel::mpsc;
use futures::{StreamExt, future, stream};
use serde::Serialize;
use serde_json::{Value, json};
use std::io;
use std::sync::Arc;
use tokio::time::Instant;

/// Size limit of a request.
pub const MAX_BODY_BYTES: usize = 64 << 20;
/// The path of each API that generates text.
pub const APIS: [(&str, Api); 4] = [
    ("/v1/completions", Api::Completions),
    ("/v1/chat/completions", Api::Chat),
    ("/v1/responses", Api::Responses),
    ("/v1/messages", Api::Messages),
];

/// Returns the routes of an engine.
pub fn routes(engine: Arc<Engine>) -> axum::Router {
    let mut routes = axum::Router::<Arc<Engine>>::new()
        .route("/readyz", get(async || "ready\n"))
        .route("/health", get(async || ()))
        .route("/version", get(async || Json(json!({"version": env!("CARGO_PKG_VERSION")}))))
        .route("/v1/models", get(models))
        .route("/kv_event_sources", get(event_sources))
        .route("/metrics", get(metrics))
        .route("/tokenize", post(tokenize));
    for (path, api) in APIS {
        let handler =
            move |State(engine): State<Arc<Engine>>, Json(request): Json<Value>| generate(engine, api, request);
        routes = routes.route(path, post(handler));
    }
    routes.layer(DefaultBodyLimit::max(MAX_BODY_BYTES)).with_state(engine)
}

/// Returns the page `/v1/models`.
pub async fn models(State(engine): State<Arc<Engine>>) -> Json<Value> {
    let model = json!({"id": engine.config.model, "object": "model", "owned_by": "simulated", "max_model_len": null});
    Json(json!({"object": "list", "data": [model]}))
}

async fn event_sources(State(engine): State<Arc<Engine>>) -> Json<Value> {
    let Some(ports) = engine.event_ports else { return Json(json!({})) };
    let [events, replay] = ports.map(|port| format!("tcp://*:{port}"));
    let source =
        json!({"enable_kv_cache_events": true, "publisher": "zmq", "endpoint": events, "replay_endpoint": replay});
    Json(json!({"0": source}))
}

/// Returns the page `/metrics`.
pub async fn metrics(State(engine): State<Arc<Engine>>) -> String {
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
    page
}

/// The response of `/tokenize`.
#[derive(Serialize)]
struct Tokenized {
    count: usize,
    tokens: Vec<u32>,
}

async fn tokenize(Json(request): Json<Value>) -> Json<Tokenized> {
    let tokens = text::prompt(&request);
    Json(Tokenized { count: tokens.len(), tokens })
}

/// Answers a request of any API.
async fn generate(engine: Arc<Engine>, api: Api, request: Value) -> Response {
    let task = Task::parse(&engine, &request);
    if task.model != engine.config.model {
        let status = StatusCode::NOT_FOUND;
        let message = format!("The model `{}` does not exist.", task.model);
        return (status, Json(api.error(status, &message))).into_response();
    }
    let mut generation = Generation::new(engine, api, task);
    if request["stream"] == true {
        return event_stream(move |sender| async move {
            sender.send(generation.answer.early_events());
            generation.prefill().await;
            stream_answer(&mut generation, &sender).await;
        });
    }
    generation.prefill().await;
    whole_answer(&mut generation).await.into_response()
}

/// Waits for the rest of an answer after its prefill, and returns the header and the body of the response.
pub async fn whole_answer(generation: &mut Generation) -> ([(&'static str, String); 1], Json<Value>) {
    let first_token_at = Instant::now();
    while generation.next_words().await.is_some() {}
    let body = generation.answer.body(&generation.text());
    ([(DECODE_TIME_HEADER, first_token_at.elapsed().as_micros().to_string())], Json(body))
}

/// Sends the events of an answer after its prefill.
pub async fn stream_answer(generation: &mut Generation, sender: &EventSender) {
    sender.send(generation.answer.opening_events());
    while let Some(words) = generation.next_words().await {
        sender.send(generation.answer.text_event(&words));
    }
    let text = generation.text();
    sender.send(generation.answer.closing_events(&text));
}

/// Returns a response whose body runs the future of `write` while it is read. Dropping the body drops the future.
pub fn event_stream<F>(write: impl FnOnce(EventSender) -> F) -> Response
where
    F: Future<Output = ()> + Send + 'static,
{
    // The channel holds the events of at most one answer.
    let (sender, events) = mpsc::unbounded::<io::Result<String>>();
    let work = stream::once(write(EventSender(sender))).filter_map(|()| future::ready(None));
    ([(CONTENT_TYPE, "text/event-stream")], Body::from_stream(stream::select(events, work))).into_response()
}

/// Writes the body of an [`event_stream`]. Sending can't fail, because the receiver is part of the same body.
pub struct EventSender(mpsc::UnboundedSender<io::Result<String>>);

impl EventSender {
    /// Sends some events.
    pub fn send(&self, events: String) {
        if !events.is_empty() {
            _ = self.0.unbounded_send(Ok(events));
        }
    }

    /// Breaks the connection after the events that were sent.
    pub fn fail(&self, error: io::Error) {
        _ = self.0.unbounded_send(Err(error));
    }
}
