//! Limits the open ReportCacheState streams. At the limit, a new stream replaces a stream of the caller with the most
//! streams, so that no caller can lock out the others. Idle streams are ended after a timeout.

use crate::grpc::caller::Caller;
use crate::metrics::Metrics;
use crate::metrics::results::CallResult;
use parking_lot::Mutex;
use prefixd_net::caller_usage::CallerUsage;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::Response;

/// The open streams of a node.
pub(super) struct IngestStreams {
    limit: usize,
    idle_timeout: Duration,
    table: Mutex<StreamTable>,
    metrics: Arc<Metrics>,
}

#[derive(Default)]
struct StreamTable {
    /// Streams by id, the oldest first.
    streams: BTreeMap<u64, Arc<IngestStream>>,
    by_caller: CallerUsage<Caller>,
    last_id: u64,
}

/// State of one stream.
pub(super) struct IngestStream {
    caller: Caller,
    activity: Mutex<Activity>,
    /// Cancelled when a new stream takes the place of this one.
    replaced: CancellationToken,
}

/// What a stream is doing. The stream that has been idle the longest sorts first.
#[derive(Copy, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Activity {
    /// The node waits for the client's next message.
    IdleSince(Instant),
    /// The node handles a message.
    Busy,
}

/// Counts a stream as open until dropped.
pub(super) struct IngestStreamGuard {
    streams: Arc<IngestStreams>,
    id: u64,
    pub(super) stream: Arc<IngestStream>,
}

impl IngestStreams {
    pub(super) fn new(limit: usize, idle_timeout: Duration, metrics: Arc<Metrics>) -> Arc<Self> {
        Arc::new(Self { limit, idle_timeout, table: Mutex::default(), metrics })
    }

    /// Opens a stream. Returns `None` if the limit is reached, and no stream can be replaced.
    pub(super) fn open(self: &Arc<Self>, caller: Caller) -> Option<IngestStreamGuard> {
        let mut table = self.table.lock();
        if table.streams.len() >= self.limit {
            let replaced_id = table.stream_to_replace(&caller)?;
            if let Some(stream) = table.remove(replaced_id) {
                stream.replaced.cancel();
            }
        }
        table.last_id += 1;
        let id = table.last_id;
        let activity = Mutex::new(Activity::IdleSince(Instant::now()));
        let stream = Arc::new(IngestStream { caller, activity, replaced: CancellationToken::new() });
        table.by_caller.add(&caller, 1);
        table.streams.insert(id, stream.clone());
        Some(IngestStreamGuard { streams: self.clone(), id, stream })
    }
}

impl StreamTable {
    fn remove(&mut self, id: u64) -> Option<Arc<IngestStream>> {
        let stream = self.streams.remove(&id)?;
        self.by_caller.remove(&stream.caller, 1);
        Some(stream)
    }

    /// Returns the id of the stream that has been idle the longest, among those of the caller with the most streams.
    /// Returns `None` if replacing it would leave `newcomer` with more streams than that caller.
    fn stream_to_replace(&self, newcomer: &Caller) -> Option<u64> {
        let (&top_caller, top_count) = self.by_caller.largest()?;
        if top_count <= self.by_caller.held_by(newcomer) + 1 {
            return None;
        }
        let streams = self.streams.iter().filter(|(_, stream)| stream.caller == top_caller);
        streams.min_by_key(|(_, stream)| stream.activity()).map(|(id, _)| *id)
    }
}

impl IngestStream {
    fn activity(&self) -> Activity {
        *self.activity.lock()
    }

    /// Notes that the node has handled all messages and waits for the client.
    pub(super) fn mark_idle(&self) {
        let mut activity = self.activity.lock();
        if *activity == Activity::Busy {
            *activity = Activity::IdleSince(Instant::now());
        }
    }

    /// Notes that a whole message, or the end of the stream, has arrived.
    pub(super) fn mark_busy(&self) {
        *self.activity.lock() = Activity::Busy;
    }

    /// Waits until the stream has been idle for `timeout` without interruption.
    async fn idle_for(&self, timeout: Duration) {
        loop {
            let idle = match self.activity() {
                Activity::IdleSince(since) => since.elapsed(),
                Activity::Busy => Duration::ZERO,
            };
            if idle >= timeout {
                return;
            }
            tokio::time::sleep(timeout - idle).await;
        }
    }
}

impl IngestStreamGuard {
    /// Waits until the node must end the stream. Returns the response for its client.
    pub(super) async fn ended_by_node(&self) -> Response<Body> {
        tokio::select! {
            () = self.stream.idle_for(self.streams.idle_timeout) => {
                self.streams.metrics.connections.count_idle_ingest_stream();
                let status =
                    Status::unavailable("timed out waiting for a complete message; open a new stream to send more");
                let mut response = status.into_http();
                // The metrics count the call as a success, because no report has failed.
                response.extensions_mut().insert(CallResult::Ok);
                response
            }
            () = self.stream.replaced.cancelled() => {
                self.streams.metrics.connections.count_replaced_ingest_stream();
                Status::resource_exhausted(
                    "this node has reached its limit of streams, and most streams are yours: this stream was closed \
                     to admit another caller",
                )
                .into_http()
            }
        }
    }
}

impl Drop for IngestStreamGuard {
    fn drop(&mut self) {
        self.streams.table.lock().remove(self.id);
    }
}
