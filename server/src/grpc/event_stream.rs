//! StreamCacheEvents: sends the changes of the index to a client. A slow client never blocks the node, and is told
//! that it has missed events.
//!
//! A stream can begin with a *listing* of the current index entries. Before each page of the listing, the stream sends
//! the changes up to the page's log index. Events therefore stay in order, and a long listing doesn't fall behind the
//! changes that the node retains.

use crate::grpc::caller::Caller;
use crate::grpc::drain::stopping_status;
use crate::grpc::lookup::{APPLIED_INDEX, STALE_MS};
use crate::grpc::streams::{OpenStream, QUEUE_LENGTH, Responses, send, serve};
use crate::grpc::{CLUSTER_HEADER, GrpcContext, no_cluster_status};
use prefixd_index::{CacheChange, ChangeKind, EntryFilter, ListedEntry, Listing, ListingPage};
use prefixd_proto::inferencecache::cache_event::Type;
use prefixd_proto::inferencecache::{CacheEvent, StreamEventsRequest};
use prefixd_raft::EntryChanges;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::http::HeaderMap;
use tonic::metadata::MetadataMap;
use tonic::{Extensions, Response, Status};

/// Log entries that are read at a time.
const LOG_ENTRIES_PER_READ: usize = 64;
/// Minimum time between two reads of a stream, so that a busy stream reads in batches.
const READ_INTERVAL: Duration = Duration::from_millis(5);
/// Average time that a client may take for a page of a listing.
const TIME_PER_PAGE: Duration = Duration::from_millis(500);
/// Staleness of the node above which an idle stream ends. Idle streams also check it at this interval.
const MAX_STALENESS: Duration = Duration::from_secs(3);
/// A `log_position` numbers the events of one log entry, starting at 1. This value follows all of them.
const END_OF_LOG_ENTRY: u32 = u32::MAX;

impl GrpcContext {
    /// Starts a stream of the tenant's events.
    pub(super) fn cache_events(
        self: &Arc<Self>,
        request: StreamEventsRequest,
        caller: Caller,
    ) -> Result<Response<Responses<CacheEvent>>, Status> {
        let open = OpenStream::new(self, caller)?;
        let (sender, responses) = mpsc::channel(QUEUE_LENGTH);
        let applied_index = self.node.applied_index();
        let cluster_id = self.node.cluster_id().ok_or_else(|| no_cluster_status(&self.node))?;
        let cluster_id = format!("{cluster_id:032x}");
        let start = Start::of(&request, &cluster_id);
        let cursor = match start {
            Start::AfterPosition => {
                Cursor { log_index: request.after_log_index, events_read: request.after_log_position }
            }
            Start::NextEvent | Start::Listing | Start::InvalidPosition => Cursor::after(applied_index),
        };
        let headers = self.resume_headers(applied_index, &cluster_id);
        let tenant = request.tenant_id.clone();
        let context = Arc::clone(self);
        let stream =
            EventStream { request, caller, cluster_id, cursor, is_listing: false, sender: sender.clone(), context };
        tokio::spawn(serve(open, tenant, sender, stream.run(start)));
        Ok(Response::from_parts(headers, ReceiverStream::new(responses), Extensions::default()))
    }

    /// Returns the headers with which a client can resume on another node if the stream breaks before its first event.
    fn resume_headers(&self, applied_index: u64, cluster_id: &str) -> MetadataMap {
        let mut headers = HeaderMap::new();
        headers.insert(APPLIED_INDEX, applied_index.into());
        headers.insert(STALE_MS, self.node.stale_ms().into());
        // Hexadecimal digits are always a valid header value.
        if let Ok(cluster) = cluster_id.parse() {
            headers.insert(CLUSTER_HEADER, cluster);
        }
        MetadataMap::from_headers(headers)
    }
}

/// The beginning of a stream of events.
#[derive(Copy, Clone, PartialEq, Eq)]
enum Start {
    /// Starts with the next change.
    NextEvent,
    /// Resumes after the position in the request.
    AfterPosition,
    /// Lists the current index entries first.
    Listing,
    /// Tells the client that it has missed events, and continues with the next change.
    InvalidPosition,
}

