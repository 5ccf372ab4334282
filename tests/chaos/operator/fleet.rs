//! Engines whose state a test sets, and clients that stream from them without a pause.

use crate::proxy::{PROXY_PORT, message};
use axum::body::{Body, Bytes};
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use futures::{StreamExt, stream};
use prefixd_harness::cluster::{Cluster, WAIT_LIMIT};
use prefixd_net::BaseUrl;
use prefixd_net::http_client::HttpClient;
use prefixd_test_support::stub_engine::{Fault, StubEngine};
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

/// Starts an engine that requires [`ENGINE_KEY`].
pub(crate) fn start_engine(state: State) -> StubEngine {
    let engine = StubEngine::start();
    engine.set_page("/health", "");
    set_state(&engine, state);
    engine
}

/// Replaces the state of an engine.
pub(crate) fn set_state(engine: &StubEngine, state: State) {
    let model = if state == State::OtherModel { "other" } else { "m" };
    engine.set_page("/v1/models", json!({"data": [{"id": model}]}));
    engine.route("/v1/chat/completions", post(move |uri, _: Bytes| complete(state, uri)));
    engine.route("/v1/completions", post(move |uri, _: Bytes| complete(state, uri)));
    engine.require_key(if state == State::OtherKey { "another-key" } else { ENGINE_KEY });
    engine.set_fault((state == State::Loading).then_some(Fault::Unavailable));
}

/// Answers a chat or a completion.
async fn complete(state: State, uri: Uri) -> Response {
    let is_chat = uri.path() == "/v1/chat/completions";
    match state {
        State::Hanging if is_chat => std::future::pending().await,
        State::Failing if is_chat => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
        State::Serving => {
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
                for number in 0..=usize::MAX {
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
    let url = url.parse::<BaseUrl>().map_err(|error| error.to_string())?;
    // Nodes with TLS have a token file too. The others pass the client's key on.
    let key = format!("Bearer {}", if url.is_https() { TOKEN } else { ENGINE_KEY });
    let request = client.post(&url, "/v1/chat/completions", body.to_string()).authorization(Some(&key));
    let response = request.close_connection().send(WAIT_LIMIT).await.map_err(|error| error.to_string())?;
    let text = String::from_utf8_lossy(&response.body);
    if text.ends_with(LAST_EVENT) { Ok(()) } else { Err(format!("{} {text}", response.status)) }
}
