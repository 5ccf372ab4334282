//! StreamCacheEvents and StreamMetrics. A slow reader never blocks the node: it is notified of missed events, and
//! receives only the latest metrics.

use crate::auth::tenants::Right;
use crate::auth::{ALL_TENANTS, CallerToken};
use crate::grpc::GrpcContext;
use crate::grpc::call_bytes::Caller;
use crate::grpc::lookup::APPLIED_INDEX;
use parking_lot::Mutex;
use prefixd_index::{CacheChange, ChangeKind};
use prefixd_net::caller_usage::CallerUsage;
use prefixd_proto::inferencecache::cache_event::Type;
use prefixd_proto::inferencecache::{CacheEvent, Metric, StreamEventsRequest, StreamMetricsRequest};
use prefixd_raft::EntryChanges;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::http::HeaderMap;
use tonic::metadata::MetadataMap;
use tonic::{Extensions, Response, Status};

/// Maximum number of streams of a node, of both kinds.
const MAX_STREAMS: usize = 1_024;
/// Maximum number of streams of one caller, so that nobody can keep others out.
const MAX_STREAMS_OF_CALLER: usize = 256;
/// Messages that wait for the connection of a reader.
const QUEUE: usize = 64;
/// Log entries that are read at a time.
const ENTRIES_AT_ONCE: usize = 64;
/// Minimum time between two reads of a stream, so that many streams read many events at a time.
const READ_INTERVAL: Duration = Duration::from_millis(5);
const DEFAULT_METRICS_INTERVAL: Duration = Duration::from_secs(10);
const MIN_METRICS_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two checks of a stream's token.
const TOKEN_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Time that a reader has to take the last message.
const LAST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(1);
/// Metrics without names in the request.
const DEFAULT_METRICS: &str = "inferencecache_";

/// Stream of responses.
pub(super) type Responses<T> = ReceiverStream<Result<T, Status>>;

/// Open streams by caller.
#[derive(Default)]
pub(super) struct OpenStreams(Mutex<CallerUsage<Caller>>);

/// Counts a stream as open until dropped.
struct OpenStream {
    context: Arc<GrpcContext>,
    caller: Caller,
}

impl OpenStream {
    fn new(context: &Arc<GrpcContext>, caller: Caller) -> Result<Self, Status> {
        let mut open = context.open_streams.0.lock();
        if open.total() >= MAX_STREAMS {
            return Err(Status::resource_exhausted(format!(
                "this node has {MAX_STREAMS} open streams; use another node"
            )));
        }
        if open.held_by(&caller) >= MAX_STREAMS_OF_CALLER {
            return Err(Status::resource_exhausted(format!(
                "you have {MAX_STREAMS_OF_CALLER} open streams on this node"
            )));
        }
        open.add(&caller, 1);
        context.metrics.connections.event_streams.fetch_add(1, Relaxed);
        Ok(Self { context: Arc::clone(context), caller })
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.context.open_streams.0.lock().remove(&self.caller, 1);
        self.context.metrics.connections.event_streams.fetch_sub(1, Relaxed);
    }
}

impl GrpcContext {
    /// Starts a stream of the tenant's events.
    pub(super) fn cache_events(
        self: &Arc<Self>,
        request: StreamEventsRequest,
        (caller, token): (Caller, CallerToken),
    ) -> Result<Response<Responses<CacheEvent>>, Status> {
        let open = OpenStream::new(self, caller)?;
        let (sender, responses) = mpsc::channel(QUEUE);
        let applied_index = self.node.applied_index();
        let next = match request.after_log_index {
            0 => (applied_index + 1, 0),
            index => (index, request.after_log_position),
        };
        let tenant = request.tenant_id.clone();
        let reader = EventReader { request, next, sender: sender.clone(), context: Arc::clone(self) };
        tokio::spawn(serve(open, (token, tenant), sender, reader.run()));
        // Tells where another node continues if the stream breaks before its first event.
        let headers = MetadataMap::from_headers(HeaderMap::from_iter([(APPLIED_INDEX, applied_index.into())]));
        Ok(Response::from_parts(headers, ReceiverStream::new(responses), Extensions::default()))
    }

    /// Starts a stream of metrics.
    pub(super) fn metric_values(
        self: &Arc<Self>,
        request: StreamMetricsRequest,
        (caller, token): (Caller, CallerToken),
    ) -> Result<Responses<Metric>, Status> {
        let open = OpenStream::new(self, caller)?;
        let (sender, responses) = mpsc::channel(QUEUE);
        let interval = match request.interval_ms {
            0 => DEFAULT_METRICS_INTERVAL,
            ms => Duration::from_millis(ms.into()).max(MIN_METRICS_INTERVAL),
        };
        let send = send_metrics(Arc::clone(self), request.names, interval, sender.clone());
        tokio::spawn(serve(open, (token, ALL_TENANTS.to_owned()), sender, send));
        Ok(ReceiverStream::new(responses))
    }
}

