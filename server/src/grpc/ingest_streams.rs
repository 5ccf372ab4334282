//! Limits the open ReportCacheState streams. At the limit, a new stream replaces a stream of the caller with the most
//! streams, so that no caller can lock out the others. Idle streams are ended after a timeout.

use crate::grpc::caller::Caller;
use crate::metrics::Metrics;
use crate::metrics::results::CallResult;
use parking_lot::Mutex;
use prefixd_net::caller_usage::CallerUsage;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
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
    open: Mutex<StreamTable>,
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
    /// When the node began to wait for the client's next message; `None` while it handles a message.
    waiting_since: Mutex<Option<Instant>>,
    replaced: CancellationToken,
}

/// Counts a stream as open until dropped.
pub(super) struct OpenStream {
    streams: Arc<IngestStreams>,
    id: u64,
    pub(super) stream: Arc<IngestStream>,
}

impl IngestStreams {
    pub(super) fn new(limit: usize, idle_timeout: Duration, metrics: Arc<Metrics>) -> Arc<Self> {
        Arc::new(Self { limit, idle_timeout, open: Mutex::default(), metrics })
    }

    /// Opens a stream. Returns `None` if the limit is reached, and no stream can be replaced.
    pub(super) fn open(self: &Arc<Self>, caller: Caller) -> Option<OpenStream> {
        let mut open = self.open.lock();
        if open.streams.len() >= self.limit {
            let replaced = open.replaceable(&caller)?;
            if let Some(stream) = open.remove(replaced) {
                stream.replaced.cancel();
            }
        }
        open.last_id += 1;
        let id = open.last_id;
        let waiting_since = Mutex::new(Some(Instant::now()));
        let stream = Arc::new(IngestStream { caller, waiting_since, replaced: CancellationToken::new() });
        open.by_caller.add(&caller, 1);
        open.streams.insert(id, stream.clone());
        Some(OpenStream { streams: self.clone(), id, stream })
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
    fn replaceable(&self, newcomer: &Caller) -> Option<u64> {
        let (&largest, count) = self.by_caller.largest()?;
        if count <= self.by_caller.held_by(newcomer) + 1 {
            return None;
        }
        let streams = self.streams.iter().filter(|(_, stream)| stream.caller == largest);
        // Busy streams sort after all waiting streams.
        let waits_longest = streams.min_by_key(|(_, stream)| {
            let since = stream.waiting_since();
            (since.is_none(), since)
        });
        waits_longest.map(|(id, _)| *id)
    }
}

impl IngestStream {
    fn waiting_since(&self) -> Option<Instant> {
        *self.waiting_since.lock()
    }

    /// Notes that the node has handled all messages and waits for the client.
    pub(super) fn mark_waiting(&self) {
        self.waiting_since.lock().get_or_insert_with(Instant::now);
    }

    /// Notes that a whole message, or the end of the stream, has arrived.
    pub(super) fn mark_received(&self) {
        *self.waiting_since.lock() = None;
    }
}

impl OpenStream {
    /// Waits until the node must end the stream. Returns the response for its client.
    pub(super) async fn ended_by_node(&self) -> Response<Body> {
        let timeout = self.streams.idle_timeout;
        let idle = async {
            loop {
                let waited = self.stream.waiting_since().map_or(Duration::ZERO, |since| since.elapsed());
                if waited >= timeout {
                    return;
                }
                tokio::time::sleep(timeout - waited).await;
            }
        };
        tokio::select! {
            () = idle => {
                self.streams.metrics.connections.streams_idle.fetch_add(1, Relaxed);
                let status =
                    Status::unavailable("timed out waiting for a complete message; open a new stream to send more");
                let mut response = status.into_http();
                // No report has failed.
                response.extensions_mut().insert(CallResult::Ok);
                response
            }
            () = self.stream.replaced.cancelled() => {
                self.streams.metrics.connections.streams_replaced.fetch_add(1, Relaxed);
                Status::resource_exhausted(
                    "this node has reached its limit of streams, and most streams are yours: this stream was closed \
                     to admit another caller",
                )
                .into_http()
            }
        }
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.streams.open.lock().remove(self.id);
    }
}
