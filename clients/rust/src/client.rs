//! [`Client`], with one connection for each node, and the retry loop of its calls.

mod engine_reports;
mod streams;

pub use streams::ClientStream;

use crate::attempts::Attempts;
use crate::health::{Kind, NodeHealth};
use crate::{ClientConfig, Error, retry, tls_channel};
use futures::stream::FuturesUnordered;
use prefixd_proto::call_failure::{self, CallFailure};
use prefixd_proto::engine::engine_reports_client::EngineReportsClient;
use prefixd_proto::inferencecache as pb;
use prefixd_proto::inferencecache::inference_cache_client::InferenceCacheClient;
use prefixd_proto::{ACK_AFTER_COMMIT, ACK_HEADER, DRY_RUN_HEADER};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_stream::StreamExt;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status};

type Stub = InferenceCacheClient<Channel>;

/// Client of a cluster. Clones share connections and the health of nodes. Dropping the future of a call cancels it.
#[derive(Clone)]
pub struct Client {
    inner: Arc<Inner>,
}

struct Inner {
    config: ClientConfig,
    nodes: Vec<Node>,
    /// Each kind of call has its own health, because a node that can't commit still answers lookups.
    reads: NodeHealth,
    writes: NodeHealth,
    engine_reports: NodeHealth,
}

struct Node {
    endpoint: Arc<str>,
    stub: Stub,
    engine_stub: EngineReportsClient<Channel>,
}

