//! Calls to the engines' `/tokenize`, which vLLM and SGLang have.

use crate::engines::health::Health;
use bytes::Bytes;
use parking_lot::Mutex;
use prefixd_net::BaseUrl;
use prefixd_net::http_client::{HttpClient, HttpError, StatusCode};
use serde::Deserialize;
use serde_json::Value;
use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// Timeout of a call. Callers usually give up earlier.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Time without an answer after which a second engine is asked too.
const SECOND_ATTEMPT_AFTER: Duration = Duration::from_millis(100);
/// Time for which an engine that failed or was slow is only asked if there is no other.
const AVOID_FOR: Duration = Duration::from_secs(10);

/// Asks engines for token ids. Clones share their connections.
#[derive(Clone, Debug)]
pub(super) struct EngineClient {
    client: HttpClient,
    health: Health,
    next: Arc<AtomicUsize>,
    /// When each engine last failed or was slow.
    failures: Arc<Mutex<HashMap<Arc<BaseUrl>, Instant>>>,
}

#[derive(Deserialize)]
struct TokenizeResponse {
    tokens: Vec<u32>,
}

impl EngineClient {
    /// Creates a client that tells `health` of engines that it can't reach.
    pub(super) fn new(health: Health) -> Self {
        Self { client: HttpClient::default(), health, next: Arc::default(), failures: Arc::default() }
    }

    /// Asks one of the engines for token ids, and another one if it fails or is slow.
    pub(super) async fn tokenize(
        &self,
        urls: &[Arc<BaseUrl>],
        message: &Value,
        authorization: Option<&str>,
    ) -> Option<Vec<u32>> {
        let body = Bytes::from(message.to_string());
        let [first, second] = self.choose(urls);
        let mut first_attempt = pin!(self.attempt(first?, body.clone(), authorization));
        let second_attempt = async { self.attempt(second?, body.clone(), authorization).await };
        match tokio::time::timeout(SECOND_ATTEMPT_AFTER, &mut first_attempt).await {
            Ok(Some(ids)) => Some(ids),
            Ok(None) => second_attempt.await,
            Err(_) => {
                self.add_failure(first?);
                tokio::select! {
                    Some(ids) = first_attempt => Some(ids),
                    Some(ids) = second_attempt => Some(ids),
                    else => None,
                }
            }
        }
    }

    /// Chooses two engines, round-robin among those that aren't avoided.
    fn choose<'u>(&self, urls: &'u [Arc<BaseUrl>]) -> [Option<&'u Arc<BaseUrl>>; 2] {
        let mut failures = self.failures.lock();
        failures.retain(|_, failure| failure.elapsed() < AVOID_FOR);
        let (good, bad): (Vec<_>, Vec<_>) = urls.iter().partition(|url| !failures.contains_key(*url));
        let turn = self.next.fetch_add(1, Ordering::Relaxed).checked_rem(good.len()).unwrap_or(0);
        let mut order = good.iter().cycle().skip(turn).take(good.len()).chain(&bad).copied();
        [order.next(), order.next()]
    }

    fn add_failure(&self, url: &Arc<BaseUrl>) {
        self.failures.lock().insert(Arc::clone(url), Instant::now());
    }

    async fn attempt(&self, url: &Arc<BaseUrl>, body: Bytes, authorization: Option<&str>) -> Option<Vec<u32>> {
        let error = match self.client.post(url, "/tokenize", body).authorization(authorization).send(TIMEOUT).await {
            // The prompt is at fault.
            Ok(response) if response.status.is_client_error() => return None,
            Ok(response) if response.status != StatusCode::OK => format!("HTTP status {}", response.status),
            Ok(response) => match serde_json::from_slice(&response.body) {
                Ok(TokenizeResponse { tokens }) => return Some(tokens),
                Err(_) => "the response has no token ids".to_owned(),
            },
            Err(error) => {
                if matches!(error, HttpError::Refused | HttpError::Connect(_)) {
                    self.health.record_unreachable(url);
                }
                error.to_string()
            }
        };
        tracing::debug!(%url, %error, "an engine didn't tokenize a prompt");
        self.add_failure(url);
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::routing::post;
    use prefixd_test_support::ports::reserve_addr;
    use serde_json::json;
    use tokio::net::TcpListener;

    /// Starts an engine that answers after `delay`.
    async fn engine(delay: Duration, id: u32) -> Arc<BaseUrl> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = BaseUrl::from(listener.local_addr().unwrap());
        let tokenize = async move || {
            tokio::time::sleep(delay).await;
            json!({"tokens": [id]}).to_string()
        };
        tokio::spawn(axum::serve(listener, axum::Router::new().route("/tokenize", post(tokenize))).into_future());
        url.into()
    }

    #[tokio::test]
    async fn asks_another_engine_if_one_hangs_or_fails() {
        let client = EngineClient::new(Health::default());
        let hanging = engine(Duration::from_secs(3_600), 1).await;
        let urls = [hanging, Arc::new(reserve_addr().into()), engine(Duration::ZERO, 2).await];
        let prompt = json!({"prompt": ""});
        // At most two of the three are asked, so the first prompts may get no answer.
        let mut answers = Vec::new();
        for _ in 0..6 {
            let answer = client.tokenize(&urls, &prompt, None);
            answers.push(tokio::time::timeout(Duration::from_secs(1), answer).await.ok().flatten());
        }
        assert_eq!(answers[3..], [Some(vec![2]), Some(vec![2]), Some(vec![2])], "{answers:?}");
        assert_eq!(urls.map(|url| client.health.is_healthy(&url)), [true, false, true]);
    }

    #[tokio::test]
    async fn asks_avoided_engines_if_there_are_no_others() {
        let client = EngineClient::new(Health::default());
        let urls = [engine(Duration::ZERO, 3).await];
        client.add_failure(&urls[0]);
        assert_eq!(client.tokenize(&urls, &json!({"prompt": ""}), None).await, Some(vec![3]));
        assert_eq!(client.tokenize(&[], &json!({"prompt": ""}), None).await, None);
    }
}
