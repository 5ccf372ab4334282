//! The parts of the engine's HTTP API that its limits, faults and connector change.

use super::behavior::Fault;
use super::generation::AcceptedRequest;
use super::transfer::{self, Transfer};
use super::{Engine, ollama, sglang};
use axum::Json;
use axum::extract::{DefaultBodyLimit, Request, State};
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::map_request_with_state;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use prefixd_net::environment;
use prefixd_simulator::engine::Task;
use prefixd_simulator::engine::answer::{Answer, Api, DONE, named_event};
use prefixd_simulator::engine::http::{self as base, APIS, EventSender, MAX_BODY_BYTES};
use prefixd_simulator::model::Sequence;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// All that a client learns about a failed transfer or an exception.
const INTERNAL_ERROR: &str = "Internal server error";
/// Time that `/metrics` takes with [`Fault::LateMetrics`].
const METRICS_DELAY: Duration = Duration::from_millis(2_500);

/// Returns the routes of an engine. The base engine answers at all other paths.
pub(super) fn routes(engine: Arc<Engine>) -> axum::Router {
    let mut routes = if engine.is_sglang() {
        sglang::pages()
    } else if engine.behavior.is_ollama {
        ollama::pages()
    } else {
        vllm_pages()
    };
    for (path, api) in APIS {
        let handler = move |State(engine): State<Arc<Engine>>, headers: HeaderMap, Json(request): Json<Value>| {
            generate(engine, api, headers, request)
        };
        routes = routes.route(path, post(handler));
    }
    routes
        .route("/health", get(health))
        .route("/v1/models", get(models))
        .fallback_service(base::routes(Arc::clone(&engine.base)))
        .layer(DefaultBodyLimit::max(MAX_BODY_BYTES))
        .layer(map_request_with_state(Arc::clone(&engine), wait_while_frozen))
        .with_state(engine)
}

fn vllm_pages() -> axum::Router<Arc<Engine>> {
    axum::Router::new().route("/metrics", get(metrics)).route("/server_info", get(server_info))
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
    let model = &engine.base.config.model;
    let Json(list) = base::models(State(Arc::clone(&engine.base))).await;
    let mut models = vec![list["data"][0].clone()];
    models[0]["max_model_len"] = json!(engine.behavior.context_tokens);
    if engine.behavior.is_ollama {
        models[0]["owned_by"] = ollama::OWNER.into();
    }
    for adapter in loaded_adapters(&engine) {
        models.push(json!({
            "id": adapter, "object": "model", "owned_by": "simulated", "parent": model, "max_model_len": null,
        }));
    }
    Json(json!({"object": "list", "data": models})).into_response()
}

/// vLLM has this page only in its development mode, which the guides to priorities and connectors ask for.
async fn server_info(State(engine): State<Arc<Engine>>) -> Result<Json<Value>, StatusCode> {
    let has_priorities = engine.base.config.profile.has_priorities;
    let connector = transfer::config(&engine);
    if connector.is_none() && !has_priorities {
        return Err(StatusCode::NOT_FOUND);
    }
    let policy = if has_priorities { "priority" } else { "fcfs" };
    Ok(Json(json!({"vllm_config": {"scheduler_config": {"policy": policy}, "kv_transfer_config": connector}})))
}