impl Start {
    /// A position is valid only in the cluster that issued it. If the request names no cluster, a client that keeps a
    /// copy of the index gets a new listing, because a wrong position would corrupt that copy silently.
    fn of(request: &StreamEventsRequest, cluster_id: &str) -> Self {
        // Protobuf encodes an absent log index as 0.
        let has_position = request.after_log_index > 0;
        if has_position && request.after_cluster_id == cluster_id {
            Self::AfterPosition
        } else if request.send_initial_entries {
            Self::Listing
        } else if !has_position {
            Self::NextEvent
        } else if request.after_cluster_id.is_empty() {
            Self::AfterPosition
        } else {
            Self::InvalidPosition
        }
    }
}

/// Result of sending events.
#[derive(Copy, Clone, PartialEq, Eq)]
enum Delivery {
    Complete,
    /// The node no longer has some of the changes. The stream's cursor is after them.
    MissedChanges,
}

/// The position of a stream's next event in the log.
#[derive(Copy, Clone)]
struct Cursor {
    /// At least 1, because a stream starts after the applied index or at a nonzero index from its request.
    log_index: u64,
    /// Number of the log entry's events that precede the position.
    events_read: u32,
}

impl Cursor {
    /// The position after all events of a log entry.
    fn after(log_index: u64) -> Self {
        Self { log_index: log_index + 1, events_read: 0 }
    }
}

/// The state of one StreamCacheEvents call.
struct EventStream {
    request: StreamEventsRequest,
    caller: Caller,
    cluster_id: String,
    cursor: Cursor,
    /// True while a listing is in progress.
    is_listing: bool,
    sender: mpsc::Sender<Result<CacheEvent, Status>>,
    context: Arc<GrpcContext>,
}

impl EventStream {
    async fn run(mut self, start: Start) -> Result<Infallible, Status> {
        match start {
            Start::Listing => self.send_listing().await?,
            Start::InvalidPosition => self.send_missed_events().await?,
            Start::NextEvent | Start::AfterPosition => {}
        }
        let mut applied = self.context.node.watch_applied();
        loop {
            let last_index = self.wait_for_log_entry(&mut applied).await?;
            match self.send_changes(last_index).await? {
                Delivery::Complete => tokio::time::sleep(READ_INTERVAL).await,
                Delivery::MissedChanges if self.request.send_initial_entries => self.send_listing().await?,
                Delivery::MissedChanges => self.send_missed_events().await?,
            }
        }
    }

    async fn send_missed_events(&self) -> Result<(), Status> {
        send(&self.sender, CacheEvent { missed_events: true, ..self.bookmark() }).await
    }

    /// Waits until the stream's next log entry is applied, and returns the applied index. Fails on a stale node,
    /// because the client can't tell its silence from a cluster without changes.
    async fn wait_for_log_entry(&self, applied: &mut watch::Receiver<u64>) -> Result<u64, Status> {
        loop {
            match timeout(MAX_STALENESS, applied.wait_for(|index| *index >= self.cursor.log_index)).await {
                Ok(Ok(index)) => return Ok(*index),
                Ok(Err(_closed)) => return Err(stopping_status()),
                Err(_elapsed) => {}
            }
            if Duration::from_millis(self.context.node.stale_ms()) > MAX_STALENESS {
                return Err(Status::unavailable(
                    "this node is behind the cluster; continue the stream on another node",
                ));
            }
        }
    }

    /// Sends a complete listing between its markers. Starts over if the client misses changes meanwhile.
    async fn send_listing(&mut self) -> Result<(), Status> {
        self.is_listing = true;
        loop {
            send(&self.sender, CacheEvent { listing_started: true, ..CacheEvent::default() }).await?;
            if self.send_pages().await? == Delivery::Complete {
                break;
            }
        }
        self.is_listing = false;
        send(&self.sender, CacheEvent { listing_finished: true, ..self.bookmark() }).await
    }

