//! Server streams that resume on another node when their connection breaks.

use super::{CallKind, Client, ClientResponse};
use crate::nodes::Stub;
use crate::{Error, retry};
use prefixd_api::inferencecache as pb;
use std::sync::Arc;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status, Streaming};

/// Request of a stream, which remembers where another node must continue.
pub trait StreamRequest: Clone + Send {
    /// Message of the stream.
    type Message;
    /// Opens the stream on a node.
    fn open(
        request: Request<Self>,
        node: Stub,
    ) -> impl Future<Output = Result<Response<Streaming<Self::Message>>, Status>> + Send;
    /// Updates the position to resume from, given the response headers.
    fn opened(&mut self, _headers: &MetadataMap) {}
    /// Moves the position to resume from past a message.
    fn received(&mut self, _message: &Self::Message) {}
}

impl StreamRequest for pb::StreamEventsRequest {
    type Message = pb::CacheEvent;

    async fn open(request: Request<Self>, mut node: Stub) -> Result<Response<Streaming<pb::CacheEvent>>, Status> {
        node.stream_cache_events(request).await
    }

    fn opened(&mut self, headers: &MetadataMap) {
        // A stream that breaks before its listing is finished needs a new listing.
        if self.send_initial_entries {
            return;
        }
        let applied = headers.get("x-prefixd-applied-index").and_then(|value| value.to_str().ok()?.parse().ok());
        let has_position = self.after_log_index != 0;
        if !has_position && let Some(applied) = applied {
            // The stream begins after all events of that log entry.
            self.after_log_index = applied;
            self.after_log_position = u32::MAX;
            self.after_cluster_id.clear();
        }
        if self.after_cluster_id.is_empty()
            && let Some(cluster) = headers.get("x-prefixd-cluster")
        {
            self.after_cluster_id = cluster.to_str().unwrap_or_default().to_owned();
        }
    }

    fn received(&mut self, event: &pb::CacheEvent) {
        self.after_log_index = event.log_index;
        self.after_log_position = event.log_position;
        self.after_cluster_id.clone_from(&event.cluster_id);
    }
}

impl StreamRequest for pb::StreamMetricsRequest {
    type Message = pb::Metric;

    async fn open(request: Request<Self>, mut node: Stub) -> Result<Response<Streaming<pb::Metric>>, Status> {
        node.stream_metrics(request).await
    }
}

/// Stream of messages from one node. It continues on another node when the connection breaks.
pub struct ClientStream<R: StreamRequest> {
    client: Client,
    request: R,
    /// `None` after an error.
    current: Option<ClientResponse<Streaming<R::Message>>>,
    opened_at: Instant,
    /// The failures since the last message.
    outage: Option<Outage>,
}

/// Consecutive failures of a stream.
#[derive(Clone, Copy)]
struct Outage {
    since: Instant,
    attempts: u32,
}

impl Client {
    /// Opens a stream of the changes to a tenant's prefixes and replicas. Events after the call are received once and
    /// in order, also if the node that sends them fails. An event with `missed_events` reports a loss.
    ///
    /// With `send_initial_entries`, the stream begins with the current entries, between events with `listing_started`
    /// and `listing_finished`. A new listing begins if the stream breaks during a listing, and in place of
    /// `missed_events`. Discard all earlier entries at each `listing_started`.
    ///
    /// # Errors
    /// [`Error::Exhausted`] and [`Error::Refused`].
    pub async fn events(
        &self,
        request: pb::StreamEventsRequest,
    ) -> Result<ClientStream<pb::StreamEventsRequest>, Error> {
        self.stream(request).await
    }

    /// Opens a stream of the metrics of one node. When the connection breaks, it continues with those of another node.
    /// To watch a certain node, use a client with this node alone.
    ///
    /// # Errors
    /// [`Error::Exhausted`] and [`Error::Refused`].
    pub async fn metrics(
        &self,
        request: pb::StreamMetricsRequest,
    ) -> Result<ClientStream<pb::StreamMetricsRequest>, Error> {
        self.stream(request).await
    }

    async fn stream<R: StreamRequest>(&self, request: R) -> Result<ClientStream<R>, Error> {
        let mut stream =
            ClientStream { client: self.clone(), request, current: None, opened_at: Instant::now(), outage: None };
        stream.open().await?;
        Ok(stream)
    }
}

