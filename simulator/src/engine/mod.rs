//! An engine that computes nothing, with the HTTP API and the events of vLLM. For examples and tests without a model.

mod cache;
pub mod events;
mod text;

use axum::Json;
use axum::body::Body;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::header::CONTENT_TYPE;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use cache::PrefixCache;
use events::EventPublisher;
use futures::stream;
use prefixd_index::fingerprint;
use serde_json::{Value, json};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::net::TcpListener;
use tokio::sync::Mutex;

/// Tokens of a block.
const BLOCK: usize = 16;
/// Tokens of an answer unless the request says otherwise.
const ANSWER_TOKENS: u64 = 16;
const MAX_ANSWER_TOKENS: u64 = 4_096;
const MAX_BODY_BYTES: usize = 64 << 20;

/// Model, size and speed of an engine.
#[derive(Clone, Debug)]
pub struct Config {
    /// Address of the HTTP API. The events are published on free ports of the same host.
    pub addr: SocketAddr,
    /// Name of the model.
    pub model: String,
    /// Size of the KV cache in tokens.
    pub cache_tokens: usize,
    /// Prompt tokens that the engine computes in a second.
    pub prefill_rate: u32,
    /// Answer tokens of each request in a second.
    pub decode_rate: u32,
}

struct Engine {
    model: String,
    capacity: usize,
    prefill_rate: f64,
    decode_rate: f64,
    started_at: f64,
    event_ports: [u16; 2],
    /// Held during a prefill. Requests wait for it in order.
    prefill_turn: Mutex<()>,
    cache: Mutex<(PrefixCache, EventPublisher)>,
    waiting: Arc<AtomicU64>,
    running: Arc<AtomicU64>,
    prompt_tokens: AtomicU64,
    cached_tokens: AtomicU64,
    answers: AtomicU64,
}

/// A request that counts as waiting or running until it ends or its client goes away.
struct Counted(Arc<AtomicU64>);

