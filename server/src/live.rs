//! State that nodes share outside the Raft log, over [`prefixd_net::links`]. It needs no quorum, and never changes the
//! replicated state.
//!
//! The index service shares the heartbeats of registered engines, which carry their load and show that they are alive.
//! It also shares the findings and the totals of a node's [lookups](crate::lookup_samples).
//!
//! A node subscribes to each peer. The peer sends a snapshot of its state, then the message `Synced`, and then updates.
//! An extension adds its own messages to the same streams. `live.proto` defines the messages, and a *frame* is one
//! encoded message. In an upgrade, the old process (the *predecessor*) sends such a stream to its *successor*.

use crate::engine_counters::{EngineCounters, Reading};
use crate::health::HealthSampler;
use crate::lookup_samples::{Evaluation, LookupSamples, Observations};
use crate::recent_lookups::RecentLookups;
use bytes::Bytes;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use prefixd_net::BoxError;
use prefixd_net::links::{Frames, Links, Members, SharedState, Subscription, Transport, merge};
use prefixd_net::outbox::Outbox;
use prefixd_proto::engine::HeartbeatRequest;
use prefixd_proto::live::index_update::Kind;
use prefixd_proto::live::{Heartbeat, IndexUpdate, LookupTotals, Synced};
use prefixd_proto::{admin, engines};
use prefixd_raft::Node;
use prost::{DecodeError, Message};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

/// Memory for the heartbeats that wait for one peer. It holds about 15,000 of them.
const OUTBOX_BYTES: usize = 4 << 20;
/// Frames for one peer that are produced before the node port sends them.
const READY_FRAMES: usize = 256;
/// Maximum wait for [`Restore::restored`], which delays the subscriptions and thus the node's readiness.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(3);
/// A starting node updates the cluster time if that differs from the wall clock by more than this.
const MAX_CLOCK_SKEW: Duration = Duration::from_millis(500);
/// Interval at which old lookups expire and samples are evaluated.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);

/// The live state of the index service: the heartbeats of engines, the recent lookups and their samples.
pub(crate) struct IndexLiveState {
    node: Node,
    health: Arc<HealthSampler>,
    outbox: Outbox,
    pub(crate) recent_lookups: Arc<RecentLookups>,
    pub(crate) samples: LookupSamples,
    engine_counters: Mutex<EngineCounters>,
}

impl IndexLiveState {
    pub(crate) fn new(node: Node, health: Arc<HealthSampler>, lookups: RecentLookups) -> Arc<Self> {
        Arc::new(Self {
            node,
            health,
            outbox: Outbox::new(OUTBOX_BYTES),
            recent_lookups: Arc::new(lookups),
            samples: LookupSamples::default(),
            engine_counters: Mutex::default(),
        })
    }

    /// Forgets old lookups, passes new samples to `evaluate`, and shares its result with the peers. Never returns.
    pub(crate) async fn maintain(self: Arc<Self>, mut evaluate: impl FnMut(Observations, &Node) -> Evaluation) {
        loop {
            tokio::time::sleep(MAINTENANCE_INTERVAL).await;
            let recent_lookups = Arc::clone(&self.recent_lookups);
            // The panic hook logs a failure.
            _ = tokio::task::spawn_blocking(move || recent_lookups.expire(Instant::now())).await;
            self.engine_counters.lock().expire(self.node.now_us());
            let Evaluation { findings, totals } = evaluate(self.samples.take(), &self.node);
            if !totals.is_empty() {
                self.outbox.publish(|| encode(Kind::LookupTotals(LookupTotals { models: totals })));
            }
            for finding in findings {
                let message = admin::Finding::from(finding.clone());
                self.outbox.publish(|| encode(Kind::LookupFinding(message.encode_to_vec())));
                self.samples.add_finding(finding);
            }
        }
    }

    /// Records a heartbeat that a producer has sent to this node, and publishes it.
    pub(crate) fn publish_heartbeat(&self, mut heartbeat: HeartbeatRequest) {
        engines::trim_heartbeat(&mut heartbeat);
        let message = Heartbeat { heartbeat: Some(heartbeat), age_us: 0 };
        let is_registered = self.apply_heartbeat(&message);
        if is_registered {
            self.outbox.publish(|| encode(Kind::Heartbeat(message)));
        }
    }

    /// Stores a heartbeat beside the index, and renews the engine's subscription to recent lookups if it asks for them.
    /// Returns false if the engine isn't registered with the heartbeat's epoch.
    fn apply_heartbeat(&self, message: &Heartbeat) -> bool {
        let Some(request) = &message.heartbeat else { return false };
        let now_us = self.node.now_us();
        let stale_us = self.node.stale_ms().saturating_mul(1_000);
        let (id, mut heartbeat) = engines::heartbeat(request, now_us.saturating_sub(message.age_us));
        // The engine's entries can't be more current than this node's index.
        heartbeat.current_us = heartbeat.current_us.min(now_us.saturating_sub(stale_us));
        let view = self.node.view();
        if request.needs_lookups
            && let Some(summary) = view.engine(&id)
        {
            self.recent_lookups.subscribe(&summary.engine.registration, Instant::now());
        }
        let age = request.counters.and_then(|counters| counters.age_ms).map(Duration::from_millis);
        let producer_age = request.counters.and_then(|counters| counters.producer_age_ms).map(Duration::from_millis);
        let reading = Reading { at_us: heartbeat.at_us, totals: heartbeat.counters, age, producer_age };
        if view.record_heartbeat(&id, heartbeat).is_err() {
            return false;
        }
        let increase = self.engine_counters.lock().record(&id, reading);
        self.samples.count_engine_tokens(&id.tenant, &id.model, increase);
        true
    }

