//! Calls to the engines' `/tokenize`, which vLLM and SGLang have.

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE};
use hyper::{Request, StatusCode};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::{self, legacy::Client};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::Value;
use std::collections::HashMap;
use std::error::Error;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// Longest response: token ids and their texts.
const MAX_RESPONSE_BYTES: usize = 64 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// Time without an answer after which a second engine is asked too.
const SECOND_ATTEMPT_AFTER: Duration = Duration::from_millis(100);
/// Time for which an engine that failed or was slow is only asked if there is no other.
const AVOID_FOR: Duration = Duration::from_secs(10);

/// HTTP client with open connections to the engines.
#[derive(Clone, Debug)]
pub struct EngineClient {
    client: Client<HttpConnector, Full<Bytes>>,
    next: Arc<AtomicUsize>,
    /// Latest failures of engines by their URL.
    failures: Arc<Mutex<HashMap<Arc<str>, Failure>>>,
}

/// Failure of an engine, or an answer that took too long.
#[derive(Debug)]
struct Failure {
    at: Instant,
    /// True if the engine refused the connection.
    is_unreachable: bool,
}

#[derive(Deserialize)]
struct TokenizeResponse {
    tokens: Vec<u32>,
}

impl Default for EngineClient {
    fn default() -> Self {
        let mut connector = HttpConnector::new();
        connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
        connector.set_nodelay(true);
        let client = Client::builder(TokioExecutor::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_timer(TokioTimer::new())
            .build(connector);
        Self { client, next: Arc::default(), failures: Arc::default() }
    }
}

impl EngineClient {
    /// Asks one of the engines for token ids, and another one if it fails or is slow.
    pub async fn tokenize(&self, urls: &[Arc<str>], message: &Value, authorization: Option<&str>) -> Option<Vec<u32>> {
        let body = Bytes::from(message.to_string());
        let [first, second] = self.choose(urls);
        let mut first_attempt = pin!(self.attempt(first?, body.clone(), authorization));
        let second_attempt = async { self.attempt(second?, body.clone(), authorization).await };
        match tokio::time::timeout(SECOND_ATTEMPT_AFTER, &mut first_attempt).await {
            Ok(Some(ids)) => Some(ids),
            Ok(None) => second_attempt.await,
            Err(_) => {
                self.add_failure(first?, false);
                tokio::select! {
                    Some(ids) = first_attempt => Some(ids),
                    Some(ids) = second_attempt => Some(ids),
                    else => None,
                }
            }
        }
    }

    /// Chooses two engines, in turns among those that aren't avoided.
    fn choose<'u>(&self, urls: &'u [Arc<str>]) -> [Option<&'u Arc<str>>; 2] {
        let mut failures = self.failures.lock();
        failures.retain(|_, failure| failure.at.elapsed() < AVOID_FOR);
        let (good, bad): (Vec<_>, Vec<_>) = urls.iter().partition(|url| !failures.contains_key(*url));
        let turn = self.next.fetch_add(1, Ordering::Relaxed).checked_rem(good.len()).unwrap_or(0);
        let mut order = good.iter().cycle().skip(turn).take(good.len()).chain(&bad).copied();
        [order.next(), order.next()]
    }

    /// True if an engine refused a connection lately.
    pub fn is_unreachable(&self, url: &str) -> bool {
        let failures = self.failures.lock();
        failures.get(url).is_some_and(|failure| failure.is_unreachable && failure.at.elapsed() < AVOID_FOR)
    }

    fn add_failure(&self, url: &Arc<str>, is_unreachable: bool) {
        let failure = Failure { at: Instant::now(), is_unreachable };
        self.failures.lock().insert(Arc::clone(url), failure);
    }

    async fn attempt(&self, url: &Arc<str>, body: Bytes, authorization: Option<&str>) -> Option<Vec<u32>> {
        match self.call(url, body, authorization).await {
            Ok(ids) => ids,
            Err(error) => {
                tracing::debug!(%url, %error, "an engine didn't tokenize a prompt");
                self.add_failure(
                    url,
                    error.downcast_ref::<client::legacy::Error>().is_some_and(|error| error.is_connect()),
                );
                None
            }
        }
    }

    /// Returns `None` if the prompt is at fault.
    async fn call(
        &self,
        engine: &str,
        body: Bytes,
        authorization: Option<&str>,
    ) -> Result<Option<Vec<u32>>, Box<dyn Error + Send + Sync>> {
        let mut request = Request::post(format!("{}/tokenize", engine.trim_end_matches('/')))
            .header(CONTENT_TYPE, "application/json");
        if let Some(authorization) = authorization {
            request = request.header(AUTHORIZATION, authorization);
        }
        let response = self.client.request(request.body(Full::new(body))?).await?;
        if response.status().is_client_error() {
            return Ok(None);
        }
        if response.status() != StatusCode::OK {
            return Err(format!("HTTP status {}", response.status()).into());
        }
        let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await?.to_bytes();
        let response: TokenizeResponse = serde_json::from_slice(&body)?;
        Ok(Some(response.tokens))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::routing::post;
    use serde_json::json;
    use tokio::net::TcpListener;

    /// Starts an engine that answers after `delay`.
    async fn engine(delay: Duration, id: u32) -> Arc<str> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let tokenize = async move || {
            tokio::time::sleep(delay).await;
            json!({"tokens": [id]}).to_string()
        };
        tokio::spawn(axum::serve(listener, axum::Router::new().route("/tokenize", post(tokenize))).into_future());
        url.into()
    }

    #[tokio::test]
    async fn asks_another_engine_if_one_hangs_or_fails() {
        let client = EngineClient::default();
        let hanging = engine(Duration::from_secs(3_600), 1).await;
        let urls = [hanging, "http://127.0.0.1:9".into(), engine(Duration::ZERO, 2).await];
        let prompt = json!({"prompt": ""});
        // At most two of the three are asked, so the first prompts may get no answer.
        let mut answers = Vec::new();
        for _ in 0..6 {
            let answer = client.tokenize(&urls, &prompt, None);
            answers.push(tokio::time::timeout(Duration::from_secs(1), answer).await.ok().flatten());
        }
        assert_eq!(answers[3..], [Some(vec![2]), Some(vec![2]), Some(vec![2])], "{answers:?}");
        assert_eq!(urls.map(|url| client.is_unreachable(&url)), [false, true, false]);
    }

    #[tokio::test]
    async fn asks_avoided_engines_if_there_are_no_others() {
        let client = EngineClient::default();
        let urls = [engine(Duration::ZERO, 3).await];
        client.add_failure(&urls[0], false);
        assert_eq!(client.tokenize(&urls, &json!({"prompt": ""}), None).await, Some(vec![3]));
        assert_eq!(client.tokenize(&[], &json!({"prompt": ""}), None).await, None);
    }
}
