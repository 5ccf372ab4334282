//! An engine whose responses the test writes itself, and a client of the proxy.

use axum::body::Body;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::StreamExt;
use parking_lot::Mutex;
use prefixd_harness::in_process::{Server, TIMEOUT, wait_until};
use prefixd_net::http_stream::StreamingClient;
use prefixd_test_support::certs::TestFiles;
use serde_json::{Value, json};
use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;

/// The metrics of an engine with a cache of 100,000 tokens.
const METRICS: &str =
    "vllm:num_requests_running 1\nvllm:cache_config_info{block_size=\"16\",kv_cache_size_tokens=\"100000\"} 1\n";
const PEER_METRICS: &str = "vllm:kv_offload_tiering_active_promotion_jobs{tier=\"1:p2p\"} 0\n";

/// A model without a limit of its context.
pub const LONG_MODEL: &str = "long";
/// A model whose engine lets short prefills pass by itself.
pub const SELF_ORDERING_MODEL: &str = "self-ordering";
/// Models whose engines have the tier `p2p`: at their own address, at that of a stranger, and without telling where.
pub const PEER_MODELS: [&str; 3] = ["peer", "foreign-peer", "silent-peer"];
/// A model whose engine accepts only the key `secret`.
pub const PRIVATE_MODEL: &str = "private";
/// A model whose engine is SGLang.
pub const SGLANG_MODEL: &str = "sglang";

/// A request that has reached an engine.
pub struct Arrival {
    pub engine: SocketAddr,
    /// Address of the proxy's connection.
    pub from: SocketAddr,
    pub request: Request,
    pub respond: oneshot::Sender<Response>,
}

impl Arrival {
    pub async fn body(&mut self) -> Bytes {
        bytes(std::mem::take(self.request.body_mut())).await
    }

    /// Reads the body, and answers.
    pub async fn answer(mut self, response: impl IntoResponse) {
        self.body().await;
        self.respond.send(response.into_response()).unwrap();
    }

    /// Answers with a stream of events, and returns the sender of its pieces.
    pub async fn stream(self) -> Pieces {
        let (pieces, body) = channel();
        self.answer(([("content-type", "text/event-stream")], body)).await;
        pieces
    }
}

/// Sender of a body.
pub type Pieces = mpsc::Sender<io::Result<Bytes>>;

pub fn channel() -> (Pieces, Body) {
    let (pieces, received) = mpsc::channel(1);
    (pieces, Body::from_stream(ReceiverStream::new(received)))
}

pub async fn bytes(body: Body) -> Bytes {
    axum::body::to_bytes(body, usize::MAX).await.unwrap()
}

pub async fn json(response: Response) -> Value {
    serde_json::from_slice(&bytes(response.into_body()).await).unwrap()
}

/// Reads a body until it has given this text.
pub async fn expect_text(body: &mut Body, text: &str) {
    let (mut pieces, mut read) = (std::mem::take(body).into_data_stream(), Vec::new());
    while read.len() < text.len() {
        read.extend(pieces.next().await.unwrap().unwrap());
    }
    assert_eq!(read, text.as_bytes());
    *body = Body::from_stream(pieces);
}

/// A node with a proxy, in front of engines.
pub struct Site {
    pub server: Server,
    pub engines: Vec<SocketAddr>,
    arrivals: mpsc::UnboundedReceiver<Arrival>,
    faults: Faults,
    metrics: MoreMetrics,
}

/// The engines that don't work.
type Faults = Arc<Mutex<HashMap<SocketAddr, Fault>>>;

#[derive(Copy, Clone, PartialEq)]
enum Fault {
    Crash,
    Hang,
}

/// Further metrics of each engine, and how often they have been read.
type MoreMetrics = Arc<Mutex<HashMap<SocketAddr, (String, usize)>>>;

/// State of one engine.
#[derive(Clone)]
struct Engine {
    address: SocketAddr,
    model: &'static str,
    arrived: mpsc::UnboundedSender<Arrival>,
    faults: Faults,
    metrics: MoreMetrics,
}