    /// Records a frame of a `peer`, or else of the predecessor. Returns true if the frame is `Synced`, as
    /// [`Subscription::receive`] requires.
    fn receive(&self, frame: Bytes, peer: Option<u64>) -> Result<bool, DecodeError> {
        let update = IndexUpdate::decode(frame)?;
        match update.kind {
            Some(Kind::Synced(_)) => return Ok(true),
            // The heartbeats of other processes aren't published again, so the result doesn't matter.
            Some(Kind::Heartbeat(message)) => _ = self.apply_heartbeat(&message),
            Some(Kind::LookupFinding(encoded)) => self.samples.add_finding(admin::Finding::decode(&*encoded)?.into()),
            Some(Kind::LookupTotals(totals)) => {
                if let Some(member) = peer {
                    self.samples.set_peer_totals(member, totals.models);
                }
            }
            None => {}
        }
        Ok(false)
    }

    /// Streams the latest heartbeat of each engine, and then all later updates merged with `extension_frames`.
    fn snapshot_and_updates(&self, extension_frames: Frames) -> Frames {
        // Subscribes before the snapshot is taken, so that no update is lost in between.
        let updates = self.outbox.subscribe().boxed();
        let node = self.node.clone();
        let encode_all = move || encode_heartbeats(&node);
        // If the task panics, the peer learns of each engine from its next heartbeat.
        let snapshot = async move { tokio::task::spawn_blocking(encode_all).await.unwrap_or_default() };
        stream::once(snapshot).flat_map(stream::iter).chain(merge(updates, extension_frames)).boxed()
    }
}

/// Encodes the latest heartbeat of each engine. Blocking.
fn encode_heartbeats(node: &Node) -> Vec<Bytes> {
    let now_us = node.now_us();
    let mut frames = Vec::new();
    for (id, heartbeat) in node.view().heartbeats() {
        let age_us = now_us.saturating_sub(heartbeat.at_us);
        let heartbeat = Some(engines::heartbeat_message(id, &heartbeat));
        frames.push(encode(Kind::Heartbeat(Heartbeat { heartbeat, age_us })));
    }
    frames
}

fn encode(kind: Kind) -> Bytes {
    IndexUpdate { kind: Some(kind) }.encode_to_vec().into()
}

/// The step of a node's start in which it takes over the live state of its predecessor.
///
/// The owner of this value waits for `caught_up`, reads `predecessor`, and signals `restored`. The tokens are one-time
/// signals: cancelling a token announces its event, and aborts nothing.
pub struct Restore {
    /// The node cancels this once its index and the cluster time are current. Live state refers to registered engines
    /// and contains relative times, so it must not be applied earlier.
    pub caught_up: CancellationToken,
    /// The frames of the predecessor, if it still runs. They must be read to their end, which also records the
    /// heartbeats among them.
    pub predecessor: Option<Frames>,
    /// Signals that the state is restored. The node then subscribes to its peers.
    pub restored: CancellationToken,
}

impl Restore {
    pub(crate) fn new(index_live: &Arc<IndexLiveState>, predecessor: Option<Frames>) -> Self {
        let index_live = Arc::clone(index_live);
        // Live state is best effort, so an invalid frame is skipped.
        let record = move |frame: &Bytes| _ = index_live.receive(frame.clone(), None);
        let predecessor = predecessor.map(|frames| frames.inspect(record).boxed());
        Self { caught_up: CancellationToken::new(), predecessor, restored: CancellationToken::new() }
    }

    /// Restores a node without an extension, whose only live state is the heartbeats.
    pub(crate) async fn run_without_extension(self) {
        self.caught_up.cancelled().await;
        let mut frames = self.predecessor.unwrap_or_else(|| stream::empty().boxed());
        // The stream itself records each frame. Updates follow `Synced` until the predecessor exits.
        while let Some(frame) = frames.next().await {
            if is_synced_frame(&frame) {
                self.restored.cancel();
            }
            tokio::task::coop::consume_budget().await;
        }
        self.restored.cancel();
    }
}

/// All live state of a node: that of the index service, and that of its extension.
pub(crate) struct LiveState {
    index_live: Arc<IndexLiveState>,
    extension: Option<Arc<dyn SharedState>>,
    /// Cancelled when the state of the peers has arrived, or the node has stopped waiting for it.
    synced: CancellationToken,
}