/// Response of a node.
#[derive(Clone, Debug)]
pub struct ClientResponse<T> {
    /// Message of the response.
    pub message: T,
    /// Node that responded, as in [`ClientConfig::endpoints`].
    pub endpoint: Arc<str>,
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
        if config.endpoints.is_empty() {
            return Err(Error::NoEndpoints);
        }
        let nodes =
            config.endpoints.iter().map(|endpoint| Node::new(endpoint, &config)).collect::<Result<Vec<_>, _>>()?;
        let first = rand::random_range(0..nodes.len());
        let reads = NodeHealth::new(Kind::Read, nodes.len(), first);
        let writes = NodeHealth::new(Kind::Write, nodes.len(), first);
        let engine_reports = NodeHealth::new(Kind::EngineReport, nodes.len(), first);
        Ok(Self { inner: Arc::new(Inner { config, nodes, reads, writes, engine_reports }) })
    }

    /// Looks up the replicas that hold the beginning of a prompt. If there are none, the response has no scores.
    ///
    /// # Errors
    /// [`Error::Exhausted`] and [`Error::Refused`].
    pub async fn lookup(
        &self,
        request: pb::LookupRouteRequest,
    ) -> Result<ClientResponse<pb::LookupRouteResponse>, Error> {
        self.call(Kind::Read, |node, timeout| {
            let (mut stub, request) = (node.stub.clone(), self.timed(request.clone(), timeout));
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
        self.call(Kind::Read, |node, timeout| {
            let (mut stub, request) = (node.stub.clone(), self.timed(request.clone(), timeout));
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
            .call(Kind::Write, |node, timeout| {
                let mut stub = node.stub.clone();
                let updates = Arc::clone(&updates);
                let stream = tokio_stream::iter((0..updates.len()).map(move |i| updates[i].clone()));
                let request = self.committed(stream, timeout);
                async move { stub.report_cache_state(request).await }
            })
            .await?;
        accepted(answer)
    }

    /// Publishes one event, and waits like [`Client::report`].
    ///
    /// # Errors
    /// The same as those of [`Client::report`].
    pub async fn publish(&self, event: pb::CacheEvent) -> Result<ClientResponse<pb::Ack>, Error> {
        let answer = self
            .call(Kind::Write, |node, timeout| {
                let (mut stub, request) = (node.stub.clone(), self.committed(event.clone(), timeout));
                async move { stub.publish_event(request).await }
            })
            .await?;
        accepted(answer)
    }

    /// Makes the attempts of a call, and returns the best answer. The other attempts are cancelled.
    async fn call<T, F, Fut>(&self, kind: Kind, attempt_on: F) -> Result<ClientResponse<T>, Error>
    where
        F: Fn(&Node, Duration) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let Inner { config, nodes, reads, writes, engine_reports } = &*self.inner;
        let (timeout, health) = match kind {
            Kind::Read => (config.read_deadline, reads),
            Kind::Write => (config.write_deadline, writes),
            Kind::EngineReport => (config.write_deadline, engine_reports),
        };
        let started = Instant::now();
        let deadline = started + timeout;
        let mut attempts = Attempts::new(health, started, deadline, config.attempts_max);
        let mut running = FuturesUnordered::new();
        let mut best: Option<(usize, Response<T>)> = None;
        let mut failure: Option<(Arc<str>, Box<Status>)> = None;
        while !attempts.is_over(Instant::now()) {
            if let Some(index) = attempts.next_node(Instant::now()) {
                if kind == Kind::Write {
                    running.clear();
                }
                let attempt = attempt_on(&nodes[index], deadline.saturating_duration_since(Instant::now()));
                running.push(async move { (index, attempt.await) });
            }
            if attempts.is_over(Instant::now()) {
                break;
            }
            let (index, outcome) = tokio::select! {
                biased;
                Some(ended) = running.next() => ended,
                () = tokio::time::sleep_until(attempts.wake_at()) => continue,
            };
            let status = match outcome {
                Ok(response) => {
                    if attempts.answered(index, staleness(response.metadata()), Instant::now()) {
                        best = Some((index, response));
                    }
                    continue;
                }
                Err(status) => Box::new(status),
            };
            let endpoint = Arc::clone(&nodes[index].endpoint);
            if !retry::is_retryable(&status) {
                return Err(Error::Refused { endpoint, status });
            }
            tracing::debug!(%endpoint, %status, "a call to a node failed");
            if Instant::now() >= deadline && CallFailure::from_status(&status) == CallFailure::Deadline {
                // The attempt has ended with the call, so its node still counts as silent.
                break;
            }
            let pause = retry::backoff(attempts.count(), config.backoff_base, config.backoff_max, rand::random());
            attempts.failed(index, Instant::now(), pause);
            failure = Some((endpoint, status));
        }
        if let Some((index, response)) = best {
            return Ok(ClientResponse::new(response, &nodes[index], attempts.count()));
        }
        let ((endpoint, status), earlier) = match (attempts.give_up(Instant::now()), failure) {
            (None, Some(failure)) => (failure, None),
            (silent, failure) => {
                let endpoint = Arc::clone(&nodes[silent.unwrap_or(0)].endpoint);
                ((endpoint, Box::new(call_failure::deadline_exceeded())), failure)
            }
        };
        Err(Error::Exhausted { attempts: attempts.count(), elapsed: started.elapsed(), endpoint, status, earlier })
    }

    /// Creates a write that is acknowledged only after its commit. The next write may go to another node, and must not
    /// be applied first.
    fn committed<T>(&self, message: T, timeout: Duration) -> Request<T> {
        let mut request = self.timed(message, timeout);
        request.metadata_mut().insert(ACK_HEADER, AsciiMetadataValue::from_static(ACK_AFTER_COMMIT));
        request
    }

    /// Creates a request with a timeout and the client's token.
    fn timed<T>(&self, message: T, timeout: Duration) -> Request<T> {
        let mut request = self.authorized(message);
        request.set_timeout(timeout);
        request
    }

    /// Creates a request with the client's token.
    fn authorized<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(authorization) = &self.inner.config.authorization {
            request.metadata_mut().insert("authorization", authorization.clone());
        }
        if self.inner.config.is_dry_run {
            request.metadata_mut().insert(DRY_RUN_HEADER, AsciiMetadataValue::from_static("true"));
        }
        request
    }
}

impl Node {
    fn new(endpoint: &str, config: &ClientConfig) -> Result<Self, Error> {
        let bad = |reason: String| Error::BadEndpoint { endpoint: endpoint.to_owned(), reason };
        let address = match endpoint.split_once("://") {
            None => format!("http://{endpoint}"),
            Some(("http", _)) if config.tls.is_none() => endpoint.to_owned(),
            // TLS is part of the connector, so the URI has the scheme http in either case.
            Some(("https", address)) if config.tls.is_some() => format!("http://{address}"),
            Some(("https", _)) => return Err(bad("https needs a TLS configuration".into())),
            Some(("http", _)) => return Err(bad("TLS is configured: use host:port or https://host:port".into())),
            Some(_) => return Err(bad("use host:port, http://host:port or https://host:port".into())),
        };
        let target = Endpoint::from_shared(address).map_err(|error| bad(error.to_string()))?;
        if target.uri().port_u16().is_none() {
            return Err(bad("the port is missing: use host:port".into()));
        }
        if tokio::runtime::Handle::try_current().is_err() {
            return Err(Error::NoRuntime);
        }
        let target = target
            .connect_timeout(config.connect_timeout)
            .http2_keep_alive_interval(config.keepalive)
            .keep_alive_timeout(config.keepalive)
            .keep_alive_while_idle(true)
            .tcp_nodelay(true);
        let channel = match &config.tls {
            Some(tls) => tls_channel::connect_lazy(&target, tls.clone()),
            None => target.connect_lazy(),
        };
        let engine_stub = EngineReportsClient::new(channel.clone())
            .max_decoding_message_size(config.message_bytes_max)
            .max_encoding_message_size(config.message_bytes_max);
        let stub = InferenceCacheClient::new(channel)
            .max_decoding_message_size(config.message_bytes_max)
            .max_encoding_message_size(config.message_bytes_max);
        Ok(Self { endpoint: endpoint.into(), stub, engine_stub })
    }
}

impl<T> ClientResponse<T> {
    fn new(response: Response<T>, node: &Node, attempts: u32) -> Self {
        let (headers, message, _) = response.into_parts();
        Self { message, endpoint: Arc::clone(&node.endpoint), attempts, headers }
    }
}

/// Returns the staleness of an answer; zero if the node doesn't tell.
fn staleness(headers: &MetadataMap) -> Duration {
    let ms = headers.get("x-prefixd-stale-ms").and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
    Duration::from_millis(ms.unwrap_or(0))
}

fn accepted(answer: ClientResponse<pb::Ack>) -> Result<ClientResponse<pb::Ack>, Error> {
    if answer.message.accepted {
        return Ok(answer);
    }
    Err(Error::NotAccepted { endpoint: answer.endpoint, reason_code: answer.message.reason_code })
}

#[cfg(test)]
mod tests;
