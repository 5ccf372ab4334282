//! [`Client`], and the retry loop of its calls.

mod choose;
mod choose_call;
mod engine_reports;
mod streams;

pub use choose::{ChosenRequest, Usage};
pub use choose_call::Wait;
pub use streams::ClientStream;

use crate::attempts::Attempts;
use crate::error::NodeFailure;
use crate::failures::Failures;
use crate::fallback::Fallback;
use crate::health::CallKind;
use crate::nodes::{Node, NodeSet};
use crate::progress::ProgressQueue;
use crate::{ClientConfig, Error, retry};
use futures::stream::FuturesUnordered;
use prefixd_api::call_failure::{self, CallFailure};
use prefixd_api::inferencecache as pb;
use prefixd_api::{ACK_AFTER_COMMIT, ACK_HEADER, DRY_RUN_HEADER};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_stream::StreamExt;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::{Request, Response, Status};

/// Client of a cluster. Clones share connections and the health of nodes. Dropping the future of a call cancels it.
#[derive(Clone)]
pub struct Client {
    inner: Arc<NodeSet>,
    fallback: Arc<Fallback>,
    failures: Arc<Failures>,
    progress: Arc<ProgressQueue>,
}

/// Response of a node.
#[derive(Clone, Debug)]
pub struct ClientResponse<T> {
    /// Message of the response.
    pub message: T,
    /// Endpoint that responded, as in [`ClientConfig::endpoints`].
    pub endpoint: Arc<str>,
    /// Node that responded, as errors name it: the endpoint and, for a resolved name, the address in parentheses.
    pub node: Arc<str>,
    /// Number of attempts; 1 if the first node responded.
    pub attempts: u32,
    /// Headers of the response. For lookups, `x-prefixd-applied-index` and `x-prefixd-stale-ms` say how current the
    /// node is.
    pub headers: MetadataMap,
}

impl Client {
    /// Creates a client without connecting. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// [`Error::NoEndpoints`], [`Error::BadEndpoint`] and [`Error::NoRuntime`].
    pub fn new(config: ClientConfig) -> Result<Self, Error> {
        Ok(Self {
            inner: Arc::new(NodeSet::new(config)?),
            fallback: Arc::default(),
            failures: Arc::default(),
            progress: Arc::default(),
        })
    }

    /// Takes over the addresses that another client has resolved, in case the names no longer resolve. Use this
    /// when replacing a client, for example to renew its credentials. Must be called within a tokio runtime.
    pub fn copy_addresses(&self, previous: &Self) {
        self.inner.copy_addresses(&previous.inner);
    }

    /// Looks up the replicas that hold the beginning of a prompt. If there are none, the response has no scores.
    ///
    /// # Errors
    /// [`Error::Exhausted`] and [`Error::Refused`].
    pub async fn lookup(
        &self,
        request: pb::LookupRouteRequest,
    ) -> Result<ClientResponse<pb::LookupRouteResponse>, Error> {
        let deadline = Instant::now() + self.inner.config.lookup_timeout();
        self.call_until(CallKind::Read, deadline, None, |node, timeout, is_repeat| {
            let mut stub = node.stub.clone();
            let mut request = self.request_with_timeout(request.clone(), timeout);
            // The nodes would count each attempt as a request.
            if is_repeat {
                mark_as_dry_run(&mut request);
            }
            async move { stub.lookup_route(request).await }
        })
        .await
    }

    /// Returns the stats and totals of one tenant and model.
    ///
    /// # Errors
    /// [`Error::Exhausted`] and [`Error::Refused`].
    pub async fn cache_state(
        &self,
        request: pb::GetCacheStateRequest,
    ) -> Result<ClientResponse<pb::GetCacheStateResponse>, Error> {
        self.call(CallKind::Read, |node, timeout| {
            let mut stub = node.stub.clone();
            let request = self.request_with_timeout(request.clone(), timeout);
            async move { stub.get_cache_state(request).await }
        })
        .await
    }