/// Runs a stream until its reader has gone, the node stops, or the token no longer allows the tenant.
async fn serve<T>(
    open: OpenStream,
    (token, tenant): (CallerToken, String),
    sender: mpsc::Sender<Result<T, Status>>,
    stream: impl Future<Output = ()>,
) {
    let context = &open.context;
    let is_forbidden = async {
        loop {
            tokio::time::sleep(TOKEN_CHECK_INTERVAL).await;
            if let Err(status) = context.tenants.authorize(&token, &tenant, Right::Lookup) {
                return status;
            }
        }
    };
    let status = tokio::select! {
        () = sender.closed() => return,
        () = stream => return,
        () = context.stopping.cancelled() => context.reporting.stopping_status(),
        status = is_forbidden => status,
    };
    // A reader that takes nothing sees a stream without an end.
    _ = sender.send_timeout(Err(status), LAST_MESSAGE_TIMEOUT).await;
}

/// Sends the metrics with these names at an interval, until the reader has gone.
async fn send_metrics(
    context: Arc<GrpcContext>,
    names: Vec<String>,
    interval: Duration,
    sender: mpsc::Sender<Result<Metric, Status>>,
) {
    let mut ticks = tokio::time::interval(interval);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        for sample in context.samples.latest().await.iter() {
            let is_wanted = match &names[..] {
                [] => sample.family.starts_with(DEFAULT_METRICS),
                names => names.iter().any(|name| *name == sample.family || *name == sample.metric.name),
            };
            if is_wanted && sender.send(Ok(sample.metric.clone())).await.is_err() {
                return;
            }
        }
    }
}

/// Reads the events of one stream.
struct EventReader {
    request: StreamEventsRequest,
    /// Log index of the next event, and number of its entry's events that were read.
    next: (u64, u32),
    sender: mpsc::Sender<Result<CacheEvent, Status>>,
    context: Arc<GrpcContext>,
}

impl EventReader {
    async fn run(mut self) {
        let context = Arc::clone(&self.context);
        let mut applied = context.node.watch_applied();
        loop {
            let read = context.node.changes_since(self.next.0, ENTRIES_AT_ONCE);
            if let Some(index) = read.missing_until {
                self.next = (index + 1, 0);
                context.metrics.connections.events_missed.fetch_add(1, Relaxed);
                let missed = CacheEvent {
                    missed_events: true,
                    log_index: index,
                    log_position: u32::MAX,
                    ..CacheEvent::default()
                };
                if self.sender.send(Ok(missed)).await.is_err() {
                    return;
                }
                continue;
            }
            for entry in &read.entries {
                if self.send(entry).await.is_err() {
                    return;
                }
            }
            if read.entries.len() < ENTRIES_AT_ONCE {
                tokio::time::sleep(READ_INTERVAL).await;
                // Fails only when the node ends.
                if applied.wait_for(|index| *index >= self.next.0).await.is_err() {
                    return;
                }
            }
        }
    }

    /// Sends the events of a log entry that this stream wants.
    async fn send(&mut self, entry: &EntryChanges) -> Result<(), mpsc::error::SendError<Result<CacheEvent, Status>>> {
        let sent = if entry.index == self.next.0 { self.next.1 } else { 0 };
        for (position, change) in (1..).zip(entry.sorted()) {
            if position > sent && self.is_wanted(change) {
                self.sender.send(Ok(event(change, entry.index, position))).await?;
            }
        }
        self.next = (entry.index + 1, 0);
        Ok(())
    }

    fn is_wanted(&self, change: &CacheChange) -> bool {
        let StreamEventsRequest { model_id, tenant_id, types, .. } = &self.request;
        (tenant_id.is_empty() || *change.tenant == **tenant_id)
            && (model_id.is_empty() || *change.model == **model_id)
            && (types.is_empty() || types.contains(&(event_type(change.kind) as i32)))
    }
}

fn event_type(kind: ChangeKind) -> Type {
    match kind {
        ChangeKind::Cleared => Type::AllCleared,
        ChangeKind::Updated => Type::ReplicaUpdated,
        ChangeKind::Added => Type::PrefixAdded,
        ChangeKind::Removed => Type::PrefixEvicted,
    }
}

fn event(change: &CacheChange, log_index: u64, log_position: u32) -> CacheEvent {
    let (scheme, adapter) = change.partition.clone().unwrap_or_default();
    CacheEvent {
        r#type: event_type(change.kind) as i32,
        replica_id: change.replica.to_string(),
        model_id: change.model.to_string(),
        tenant_id: change.tenant.to_string(),
        prefix_hash: change.hash.to_vec().into(),
        adapter_id: adapter.to_string(),
        hash_scheme: scheme.to_string(),
        log_index,
        log_position,
        ..CacheEvent::default()
    }
}
