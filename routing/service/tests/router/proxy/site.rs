//! A node with a proxy in front of stub engines. The test is the proxy's client, and answers for the engines.

use crate::start_node;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use bytes::Bytes;
use futures::StreamExt;
use prefixd_harness::in_process::{Server, TIMEOUT, wait_until};
use prefixd_net::http_stream::StreamingClient;
use prefixd_test_support::certs::TestFiles;
use prefixd_test_support::stub_engine::{Arrival, Fault, StubEngine};
use serde_json::{Value, json};
use std::collections::HashMap;
use std::net::SocketAddr;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

/// The metrics of an engine with a cache of 100,000 tokens.
const METRICS: &str =
    "vllm:num_requests_running 1\nvllm:cache_config_info{block_size=\"16\",kv_cache_size_tokens=\"100000\"} 1\n";
const PEER_METRICS: &str = "vllm:kv_offload_tiering_active_promotion_jobs{tier=\"1:p2p\"} 0\n";

/// A model without a limit of its context.
pub const LONG_MODEL: &str = "long";
/// Models whose engines have the tier `p2p`: at their own address, at that of a stranger, and without telling where.
pub const PEER_MODELS: [&str; 3] = ["peer", "foreign-peer", "silent-peer"];
/// A model whose engine accepts only the key `secret`.
pub const PRIVATE_MODEL: &str = "private";
/// A model whose engine is SGLang.
pub const SGLANG_MODEL: &str = "sglang";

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
    arrived: mpsc::UnboundedSender<Arrival>,
    arrivals: mpsc::UnboundedReceiver<Arrival>,
    /// The stub and the model of each engine.
    stubs: HashMap<SocketAddr, (StubEngine, &'static str)>,
}

impl Site {
    /// Starts an engine for each `POOL=MODEL` or `MODEL`, and waits until the node has probed them.
    pub async fn start(models: &[&'static str], flags: &[(&str, &str)]) -> Self {
        let (arrived, arrivals) = mpsc::unbounded_channel();
        let mut engines = Vec::new();
        let mut listed = Vec::new();
        let mut stubs = HashMap::new();
        for model in models {
            let (pool, model) = model.split_once('=').unwrap_or(("default", model));
            let stub = start_engine(model);
            stub.intercept(is_answered_by_test, arrived.clone());
            engines.push(stub.address);
            listed.push(format!("{pool}={}", stub.address));
            stubs.insert(stub.address, (stub, model));
        }
        let server =
            start_node(&[&[("engines", &*listed.join(",")), ("proxy_addr", "127.0.0.1:0")], flags].concat()).await;
        let site = Self { server, engines, arrived, arrivals, stubs };
        for engine in &site.engines {
            site.wait_for_condition(*engine, "healthy").await;
        }
        site
    }

    /// Starts an engine of which the node knows nothing.
    pub fn start_unlisted(&mut self, model: &'static str) -> SocketAddr {
        let stub = start_engine(model);
        stub.intercept(is_answered_by_test, self.arrived.clone());
        let address = stub.address;
        self.stubs.insert(address, (stub, model));
        address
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
        let (stub, model) = &self.stubs[&engine];
        stub.set_page("/metrics", base_metrics(model) + text);
        let expected = stub.request_count("/metrics") + readings;
        wait_until("the readings", async || stub.request_count("/metrics") >= expected).await;
    }

    /// Lets an engine list another model, and waits until the node has read the list.
    pub async fn replace_model(&self, engine: SocketAddr, model: &'static str) {
        let (stub, _) = &self.stubs[&engine];
        stub.route("/v1/models", get(move |headers| list_models(model, headers)));
        // A probe reads the list again only after it has stored the previous result.
        for _ in 0..2 {
            let before = stub.request_count("/v1/models");
            wait_until("a reading of the models", async || stub.request_count("/v1/models") > before).await;
        }
    }

    /// Lets the `/health` of an engine fail, as after the end of vLLM's core.
    pub fn crash(&self, engine: SocketAddr) {
        self.stubs[&engine].0.set_status("/health", StatusCode::SERVICE_UNAVAILABLE);
    }

    /// Stops an engine from answering the node's own requests.
    pub fn hang(&self, engine: SocketAddr) {
        self.stubs[&engine].0.set_fault(Some(Fault::Hanging));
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
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, value.as_bytes()));
        let (proxy, request) = (self.server.bound.extension["proxy"].into(), request.body(body.into()).unwrap());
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

/// True for the requests of the test's client, and for commands and preflights. The stub answers the node's probes.
fn is_answered_by_test(request: &Request) -> bool {
    let is_command = ["/wake_up", "/reset_prefix_cache"].contains(&request.uri().path());
    let lists_models = request.method() == "GET" && request.uri().path() == "/v1/models";
    request.headers().contains_key("x-test") && !lists_models || is_command || request.method() == "OPTIONS"
}

/// Starts an engine with the pages that a node probes.
fn start_engine(model: &'static str) -> StubEngine {
    let stub = StubEngine::start();
    for path in ["/health", "/v1/completions", "/kv_event_sources"] {
        stub.set_page(path, "{}");
    }
    stub.set_page("/metrics", base_metrics(model));
    stub.route("/v1/models", get(move |headers| list_models(model, headers)));
    if PEER_MODELS[..2].contains(&model) {
        let host = if model == PEER_MODELS[0] { "127.0.0.1" } else { "192.0.2.1" };
        let tiers = json!({"secondary_tiers": [{"type": "p2p", "host": host, "port": stub.address.port()}]});
        let connector = json!({"kv_connector_extra_config": tiers});
        stub.set_page("/server_info", json!({"vllm_config": {"kv_transfer_config": connector}}));
    }
    stub
}

fn base_metrics(model: &str) -> String {
    let tiers = if PEER_MODELS.contains(&model) { PEER_METRICS } else { "" };
    format!("{METRICS}{tiers}")
}

/// Answers `/v1/models`, where a node also checks keys. The key `wrong` is refused, and `slow` is never answered.
async fn list_models(model: &str, headers: HeaderMap) -> Response {
    let has_key = |key: &str| headers.get("authorization").is_some_and(|value| value == key);
    if has_key("Bearer slow") {
        return std::future::pending().await;
    }
    if has_key("Bearer wrong") || model == PRIVATE_MODEL && !has_key("Bearer secret") {
        return StatusCode::UNAUTHORIZED.into_response();
    }
    let entry = match model {
        SGLANG_MODEL => json!({"id": model, "owned_by": model}),
        LONG_MODEL => json!({"id": model}),
        _ => json!({"id": model, "max_model_len": 1_000_000}),
    };
    json!({"data": [entry]}).to_string().into_response()
}
