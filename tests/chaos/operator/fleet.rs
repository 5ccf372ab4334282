//! Engines whose state a test sets, and clients that stream from them without a pause.

use crate::proxy::{PROXY_PORT, message};
use axum::body::Body;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use futures::{StreamExt, stream};
use prefixd_harness::cluster::{Cluster, WAIT_LIMIT};
use prefixd_net::BaseUrl;
use prefixd_net::http_client::HttpClient;
use serde_json::json;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{OwnedRwLockWriteGuard, RwLock};
use tokio::task::JoinSet;

pub(crate) const ENGINE_KEY: &str = "key-of-the-engines";
pub(crate) const TOKEN: &str = "token-of-the-clients-0123456789";
const TOKEN_EVENT: &str = "data: {\"choices\":[{\"delta\":{\"content\":\"a\"}}]}\n\n";
const LAST_EVENT: &str = "data: [DONE]\n\n";

/// How an engine responds.
#[derive(Copy, Clone, Debug, PartialEq)]
pub(crate) enum State {
    Serving,
    Loading,
    OtherModel,
    OtherKey,
    /// The health page succeeds, and requests fail.
    Failing,
    /// The health page succeeds, and requests get no response.
    Hanging,
}

pub(crate) struct Engine {
    pub(crate) url: String,
    pub(crate) state: Arc<Mutex<State>>,
}

impl Engine {
    pub(crate) async fn start(state: State) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let engine = Self { url: format!("http://{}", listener.local_addr().unwrap()), state: Arc::new(state.into()) };
        let shared = Arc::clone(&engine.state);
        let routes = axum::Router::new().fallback(move |request| respond(*shared.lock().unwrap(), request));
        tokio::spawn(axum::serve(listener, routes).into_future());
        engine
    }
}

async fn respond(state: State, request: Request) -> Response {
    let (head, body) = request.into_parts();
    _ = axum::body::to_bytes(body, usize::MAX).await;
    let has_key = head.headers.get("authorization").is_some_and(|key| *key == format!("Bearer {ENGINE_KEY}"));
    let model = if state == State::OtherModel { "other" } else { "m" };
    match (head.uri.path(), state) {
        (_, State::Loading) => StatusCode::SERVICE_UNAVAILABLE.into_response(),
        ("/health", _) => StatusCode::OK.into_response(),
        _ if !has_key || state == State::OtherKey => StatusCode::UNAUTHORIZED.into_response(),
        ("/v1/models", _) => json!({"data": [{"id": model}]}).to_string().into_response(),
        ("/v1/chat/completions", State::Hanging) => std::future::pending().await,
        ("/v1/chat/completions", State::Failing) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
        ("/v1/chat/completions" | "/v1/completions", State::Serving) => {
            let events = stream::iter([TOKEN_EVENT, TOKEN_EVENT, LAST_EVENT]).then(async |event| {
                tokio::time::sleep(Duration::from_millis(30)).await;
                Ok::<_, Infallible>(event)
            });
            ([("content-type", "text/event-stream")], Body::from_stream(events)).into_response()
        }
        _ => StatusCode::NOT_FOUND.into_response(),
    }
}

/// One client for each node.
pub(crate) struct Clients {
    results: Arc<Mutex<Vec<Result<(), String>>>>,
    pauses: Vec<Arc<RwLock<()>>>,
    _tasks: JoinSet<()>,
}

impl Clients {
    pub(crate) fn start(cluster: &Cluster, tls: Option<Arc<rustls::ClientConfig>>) -> Self {
        let scheme = if tls.is_some() { "https" } else { "http" };
        let results: Arc<Mutex<Vec<_>>> = Arc::default();
        let pauses: Vec<Arc<RwLock<()>>> = cluster.nodes.iter().map(|_| Arc::default()).collect();
        let mut tasks = JoinSet::new();
        for (node, pause) in cluster.nodes.iter().zip(pauses.clone()) {
            let url = format!("{scheme}://{}:{PROXY_PORT}", node.host);
            let client = HttpClient::with_tls(tls.clone());
            let results = Arc::clone(&results);
            tasks.spawn(async move {
                for number in 0.. {
                    let _sending = pause.read().await;
                    let result = chat(&client, &url, number).await;
                    results.lock().unwrap().push(result.map_err(|error| format!("{url}: {error}")));
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            });
        }
        Self { results, pauses, _tasks: tasks }
    }

    /// Sends no request to a node until the result is dropped, as a load balancer does during a restart.
    pub(crate) async fn avoid(&self, node: usize) -> OwnedRwLockWriteGuard<()> {
        Arc::clone(&self.pauses[node]).write_owned().await
    }

    /// Waits for some more requests, and asserts that none has failed so far. Returns their number.
    pub(crate) async fn assert_served(&self, cluster: &Cluster) -> usize {
        let count = || self.results.lock().unwrap().len();
        let enough = count() + 8 * cluster.nodes.len();
        cluster.wait("more requests", async || (count() >= enough).then_some(()).ok_or("too few")).await;
        let failures: Vec<String> = self.results.lock().unwrap().iter().cloned().filter_map(Result::err).collect();
        assert!(failures.is_empty(), "{failures:?}\n{}", cluster.logs());
        count()
    }
}

async fn chat(client: &HttpClient, url: &str, number: usize) -> Result<(), String> {
    let body = json!({"model": "m", "stream": true, "messages": [message("user", &format!("{url} {number}"))]});
    let url: BaseUrl = url.parse()?;
    // Nodes with TLS have a token file too. The others pass the client's key on.
    let key = format!("Bearer {}", if url.is_https() { TOKEN } else { ENGINE_KEY });
    let request = client.post(&url, "/v1/chat/completions", body.to_string()).authorization(Some(&key));
    let response = request.keep_alive(false).send(WAIT_LIMIT).await.map_err(|error| error.to_string())?;
    let text = String::from_utf8_lossy(&response.body);
    if text.ends_with(LAST_EVENT) { Ok(()) } else { Err(format!("{} {text}", response.status)) }
}