impl LiveState {
    /// Creates the state and registers it with the node, which serves it through `links` until it is dropped. The node
    /// isn't ready before it has the state of its peers. Their requests are answered on `runtime`.
    pub(crate) fn register(
        index_live: Arc<IndexLiveState>,
        extension: Option<Arc<dyn SharedState>>,
        links: Arc<Links>,
        runtime: Handle,
    ) -> Arc<Self> {
        let synced = index_live.health.delay_readiness("loading the live state of its peers");
        let state = Arc::new(Self { index_live, extension, synced });
        let weak = Arc::downgrade(&state);
        state.index_live.node.set_subscription_handler(move |requests| {
            let state = weak.upgrade()?;
            Some(poll_on(&runtime, links.serve(&*state, requests)))
        });
        state
    }

    /// Signals [`Restore::caught_up`], waits for [`Restore::restored`], and keeps the node subscribed to its peers.
    /// Never returns.
    pub(crate) async fn run(
        self: Arc<Self>,
        links: Arc<Links>,
        caught_up: CancellationToken,
        restored: CancellationToken,
    ) {
        let node = self.index_live.node.clone();
        node.ready().await;
        sync_clock(&node).await;
        caught_up.cancel();
        _ = tokio::time::timeout(RESTORE_TIMEOUT, restored.cancelled()).await;
        let failures = node.failures().clone();
        links.run(NodePort(node), self, failures).await;
    }

    /// Returns the state of this process and all its later updates, for the [`Restore`] of its successor.
    pub(crate) fn updates_for_successor(&self, extension_frames: Option<Frames>) -> Frames {
        let extension_frames = extension_frames.unwrap_or_else(|| index_only_frames(stream::pending().boxed()));
        self.index_live.snapshot_and_updates(extension_frames)
    }
}

/// Returns the same frames, but produces them on another runtime.
fn poll_on(runtime: &Handle, frames: Frames) -> Frames {
    let (sender, receiver) = mpsc::channel(READY_FRAMES);
    runtime.spawn(async move {
        let mut frames = pin!(frames.take_until(sender.closed()));
        while let Some(frame) = frames.next().await {
            _ = sender.send(frame).await;
        }
    });
    ReceiverStream::new(receiver).boxed()
}

/// True if a frame ends the initial state of a node.
fn is_synced_frame(frame: &Bytes) -> bool {
    matches!(IndexUpdate::decode(frame.clone()), Ok(IndexUpdate { kind: Some(Kind::Synced(_)) }))
}

/// The frames that a node without an extension sends besides heartbeats: `Synced`, and nothing more until `requests`
/// end.
fn index_only_frames(requests: Frames) -> Frames {
    // Yields nothing, but keeps the stream open until the requests end.
    let keep_open = requests.filter(|_| std::future::ready(false));
    // Peers ignore the origin of an index-only node.
    stream::iter([encode(Kind::Synced(Synced { origin: 0, is_index_only: true }))]).chain(keep_open).boxed()
}

impl SharedState for LiveState {
    fn serve(&self, requests: Frames) -> Frames {
        let extension_frames = match &self.extension {
            Some(extension) => extension.serve(requests),
            None => index_only_frames(requests),
        };
        self.index_live.snapshot_and_updates(extension_frames)
    }

    fn subscribe(&self, own_id: u64, member: u64) -> (Box<dyn Subscription>, Frames) {
        let index_live = Arc::clone(&self.index_live);
        let (extension, requests) = self.extension.as_ref().map(|state| state.subscribe(own_id, member)).unzip();
        // Only extensions send requests.
        let requests = requests.unwrap_or_else(|| stream::pending().boxed());
        (Box::new(PeerSubscription { member, index_live, extension }), requests)
    }

    fn mark_synced(&self) {
        if let Some(extension) = &self.extension {
            extension.mark_synced();
        }
        self.synced.cancel();
    }
}

/// Passes each frame of a peer to the extension and to the index service. Each ignores the messages of the other.
struct PeerSubscription {
    member: u64,
    index_live: Arc<IndexLiveState>,
    extension: Option<Box<dyn Subscription>>,
}

impl Subscription for PeerSubscription {
    fn receive(&mut self, frame: Bytes) -> Result<bool, BoxError> {
        if let Some(extension) = &mut self.extension {
            extension.receive(frame.clone())?;
        }
        Ok(self.index_live.receive(frame, Some(self.member))?)
    }
}

/// Brings the cluster time of a starting node up to date. If it jumped later, all live state would look overdue.
async fn sync_clock(node: &Node) {
    let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let is_skewed = wall.abs_diff(Duration::from_micros(node.now_us())) > MAX_CLOCK_SKEW;
    if is_skewed && let Err(error) = node.sync_clock().await {
        tracing::debug!(%error, "the cluster time will be set by the next log entry");
    }
}

/// The node port, as the transport of the live state.
struct NodePort(Node);

impl Transport for NodePort {
    fn members(&self) -> Option<Members> {
        self.0.other_members().map(|others| Members { own_id: others.own_id, peers: others.names })
    }

    fn is_ready(&self, member: u64) -> bool {
        self.0.polled_members().members.iter().any(|row| row.node_id == member && row.ready == Some(true))
    }

    async fn subscribe(&self, member: u64, requests: Frames) -> Result<Frames, BoxError> {
        Ok(self.0.subscribe(member, requests).await?)
    }
}