async fn metrics(State(engine): State<Arc<Engine>>) -> String {
    drop(engine.page_lock.lock().await);
    if engine.control.fault() == Some(Fault::LateMetrics) {
        tokio::time::sleep(METRICS_DELAY).await;
    }
    let mut page = base::metrics(State(Arc::clone(&engine.base))).await;
    if !engine.behavior.adapters.is_empty() {
        let scheduler = &engine.base.batch.lock().scheduler;
        page += &format!(
            "vllm:lora_requests_info{{max_lora=\"{}\",running_lora_adapters=\"{}\",waiting_lora_adapters=\"{}\"}} {}\n",
            engine.base.config.profile.adapter_places,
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

/// Answers a request of any API.
async fn generate(engine: Arc<Engine>, api: Api, headers: HeaderMap, request: Value) -> Response {
    let mut task = Task::parse(&engine.base, &request);
    let is_stream = request["stream"] == true;
    let prompt_tokens = task.prompt.len();
    let transfer = Transfer::parse(engine.behavior.connector, &request);
    if engine.is_sglang() && transfer.room.is_none() && transfer.source.is_none() {
        let status = StatusCode::BAD_REQUEST;
        return (status, Json(api.error(status, "The request has no bootstrap room."))).into_response();
    }
    if transfer.room.is_some() {
        task.answer_tokens = 1;
    }
    let keeps_blocks = transfer.keeps_blocks;

    if let Some(Refusal { status, message }) = refusal(&engine, &request, &task) {
        if task.answer_tokens > 1 {
            engine.control.count().refused += 1;
        }
        if is_stream && engine.control.fault() == Some(Fault::ErrorEvent) {
            return ([(CONTENT_TYPE, "text/event-stream")], error_stream(api, status, &message)).into_response();
        }
        return (status, Json(api.error(status, &message))).into_response();
    }

    let priority = headers.get("x-vllm-priority").and_then(|value| value.to_str().ok()?.parse().ok()).unwrap_or(0);
    let mut accepted = AcceptedRequest::new(Arc::clone(&engine), api, task, transfer, priority);
    if has_word(&request, engine.behavior.fatal_word.as_deref()) {
        engine.fatal_requests.lock().insert(accepted.generation.number);
    }
    if is_stream {
        return base::event_stream(move |sender| stream(accepted, api, sender));
    }
    if accepted.prefill().await.is_err() {
        let status = StatusCode::INTERNAL_SERVER_ERROR;
        return (status, Json(api.error(status, INTERNAL_ERROR))).into_response();
    }
    let (header, Json(mut body)) = base::whole_answer(&mut accepted.generation).await;
    if keeps_blocks {
        let cached_tokens = accepted.generation.answer.cached_tokens;
        body["kv_transfer_params"] = transfer::offer_blocks(&engine, prompt_tokens, cached_tokens);
    }
    (header, Json(body)).into_response()
}

fn has_word(request: &Value, word: Option<&str>) -> bool {
    word.is_some_and(|word| request.to_string().contains(word))
}

/// The reason why a request gets no answer.
struct Refusal {
    status: StatusCode,
    message: String,
}

/// Returns the reason to refuse a request, if there is one.
fn refusal(engine: &Engine, request: &Value, task: &Task) -> Option<Refusal> {
    let (model, prompt_tokens, answer_tokens) = (task.model.as_str(), task.prompt.len(), task.answer_tokens);
    match engine.control.fault() {
        Some(Fault::Status(status)) => return Some(Refusal { status, message: "The request was refused.".to_owned() }),
        Some(Fault::ErrorEvent) => {
            let message = "The request queue is full.".to_owned();
            return Some(Refusal { status: StatusCode::SERVICE_UNAVAILABLE, message });
        }
        _ => {}
    }
    if has_word(request, engine.behavior.failing_word.as_deref()) {
        return Some(Refusal { status: StatusCode::INTERNAL_SERVER_ERROR, message: INTERNAL_ERROR.to_owned() });
    }
    if model != engine.base.config.model && !loaded_adapters(engine).iter().any(|adapter| adapter == model) {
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

/// Sends all events of a stream.
async fn stream(mut accepted: AcceptedRequest, api: Api, sender: EventSender) {
    sender.send(accepted.generation.answer.early_events());
    if accepted.prefill().await.is_ok() {
        base::stream_answer(&mut accepted.generation, &sender).await;
    } else {
        end_after_failed_transfer(api, &mut accepted.generation.answer, &sender);
    }
}

/// Sends the rest of a stream whose transfer has failed. The Responses API fails to serialize its own error.
fn end_after_failed_transfer(api: Api, answer: &mut Answer, sender: &EventSender) {
    let error = error_stream(api, StatusCode::INTERNAL_SERVER_ERROR, INTERNAL_ERROR);
    match api {
        Api::Completions | Api::Chat => sender.send(answer.opening_events() + &error),
        Api::Messages => sender.send(answer.message_start() + &error),
        Api::Responses => sender.fail(io::Error::other(INTERNAL_ERROR)),
    }
}

/// Returns a whole stream that has only an error.
fn error_stream(api: Api, status: StatusCode, message: &str) -> String {
    match api {
        Api::Completions | Api::Chat => format!("data: {}\n\n{DONE}", api.error(status, message)),
        Api::Messages => named_event("error", api.error(status, message)),
        Api::Responses => {
            named_event("error", json!({"code": "server_error", "message": message, "sequence_number": 0}))
        }
    }
}