    /// Sends the pages of a listing, once the limit on concurrent listings allows it.
    async fn send_pages(&mut self) -> Result<Delivery, Status> {
        let context = Arc::clone(&self.context);
        let _slot = context.budget.listings.acquire(self.caller).await;
        self.cursor = Cursor::after(context.node.applied_index());
        let tenant = self.request.tenant_id.clone();
        let model = self.request.model_id.clone();
        let mut rest = Some(Listing::new(EntryFilter::from_request(tenant, model, String::new())));
        // Waiting for the client uses up its time, and each page earns it `TIME_PER_PAGE`.
        let max_time_left = context.limits.listing_page_timeout;
        let mut time_left = max_time_left;
        while let Some(listing) = rest {
            // A listing fails only after the apply thread has ended.
            let page = context.node.list(listing).await.map_err(|_| stopping_status())?;
            let began = Instant::now();
            let Ok(delivery) = timeout(time_left, self.send_page(&page)).await else {
                return Err(Status::resource_exhausted("you read the listing too slowly"));
            };
            let unused = time_left.saturating_sub(began.elapsed());
            time_left = (unused + TIME_PER_PAGE).min(max_time_left);
            if delivery? == Delivery::MissedChanges {
                return Ok(Delivery::MissedChanges);
            }
            rest = page.rest;
        }
        Ok(Delivery::Complete)
    }

    /// Sends the changes up to the log index of a page, and then its index entries.
    async fn send_page(&mut self, page: &ListingPage) -> Result<Delivery, Status> {
        let delivery = self.send_changes(page.log_index).await?;
        if delivery == Delivery::Complete {
            for entry in page.entries() {
                send(&self.sender, listed_event(entry)).await?;
            }
        }
        Ok(delivery)
    }

    /// Sends the changes up to and including a log index that is applied.
    async fn send_changes(&mut self, last_index: u64) -> Result<Delivery, Status> {
        while self.cursor.log_index <= last_index {
            let mut batch = self.context.node.changes_since(self.cursor.log_index, LOG_ENTRIES_PER_READ);
            if let Some(index) = batch.missing_until {
                self.cursor = Cursor::after(index);
                self.context.metrics.connections.count_missed_events();
                return Ok(Delivery::MissedChanges);
            }
            batch.entries.retain(|log_entry| log_entry.index <= last_index);
            for log_entry in &batch.entries {
                self.send_log_entry(log_entry).await?;
            }
            // After a short read, the remaining log entries up to `last_index` have no changes.
            if batch.entries.len() < LOG_ENTRIES_PER_READ {
                self.cursor = Cursor::after(last_index);
            }
        }
        Ok(Delivery::Complete)
    }

    /// Sends the events of a log entry that this stream wants.
    async fn send_log_entry(&mut self, log_entry: &EntryChanges) -> Result<(), Status> {
        let already_read = if log_entry.index == self.cursor.log_index { self.cursor.events_read } else { 0 };
        for (position, change) in (1..).zip(log_entry.sorted()) {
            if position > already_read && self.is_wanted(change) {
                let mut event = change_event(change);
                // A listing can't be resumed, so its events have no position.
                if !self.is_listing {
                    event = self.with_position(log_entry.index, position, event);
                }
                send(&self.sender, event).await?;
            }
        }
        self.cursor = Cursor::after(log_entry.index);
        Ok(())
    }

    /// Returns an event that has only a position: the end of the last log entry that the stream has read.
    fn bookmark(&self) -> CacheEvent {
        self.with_position(self.cursor.log_index - 1, END_OF_LOG_ENTRY, CacheEvent::default())
    }

    /// Gives an event a position in the log of this cluster.
    fn with_position(&self, log_index: u64, log_position: u32, event: CacheEvent) -> CacheEvent {
        CacheEvent { log_index, log_position, cluster_id: self.cluster_id.clone(), ..event }
    }

    /// Applies the filters of the request. An empty filter matches everything.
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

fn change_event(change: &CacheChange) -> CacheEvent {
    let prefix = change.prefix.clone().unwrap_or_default();
    CacheEvent {
        r#type: event_type(change.kind) as i32,
        replica_id: change.replica.to_string(),
        model_id: change.model.to_string(),
        tenant_id: change.tenant.to_string(),
        prefix_hash: prefix.hash.into_vec().into(),
        adapter_id: prefix.adapter.to_string(),
        hash_scheme: prefix.scheme.to_string(),
        ..CacheEvent::default()
    }
}

fn listed_event(entry: ListedEntry<'_>) -> CacheEvent {
    CacheEvent {
        r#type: Type::PrefixAdded as i32,
        replica_id: entry.replica.to_owned(),
        model_id: entry.model.to_owned(),
        tenant_id: entry.tenant.to_owned(),
        prefix_hash: entry.hash.to_vec().into(),
        adapter_id: entry.adapter.to_owned(),
        hash_scheme: entry.scheme.to_owned(),
        ..CacheEvent::default()
    }
}