    /// Reports updates, and waits until all are committed by a quorum and applied on the node that responds. A retry
    /// repeats all updates.
    ///
    /// # Errors
    /// [`Error::Exhausted`], [`Error::Refused`] and [`Error::NotAccepted`]. Some of the updates may have been applied.
    pub async fn report(&self, updates: Vec<pb::CacheStateUpdate>) -> Result<ClientResponse<pb::Ack>, Error> {
        let updates: Arc<[pb::CacheStateUpdate]> = updates.into();
        let answer = self
            .call(CallKind::Write, |node, timeout| {
                let mut stub = node.stub.clone();
                let updates = Arc::clone(&updates);
                let stream = tokio_stream::iter((0..updates.len()).map(move |i| updates[i].clone()));
                let request = self.durable_request(stream, timeout);
                async move { stub.report_cache_state(request).await }
            })
            .await?;
        check_accepted(answer)
    }

    /// Publishes one event, and waits like [`Client::report`].
    ///
    /// # Errors
    /// The same as those of [`Client::report`].
    pub async fn publish(&self, event: pb::CacheEvent) -> Result<ClientResponse<pb::Ack>, Error> {
        let answer = self
            .call(CallKind::Write, |node, timeout| {
                let mut stub = node.stub.clone();
                let request = self.durable_request(event.clone(), timeout);
                async move { stub.publish_event(request).await }
            })
            .await?;
        check_accepted(answer)
    }