impl Counted {
    fn new(count: &Arc<AtomicU64>) -> Self {
        count.fetch_add(1, Relaxed);
        Self(Arc::clone(count))
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

/// Binds the ports of an engine, and returns the future that serves them.
///
/// # Errors
/// A port can't be bound.
pub async fn bind(config: &Config) -> io::Result<impl Future<Output = io::Result<()>> + Send + use<>> {
    let listener = TcpListener::bind(config.addr).await?;
    let any = format!("tcp://{}", SocketAddr::new(config.addr.ip(), 0));
    let publisher = EventPublisher::bind(&any, &any).await.map_err(io::Error::other)?;
    let engine = Engine {
        model: config.model.clone(),
        capacity: config.cache_tokens,
        prefill_rate: config.prefill_rate.into(),
        decode_rate: config.decode_rate.into(),
        started_at: SystemTime::now().duration_since(UNIX_EPOCH).map_or(0.0, |time| time.as_secs_f64()),
        event_ports: publisher.ports(),
        prefill_turn: Mutex::default(),
        cache: Mutex::new((PrefixCache::new(config.cache_tokens / BLOCK), publisher)),
        waiting: Arc::default(),
        running: Arc::default(),
        prompt_tokens: AtomicU64::default(),
        cached_tokens: AtomicU64::default(),
        answers: AtomicU64::default(),
    };
    let routes = axum::Router::new()
        .route("/readyz", get(async || "ready\n"))
        .route("/health", get(async || ""))
        .route("/version", get(async || Json(json!({"version": env!("CARGO_PKG_VERSION")}))))
        .route("/v1/models", get(models))
        .route("/kv_event_sources", get(event_sources))
        .route("/metrics", get(metrics))
        .route("/tokenize", post(tokenize))
        .route("/v1/completions", post(complete))
        .route("/v1/chat/completions", post(complete))
        .route("/v1/responses", post(complete))
        .route("/v1/messages", post(complete))
        .layer(DefaultBodyLimit::max(MAX_BODY_BYTES))
        .with_state(Arc::new(engine));
    Ok(axum::serve(listener, routes).into_future())
}

async fn models(State(engine): State<Arc<Engine>>) -> Json<Value> {
    Json(json!({"object": "list", "data": [{"id": engine.model, "object": "model", "owned_by": "simulated"}]}))
}

async fn event_sources(State(engine): State<Arc<Engine>>) -> Json<Value> {
    let [events, replay] = engine.event_ports.map(|port| format!("tcp://*:{port}"));
    let source =
        json!({"enable_kv_cache_events": true, "publisher": "zmq", "endpoint": events, "replay_endpoint": replay});
    Json(json!({"0": source}))
}

async fn metrics(State(engine): State<Arc<Engine>>) -> String {
    let used = engine.running.load(Relaxed) as f64 * 1_000.0 / engine.capacity.max(1) as f64;
    format!(
        "process_start_time_seconds {}\nvllm:num_requests_running {}\nvllm:num_requests_waiting {}\n\
         vllm:kv_cache_usage_perc {}\nvllm:prompt_tokens_total {prompts}\nvllm:prefix_cache_queries_total {prompts}\n\
         vllm:prefix_cache_hits_total {}\n\
         vllm:cache_config_info{{block_size=\"{BLOCK}\",kv_cache_size_tokens=\"{}\"}} 1\n",
        engine.started_at,
        engine.running.load(Relaxed),
        engine.waiting.load(Relaxed),
        used.min(1.0),
        engine.cached_tokens.load(Relaxed),
        engine.capacity,
        prompts = engine.prompt_tokens.load(Relaxed),
    )
}

async fn tokenize(Json(request): Json<Value>) -> Json<Value> {
    let tokens = text::prompt(&request);
    Json(json!({"count": tokens.len(), "tokens": tokens}))
}

/// Answers a request of any API. Only chats and completions can be streamed.
async fn complete(State(engine): State<Arc<Engine>>, uri: Uri, Json(request): Json<Value>) -> Response {
    if let Some(model) = request["model"].as_str().filter(|model| *model != engine.model) {
        let message = format!("The model `{model}` does not exist.");
        let error = json!({"error": {"message": message, "type": "NotFoundError", "param": "model", "code": 404}});
        return (StatusCode::NOT_FOUND, Json(error)).into_response();
    }
    let prompt = text::prompt(&request);
    let (cached, running) = engine.prefill(&prompt).await;
    let limit =
        ["max_tokens", "max_completion_tokens", "max_output_tokens"].iter().find_map(|name| request[name].as_u64());
    let count = limit.unwrap_or(ANSWER_TOKENS).min(MAX_ANSWER_TOKENS);
    let number = engine.answers.fetch_add(1, Relaxed);
    let words: Vec<String> = (0..count).map(|word| format!("w{}", number * MAX_ANSWER_TOKENS + word)).collect();
    let usage = json!({
        "prompt_tokens": prompt.len(), "completion_tokens": count, "total_tokens": prompt.len() as u64 + count,
        "prompt_tokens_details": {"cached_tokens": cached},
    });
    let is_chat = request["messages"].is_array();
    let pause = Duration::from_secs_f64(1.0 / engine.decode_rate);
    let model = engine.model.clone();
    if request["stream"] != true || !uri.path().ends_with("/completions") {
        tokio::time::sleep(pause * u32::try_from(count).unwrap_or(u32::MAX)).await;
        let text = words.join(" ");
        let (id, length) = (number.to_string(), prompt.len());
        engine.store_answer(prompt, &text).await;
        drop(running);
        let answer = match uri.path() {
            "/v1/messages" => json!({
                "id": id, "type": "message", "role": "assistant", "model": model, "stop_reason": "max_tokens",
                "content": [{"type": "text", "text": text}],
                "usage": {"input_tokens": length - cached, "cache_read_input_tokens": cached, "output_tokens": count},
            }),
            "/v1/responses" => json!({
                "id": format!("resp_{id}"), "object": "response", "model": model, "status": "completed",
                "output": [{"type": "message", "role": "assistant", "content": [{"type": "output_text", "text": text}]}],
                "usage": {"input_tokens": length, "input_tokens_details": {"cached_tokens": cached}, "output_tokens": count},
            }),
            _ if is_chat => json!({
                "id": id, "object": "chat.completion", "model": model, "usage": usage,
                "choices": [{"index": 0, "message": {"role": "assistant", "content": text}, "finish_reason": "length"}],
            }),
            _ => json!({
                "id": id, "object": "text_completion", "model": model, "usage": usage,
                "choices": [{"index": 0, "text": text, "finish_reason": "length"}],
            }),
        };
        return Json(answer).into_response();
    }
    let object = if is_chat { "chat.completion.chunk" } else { "text_completion" };
    let chunk = move |choices: Value, usage: Value| {
        let chunk =
            json!({"id": number.to_string(), "object": object, "model": model, "choices": choices, "usage": usage});
        format!("data: {chunk}\n\n")
    };
    let text = words.join(" ");
    let mut pieces: Vec<String> = words
        .iter()
        .map(|word| match is_chat {
            true => json!([{"index": 0, "delta": {"content": format!("{word} ")}, "finish_reason": null}]),
            false => json!([{"index": 0, "text": format!("{word} "), "finish_reason": null}]),
        })
        .map(|choices| chunk(choices, Value::Null))
        .collect();
    pieces.push(chunk(json!([]), usage) + "data: [DONE]\n\n");
    let last = pieces.len() - 1;
    let body = stream::unfold(
        (pieces.into_iter().enumerate(), Some((engine, prompt, text, running))),
        move |(mut pieces, mut end)| async move {
            let (at, piece) = pieces.next()?;
            if at > 0 {
                tokio::time::sleep(pause).await;
            }
            if at == last
                && let Some((engine, prompt, text, _running)) = end.take()
            {
                engine.store_answer(prompt, &text).await;
            }
            Some((Ok::<_, io::Error>(piece), (pieces, end)))
        },
    );
    ([(CONTENT_TYPE, "text/event-stream")], Body::from_stream(body)).into_response()
}

impl Engine {
    /// Computes a prompt after all earlier ones. Returns the number of tokens that were cached, and the running request.
    async fn prefill(&self, tokens: &[u32]) -> (usize, Counted) {
        let waiting = Counted::new(&self.waiting);
        let _turn = self.prefill_turn.lock().await;
        drop(waiting);
        let running = Counted::new(&self.running);
        let chain: Vec<u64> = fingerprint::chain(tokens, BLOCK).collect();
        // An engine always computes the last token.
        let found = self.cache.lock().await.0.cached_prefix(&chain);
        let cached = found.min(tokens.len().saturating_sub(1) / BLOCK) * BLOCK;
        let duration = Duration::from_secs_f64((tokens.len() - cached) as f64 / self.prefill_rate);
        tokio::time::sleep(duration).await;
        store(&mut *self.cache.lock().await, tokens, &chain).await;
        self.prompt_tokens.fetch_add(tokens.len() as u64, Relaxed);
        self.cached_tokens.fetch_add(cached as u64, Relaxed);
        (cached, running)
    }

    /// Adds an answer to the cache.
    async fn store_answer(&self, mut tokens: Vec<u32>, answer: &str) {
        tokens.extend(text::words(answer));
        let chain: Vec<u64> = fingerprint::chain(&tokens, BLOCK).collect();
        store(&mut *self.cache.lock().await, &tokens, &chain).await;
    }
}

/// Stores the blocks of a prompt, and sends the events.
async fn store((cache, publisher): &mut (PrefixCache, EventPublisher), tokens: &[u32], chain: &[u64]) {
    let served = cache.serve(chain);
    if !served.evicted.is_empty() {
        publisher.remove(&served.evicted).await;
    }
    let new = served.hit_blocks..served.cached_blocks;
    if let (false, Some(names), Some(tokens)) =
        (new.is_empty(), chain.get(new.clone()), tokens.get(new.start * BLOCK..new.end * BLOCK))
    {
        let parent = new.start.checked_sub(1).and_then(|parent| chain.get(parent)).copied();
        publisher.store(parent, names, tokens).await;
    }
}