impl<R: StreamRequest> ClientStream<R> {
    /// Waits for the next message. After an error, the next call continues after the last message. A call can be
    /// cancelled without losing a message.
    ///
    /// # Errors
    /// [`Error::Exhausted`] if no node continues the stream before
    /// [`ClientConfig::read_deadline`](crate::ClientConfig::read_deadline), and [`Error::Refused`].
    pub async fn next(&mut self) -> Result<R::Message, Error> {
        loop {
            let current = match &mut self.current {
                Some(current) => current,
                None => self.open().await?,
            };
            let status = match current.message.message().await {
                Ok(Some(message)) => {
                    self.outage = None;
                    self.request.received(&message);
                    return Ok(message);
                }
                Ok(None) => Status::unavailable("the node ended the stream"),
                Err(status) => status,
            };
            let endpoint = Arc::clone(&current.node);
            self.current = None;
            self.failed(endpoint, status).await?;
        }
    }

    /// Node that sent the last message, as in [`ClientResponse::node`]; `None` after an error.
    pub fn endpoint(&self) -> Option<&str> {
        self.current.as_ref().map(|current| &*current.node)
    }

    async fn open(&mut self) -> Result<&mut ClientResponse<Streaming<R::Message>>, Error> {
        let request = &self.request;
        let response = self
            .client
            .call(CallKind::Read, |node, _| R::open(self.client.request(request.clone()), node.stub.clone()))
            .await?;
        self.request.opened(&response.headers);
        self.opened_at = Instant::now();
        Ok(self.current.insert(response))
    }

    /// Waits before the stream is opened again. Returns an error if it has failed for too long.
    async fn failed(&mut self, endpoint: Arc<str>, status: Status) -> Result<(), Error> {
        if !retry::is_retryable(&status) {
            return Err(Error::Refused { endpoint, status: Box::new(status) });
        }
        let inner = &self.client.inner;
        if let Some(node) = inner.all().into_iter().find(|node| node.description == endpoint) {
            inner.reads.avoid(node.id, Instant::now(), None);
        }
        let deadline = inner.config.read_deadline;
        // A stream that stayed open for this long had recovered, even if it had no message.
        let had_recovered = self.opened_at.elapsed() >= deadline;
        let Outage { since, attempts } = match self.outage {
            Some(outage) if !had_recovered => Outage { attempts: outage.attempts + 1, ..outage },
            _ => Outage { since: Instant::now(), attempts: 1 },
        };
        let elapsed = since.elapsed();
        if elapsed >= deadline {
            self.outage = None;
            return Err(Error::Exhausted { attempts, elapsed, endpoint, status: Box::new(status), earlier: None });
        }
        self.outage = Some(Outage { since, attempts });
        let pause = retry::backoff(attempts, inner.config.backoff_base, inner.config.backoff_max, rand::random());
        tokio::time::sleep(pause).await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_names_its_cluster() {
        let mut request = pb::StreamEventsRequest::default();
        let mut headers = MetadataMap::new();
        headers.insert("x-prefixd-applied-index", 3_u64.into());
        for cluster in [1_u64, 2] {
            headers.insert("x-prefixd-cluster", cluster.into());
            request.opened(&headers);
            assert_eq!(request.after_cluster_id, "1");
        }
        request.received(&pb::CacheEvent { cluster_id: "2".into(), log_index: 7, ..Default::default() });
        assert_eq!(request.after_cluster_id, "2");
    }

    #[test]
    fn has_a_position_only_after_a_finished_listing() {
        let mut request = pb::StreamEventsRequest { send_initial_entries: true, ..Default::default() };
        let mut headers = MetadataMap::new();
        headers.insert("x-prefixd-applied-index", 3_u64.into());
        request.opened(&headers);
        assert_eq!(request.after_log_index, 0);
        request.received(&pb::CacheEvent { listing_finished: true, log_index: 7, ..Default::default() });
        assert_eq!(request.after_log_index, 7);
        request.received(&pb::CacheEvent { listing_started: true, ..Default::default() });
        assert_eq!(request.after_log_index, 0);
    }
}