    /// Makes the attempts of a call, and returns the best answer. The other attempts are cancelled.
    async fn call<T, F, Fut>(&self, kind: CallKind, attempt_on: F) -> Result<ClientResponse<T>, Error>
    where
        F: Fn(&Node, Duration) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let config = &self.inner.config;
        let timeout = if kind == CallKind::Read { config.read_deadline } else { config.write_deadline };
        self.call_until(kind, Instant::now() + timeout, None, |node, timeout, _| attempt_on(node, timeout)).await
    }

    /// Like [`Client::call`], but with its own deadline, and begins with the node `preferred` if that is healthy.
    /// `attempt_on` also gets [`Attempts::is_repeat`].
    async fn call_until<T, F, Fut>(
        &self,
        kind: CallKind,
        deadline: Instant,
        preferred: Option<usize>,
        attempt_on: F,
    ) -> Result<ClientResponse<T>, Error>
    where
        F: Fn(&Node, Duration, bool) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let config = &self.inner.config;
        let started = Instant::now();
        let mut attempts = Attempts::new(self.inner.health(kind), preferred, started, deadline, config.attempts_max);
        let mut running = FuturesUnordered::new();
        let mut called: BTreeMap<usize, Arc<Node>> = BTreeMap::new();
        let mut best: Option<(usize, Response<T>)> = None;
        let mut last_failure: Option<NodeFailure> = None;
        while !attempts.is_over(Instant::now()) {
            self.inner.refresh(Instant::now(), attempts.count());
            if let Some(id) = attempts.next_node(Instant::now()) {
                if kind == CallKind::Write {
                    // Cancels the previous attempt, which could otherwise be applied after a later write.
                    running.clear();
                }
                let Some(node) = self.inner.get(id) else {
                    // The node's address was removed a moment ago.
                    attempts.failed(id, Instant::now(), Duration::ZERO);
                    continue;
                };
                let attempt =
                    attempt_on(&node, deadline.saturating_duration_since(Instant::now()), attempts.is_repeat());
                called.insert(id, node);
                running.push(async move { (id, attempt.await) });
            }
            if attempts.is_over(Instant::now()) {
                break;
            }
            let (id, outcome) = tokio::select! {
                biased;
                Some(ended) = running.next() => ended,
                () = tokio::time::sleep_until(attempts.wake_at()) => continue,
            };
            let status = match outcome {
                Ok(response) => {
                    if attempts.answered(id, staleness(response.metadata()), Instant::now()) {
                        best = Some((id, response));
                    }
                    continue;
                }
                Err(status) => Box::new(status),
            };
            let endpoint = Arc::clone(&called[&id].description);
            if !retry::is_retryable(&status) {
                return Err(Error::Refused { endpoint, status });
            }
            tracing::debug!(%endpoint, %status, "a call to a node failed");
            if Instant::now() >= deadline && CallFailure::from_status(&status) == CallFailure::Deadline {
                // The attempt has ended with the call, so its node still counts as silent.
                break;
            }
            let pause = retry::backoff(attempts.count(), config.backoff_base, config.backoff_max, rand::random());
            attempts.failed(id, Instant::now(), pause);
            last_failure = Some((endpoint, status));
        }
        if let Some((id, response)) = best {
            return Ok(ClientResponse::new(response, &called[&id], attempts.count()));
        }
        let silent_node = attempts.give_up(Instant::now()).map(|id| Arc::clone(&called[&id].description));
        Err(self.exhausted(attempts.count(), started.elapsed(), silent_node, last_failure))
    }

    /// Returns the error of a call without an answer. `silent_node` still had an attempt running at the deadline.
    fn exhausted(
        &self,
        attempts: u32,
        elapsed: Duration,
        silent_node: Option<Arc<str>>,
        last_failure: Option<NodeFailure>,
    ) -> Error {
        if silent_node.is_none()
            && let Some((endpoint, status)) = last_failure
        {
            return Error::Exhausted { attempts, elapsed, endpoint, status, earlier: None };
        }
        let endpoint = silent_node.unwrap_or_else(|| self.inner.config.endpoints[0].as_str().into());
        let status = Box::new(call_failure::deadline_exceeded());
        Error::Exhausted { attempts, elapsed, endpoint, status, earlier: last_failure }
    }

    /// Creates a write that is acknowledged only after its commit. The next write may go to another node, and must not
    /// be applied first.
    fn durable_request<T>(&self, message: T, timeout: Duration) -> Request<T> {
        let mut request = self.request_with_timeout(message, timeout);
        request.metadata_mut().insert(ACK_HEADER, AsciiMetadataValue::from_static(ACK_AFTER_COMMIT));
        request
    }

    /// Creates a request with a timeout and the client's token.
    fn request_with_timeout<T>(&self, message: T, timeout: Duration) -> Request<T> {
        let mut request = self.request(message);
        request.set_timeout(timeout);
        request
    }

    /// Creates a request with the client's token.
    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(authorization) = &self.inner.config.authorization {
            request.metadata_mut().insert("authorization", authorization.clone());
        }
        if self.inner.config.is_dry_run {
            mark_as_dry_run(&mut request);
        }
        if let Some(add_metadata) = self.inner.config.add_metadata {
            add_metadata(request.metadata_mut());
        }
        request
    }
}

impl<T> ClientResponse<T> {
    fn new(response: Response<T>, node: &Node, attempts: u32) -> Self {
        let (headers, message, _) = response.into_parts();
        Self { message, endpoint: Arc::clone(&node.endpoint), node: Arc::clone(&node.description), attempts, headers }
    }
}

fn mark_as_dry_run<T>(request: &mut Request<T>) {
    request.metadata_mut().insert(DRY_RUN_HEADER, AsciiMetadataValue::from_static("true"));
}

/// Returns the staleness of an answer; zero if the node doesn't send it.
fn staleness(headers: &MetadataMap) -> Duration {
    let ms = headers.get("x-prefixd-stale-ms").and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
    Duration::from_millis(ms.unwrap_or(0))
}

fn check_accepted(answer: ClientResponse<pb::Ack>) -> Result<ClientResponse<pb::Ack>, Error> {
    if answer.message.accepted {
        return Ok(answer);
    }
    Err(Error::NotAccepted { endpoint: answer.node, reason_code: answer.message.reason_code })
}

#[cfg(test)]
mod tests;