impl Site {
    /// Starts an engine for each `POOL=MODEL` or `MODEL`, and waits until the node has probed them.
    pub async fn start(models: &[&'static str], flags: &[(&str, &str)]) -> Self {
        let ((arrived, arrivals), mut engines, mut listed) = (mpsc::unbounded_channel(), Vec::new(), Vec::new());
        let faults = Faults::default();
        let metrics = MoreMetrics::default();
        for model in models {
            let (pool, model) = model.split_once('=').unwrap_or(("default", model));
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let engine = Engine {
                address,
                model,
                arrived: arrived.clone(),
                faults: Arc::clone(&faults),
                metrics: Arc::clone(&metrics),
            };
            let routes = axum::Router::new().fallback(answer).with_state(engine);
            tokio::spawn(
                axum::serve(listener, routes.into_make_service_with_connect_info::<SocketAddr>()).into_future(),
            );
            engines.push(address);
            listed.push(format!("{pool}={address}"));
        }
        let server =
            Server::start_with(&[&[("engines", &*listed.join(",")), ("proxy_addr", "127.0.0.1:0")], flags].concat())
                .await;
        let site = Self { server, engines, arrivals, faults, metrics };
        for engine in &site.engines {
            site.wait_for_condition(*engine, "healthy").await;
        }
        site
    }

    /// Waits until the node has found an engine in a condition.
    pub async fn wait_for_condition(&self, engine: SocketAddr, condition: &str) {
        let series =
            format!("prefixd_engine_condition{{tenant=\"default\",endpoint=\"{engine}\",condition=\"{condition}\"}}");
        wait_until(&series, async || self.server.metric(&series).await.is_some()).await;
    }

    /// Like [`Site::start`], with a token file and the key `secret` for the engines.
    pub async fn with_tokens(models: &[&'static str], tokens: &str, flags: &[(&str, &str)]) -> Self {
        let files = TestFiles::new();
        let tokens = files.write("tokens", tokens);
        let key = files.write("key", "secret");
        let own = [("tenant_token_file", &*tokens), ("engine_key_file", &*key), ("reload_interval", "1h")];
        Self::start(models, &[&own, flags].concat()).await
    }

    /// Sets further metrics of an engine, and waits until the node has read them so often.
    pub async fn show_metrics(&self, engine: SocketAddr, text: &str, readings: usize) {
        self.metrics.lock().insert(engine, (text.to_owned(), 0));
        wait_until("the readings", async || self.metrics.lock()[&engine].1 >= readings).await;
    }

    /// Lets the `/health` of an engine fail, as after the end of vLLM's core.
    pub fn crash(&self, engine: SocketAddr) {
        self.faults.lock().insert(engine, Fault::Crash);
    }

    /// Stops an engine from answering the node's own requests.
    pub fn hang(&self, engine: SocketAddr) {
        self.faults.lock().insert(engine, Fault::Hang);
    }

    /// Sends a request to the proxy, on a connection of its own.
    pub fn send(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: impl Into<Body>,
    ) -> JoinHandle<Response> {
        // The engines tell the requests of the test from those of the node by this header.
        let request = Request::builder().method(method).uri(path).header("x-test", "1");
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        let (proxy, request) = (self.server.bound.proxy.unwrap().into(), request.body(body.into()).unwrap());
        tokio::spawn(async move { StreamingClient::default().send(&proxy, request).await.unwrap() })
    }

    /// Sends a chat for a model.
    pub fn chat(&self, model: &str, headers: &[(&str, &str)]) -> JoinHandle<Response> {
        let body = json!({"model": model, "messages": [{"role": "user", "content": "Hello"}]});
        self.send("POST", "/v1/chat/completions", headers, body.to_string())
    }

    /// The next request that reaches an engine.
    pub async fn arrival(&mut self) -> Arrival {
        tokio::time::timeout(TIMEOUT, self.arrivals.recv()).await.unwrap().unwrap()
    }

    /// Answers all attempts of a request with a status, and returns what the client gets.
    pub async fn answer_all(&mut self, mut call: JoinHandle<Response>, status: StatusCode) -> Response {
        loop {
            tokio::select! {
                response = &mut call => return response.unwrap(),
                arrival = self.arrival() => arrival.answer((status, "from the engine")).await,
            }
        }
    }
}

async fn answer(
    State(Engine { address: engine, model, arrived, faults, metrics }): State<Engine>,
    ConnectInfo(from): ConnectInfo<SocketAddr>,
    request: Request,
) -> Response {
    let is_command = ["/wake_up", "/reset_prefix_cache"].contains(&request.uri().path());
    let lists_models = request.method() == "GET" && request.uri().path() == "/v1/models";
    if request.headers().contains_key("x-test") && !lists_models || is_command || request.method() == "OPTIONS" {
        let (respond, response) = oneshot::channel();
        _ = arrived.send(Arrival { engine, from, request, respond });
        return response.await.unwrap_or_default();
    }
    let authorization = request.headers().get("authorization");
    let has_key = |key: &str| authorization.is_some_and(|value| value == key);
    let fault = faults.lock().get(&engine).copied();
    if fault == Some(Fault::Hang) || has_key("Bearer slow") {
        return std::future::pending().await;
    }
    match request.uri().path() {
        "/v1/models" if has_key("Bearer wrong") => StatusCode::UNAUTHORIZED.into_response(),
        "/v1/models" if model == PRIVATE_MODEL && !has_key("Bearer secret") => StatusCode::UNAUTHORIZED.into_response(),
        "/v1/models" if model == SGLANG_MODEL => {
            json!({"data": [{"id": model, "owned_by": model}]}).to_string().into_response()
        }
        "/v1/models" if model == LONG_MODEL => json!({"data": [{"id": model}]}).to_string().into_response(),
        "/v1/models" => json!({"data": [{"id": model, "max_model_len": 7}]}).to_string().into_response(),
        "/health" if fault == Some(Fault::Crash) => StatusCode::SERVICE_UNAVAILABLE.into_response(),
        "/server_info" if model == SELF_ORDERING_MODEL && request.uri().query() == Some("config_format=json") => {
            json!({"vllm_config": {"scheduler_config": {"long_prefill_token_threshold": 512}}})
                .to_string()
                .into_response()
        }
        "/server_info" if PEER_MODELS[..2].contains(&model) => {
            let host = if model == PEER_MODELS[0] { "127.0.0.1" } else { "192.0.2.1" };
            let tiers = json!({"secondary_tiers": [{"type": "p2p", "host": host, "port": engine.port()}]});
            let connector = json!({"kv_connector_extra_config": tiers});
            json!({"vllm_config": {"kv_transfer_config": connector}}).to_string().into_response()
        }
        "/metrics" => {
            let mut metrics = metrics.lock();
            let (text, readings) = metrics.entry(engine).or_default();
            *readings += 1;
            let tiers = if PEER_MODELS.contains(&model) { PEER_METRICS } else { "" };
            format!("{METRICS}{tiers}{text}").into_response()
        }
        "/health" | "/v1/completions" | "/kv_event_sources" => "{}".into_response(),
        _ => StatusCode::NOT_FOUND.into_response(),
    }
}
