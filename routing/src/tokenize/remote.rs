//! Calls to the engines' `/tokenize`, which vLLM and SGLang have.

use crate::engines::engine::Engine;
use crate::engines::pool::RegisteredModel;
use bytes::Bytes;
use parking_lot::Mutex;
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
/// Size limit of a response: for each byte of the request, and for what a chat template adds.
const RESPONSE_BYTES_PER_BYTE: usize = 8;
const MIN_RESPONSE_BYTES: usize = 256 << 10;
/// Time without an answer after which a second engine is asked too.
const SECOND_ATTEMPT_AFTER: Duration = Duration::from_millis(100);
/// Time for which an engine that failed or was slow is only asked if there is no other.
const AVOID_FOR: Duration = Duration::from_secs(10);

/// The engines that may get a prompt, and how to call them.
#[derive(Clone)]
pub(crate) struct Engines {
    pub(crate) engines: Vec<Arc<Engine>>,
    pub(crate) client: HttpClient,
    pub(crate) authorization: Option<Arc<str>>,
}

/// Where a prompt will go.
pub(crate) struct Target<'a> {
    pub(crate) model: &'a RegisteredModel,
    /// Version of one of the engines.
    pub(crate) engine_version: &'a str,
    pub(crate) engines: Engines,
}

/// Asks engines for token ids.
#[derive(Clone, Debug, Default)]
pub(super) struct EngineClient {
    next: Arc<AtomicUsize>,
    /// When each engine last failed or was slow, by the address of its state, which tenants don't share.
    failures: Arc<Mutex<HashMap<usize, Instant>>>,
}

fn identity(engine: &Arc<Engine>) -> usize {
    Arc::as_ptr(engine).addr()
}

#[derive(Deserialize)]
struct TokenizeResponse {
    tokens: Vec<u32>,
}

impl EngineClient {
    /// Asks one of the engines for token ids, and another one if it fails or is slow.
    pub(super) async fn tokenize(&self, to: &Engines, message: &Value) -> Option<Vec<u32>> {
        let body = Bytes::from(message.to_string());
        let [first, second] = self.choose(&to.engines);
        let mut first_attempt = pin!(self.attempt(first?, body.clone(), to));
        let second_attempt = async { self.attempt(second?, body.clone(), to).await };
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
    fn choose<'u>(&self, engines: &'u [Arc<Engine>]) -> [Option<&'u Arc<Engine>>; 2] {
        let mut failures = self.failures.lock();
        failures.retain(|_, failure| failure.elapsed() < AVOID_FOR);
        let (good, bad): (Vec<_>, Vec<_>) =
            engines.iter().partition(|engine| !failures.contains_key(&identity(engine)));
        let turn = self.next.fetch_add(1, Ordering::Relaxed).checked_rem(good.len()).unwrap_or(0);
        let mut order = good.iter().cycle().skip(turn).take(good.len()).chain(&bad).copied();
        [order.next(), order.next()]
    }

    fn add_failure(&self, engine: &Arc<Engine>) {
        self.failures.lock().insert(identity(engine), Instant::now());
    }

    async fn attempt(&self, engine: &Arc<Engine>, body: Bytes, to: &Engines) -> Option<Vec<u32>> {
        let max_bytes = RESPONSE_BYTES_PER_BYTE * body.len() + MIN_RESPONSE_BYTES;
        let error = match to
            .client
            .post(&engine.url, "/tokenize", body)
            .authorization(to.authorization.as_deref())
            .max_bytes(max_bytes)
            .send(TIMEOUT)
            .await
        {
            // The prompt is at fault.
            Ok(response) if response.status.is_client_error() => return None,
            Ok(response) if response.status != StatusCode::OK => format!("HTTP status {}", response.status),
            Ok(response) => match serde_json::from_slice(&response.body) {
                Ok(TokenizeResponse { tokens }) => return Some(tokens),
                Err(_) => "the response has no token ids".to_owned(),
            },
            Err(error) => {
                if matches!(error, HttpError::Refused) {
                    engine.record_unreachable();
                }
                error.to_string()
            }
        };
        tracing::debug!(engine = %engine.address, %error, "an engine didn't tokenize a prompt");
        self.add_failure(engine);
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
    async fn engine(delay: Duration, id: u32) -> Arc<Engine> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let tokenize = async move || {
            tokio::time::sleep(delay).await;
            json!({"tokens": [id]}).to_string()
        };
        tokio::spawn(axum::serve(listener, axum::Router::new().route("/tokenize", post(tokenize))).into_future());
        at(address)
    }

    fn at(address: std::net::SocketAddr) -> Arc<Engine> {
        Arc::new(Engine::new(address, &address.into()))
    }

    fn all(engines: &[Arc<Engine>]) -> Engines {
        Engines { engines: engines.to_vec(), client: HttpClient::default(), authorization: None }
    }

    #[tokio::test]
    async fn asks_another_engine_if_one_hangs_or_fails() {
        let client = EngineClient::default();
        let hanging = engine(Duration::from_secs(3_600), 1).await;
        let engines = [hanging, at(reserve_addr()), engine(Duration::ZERO, 2).await];
        let prompt = json!({"prompt": ""});
        // At most two of the three are asked, so the first prompts may get no answer.
        let mut answers = Vec::new();
        for _ in 0..6 {
            let to = all(&engines);
            let answer = client.tokenize(&to, &prompt);
            answers.push(tokio::time::timeout(Duration::from_secs(1), answer).await.ok().flatten());
        }
        assert_eq!(answers[3..], [Some(vec![2]), Some(vec![2]), Some(vec![2])], "{answers:?}");
        assert_eq!(engines.map(|engine| engine.condition().problem().is_none()), [true, false, true]);
    }

    #[tokio::test]
    async fn asks_avoided_engines_if_there_are_no_others() {
        let client = EngineClient::default();
        let engines = [engine(Duration::ZERO, 3).await];
        client.add_failure(&engines[0]);
        assert_eq!(client.tokenize(&all(&engines), &json!({"prompt": ""})).await, Some(vec![3]));
        assert_eq!(client.tokenize(&all(&[]), &json!({"prompt": ""})).await, None);
    }
}
