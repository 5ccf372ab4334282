//! Links between the nodes of a cluster, for state that isn't in the Raft log.
//!
//! A node's *peers* are the other members of its cluster. It subscribes to each, and receives a snapshot of the peer's
//! state followed by updates. This module keeps the subscriptions open. It doesn't read their frames: a [`SharedState`]
//! produces and applies them.

use crate::failures::{Failures, Operation};
use crate::{BoxError, error_chain};
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

/// Interval at which the list of peers is read while this node waits for their state.
const STARTING_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Interval at which the list of peers is read afterwards.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum wait of a starting node for the state of its peers.
const SYNC_TIMEOUT: Duration = Duration::from_secs(2);
/// Initial backoff after a subscription has failed.
const MIN_BACKOFF: Duration = Duration::from_millis(50);
/// The backoff doubles up to this limit.
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// Encoded messages in one direction.
pub type Frames = BoxStream<'static, Bytes>;

/// The members of a cluster, as one node sees them.
#[derive(Debug)]
pub struct Members {
    /// Id of this node.
    pub own_id: u64,
    /// Names of its peers by id.
    pub peers: BTreeMap<u64, String>,
}

/// Connections to the other nodes.
pub trait Transport: Send + Sync + 'static {
    /// Returns the current members, or `None` while they aren't known.
    fn members(&self) -> Option<Members>;

    /// True if a peer is known to be ready, so that a subscription to it should succeed.
    fn is_ready(&self, peer: u64) -> bool;

    /// Calls [`Links::serve`] on a peer. The stream ends when the connection fails.
    ///
    /// # Errors
    /// The peer can't be reached.
    fn subscribe(&self, peer: u64, requests: Frames) -> impl Future<Output = Result<Frames, BoxError>> + Send;
}

/// The state that a node shares with its peers.
pub trait SharedState: Send + Sync + 'static {
    /// Serves a subscriber: returns a snapshot, the later updates, and the answers to the subscriber's requests. The
    /// stream ends when the requests do, or when the subscriber has fallen behind.
    fn serve(&self, requests: Frames) -> Frames;

    /// Begins a subscription of the node `own_id` to `peer`. Also returns the requests to send to the peer.
    fn subscribe(&self, own_id: u64, peer: u64) -> (Box<dyn Subscription>, Frames);

    /// Records that the state of all peers has arrived, or isn't waited for any longer. May be called repeatedly.
    fn mark_synced(&self);
}

/// The receiving end of one subscription. It is dropped when the subscription ends.
pub trait Subscription: Send {
    /// Applies a frame of the peer. Returns true if the frame completes the peer's snapshot.
    ///
    /// # Errors
    /// The frame is invalid. This ends the subscription.
    fn receive(&mut self, frame: Bytes) -> Result<bool, BoxError>;
}

/// The subscriptions of one node to its peers.
#[derive(Debug, Default)]
pub struct Links {
    /// Ids of the peers whose snapshots have arrived.
    connected: Mutex<BTreeSet<u64>>,
    /// Notified when a peer subscribes to this node, so that the reverse subscription can skip its backoff.
    peer_subscribed: Notify,
}

impl Links {
    /// Returns the ids of the peers whose state this node receives.
    pub fn connected(&self) -> BTreeSet<u64> {
        self.connected.lock().clone()
    }

    /// Serves a peer that subscribes to `state`.
    pub fn serve(&self, state: &dyn SharedState, requests: Frames) -> Frames {
        self.peer_subscribed.notify_waiters();
        state.serve(requests)
    }

    /// Keeps a subscription to each peer, until the future is dropped. Marks `state` as synced when each subscription
    /// has delivered a snapshot or failed once, or after [`SYNC_TIMEOUT`]. Failed subscriptions to ready peers are
    /// recorded in `failures`.
    pub async fn run(self: Arc<Self>, transport: impl Transport, state: Arc<dyn SharedState>, failures: Failures) {
        let transport = Arc::new(transport);
        let mut running: HashMap<u64, LinkTask> = HashMap::new();
        let deadline = Instant::now() + SYNC_TIMEOUT;
        let mut is_synced = false;
        loop {
            if let Some(Members { own_id, peers }) = transport.members() {
                running.retain(|id, _| peers.contains_key(id));
                for (id, name) in peers {
                    if running.contains_key(&id) {
                        continue;
                    }
                    let link = Link {
                        own_id,
                        peer_id: id,
                        subscribing: failures.operation(format!("subscribe to the live state of {name}")),
                        peer_name: name,
                        transport: Arc::clone(&transport),
                        state: Arc::clone(&state),
                        links: Arc::clone(&self),
                        synced_or_failed: CancellationToken::new(),
                    };
                    running.insert(id, link.spawn());
                }
                is_synced |= running.values().all(|task| task.synced_or_failed.is_cancelled());
            }
            is_synced |= Instant::now() >= deadline;
            if is_synced {
                state.mark_synced();
            }
            tokio::time::sleep(if is_synced { POLL_INTERVAL } else { STARTING_POLL_INTERVAL }).await;
        }
    }
}

/// Interleaves two streams. The result ends as soon as either stream ends.
pub fn merge(first: Frames, second: Frames) -> Frames {
    // `None` marks the end of either stream, and `scan` stops at the first `None`.
    let with_end = |frames: Frames| frames.map(Some).chain(stream::iter([None]));
    let both = stream::select(with_end(first), with_end(second));
    both.scan((), |(), frame| std::future::ready(frame)).boxed()
}

/// The subscription to one peer.
struct Link<T> {
    own_id: u64,
    peer_id: u64,
    peer_name: String,
    subscribing: Operation,
    transport: Arc<T>,
    state: Arc<dyn SharedState>,
    links: Arc<Links>,
    /// A flag that is set, by cancelling it, once the peer's snapshot has arrived or the first attempt has failed.
    synced_or_failed: CancellationToken,
}

/// The task of a [`Link`]. Dropping this value stops the task.
struct LinkTask {
    synced_or_failed: CancellationToken,
    _stop: DropGuard,
}

impl<T: Transport> Link<T> {
    fn spawn(self) -> LinkTask {
        let synced_or_failed = self.synced_or_failed.clone();
        let removed = CancellationToken::new();
        tokio::spawn(self.run(removed.clone()));
        LinkTask { synced_or_failed, _stop: removed.drop_guard() }
    }

    /// Subscribes again after each failure, until the peer is `removed`.
    async fn run(self, removed: CancellationToken) {
        let mut backoff = MIN_BACKOFF;
        while !removed.is_cancelled() {
            // Created before the attempt, so that no notification during it is lost.
            let peer_subscribed = self.links.peer_subscribed.notified();
            if let Some(Err(error)) = removed.run_until_cancelled(self.receive_updates()).await {
                // A peer that is down has its own finding.
                if self.transport.is_ready(self.peer_id) {
                    self.subscribing.record_error(error_chain(&*error));
                } else {
                    self.subscribing.clear();
                }
            }
            self.synced_or_failed.cancel();
            let was_connected = self.links.connected.lock().remove(&self.peer_id);
            if was_connected {
                tracing::info!(peer = self.peer_name, "lost the subscription to a peer's live state");
                backoff = MIN_BACKOFF;
            }
            // A new subscriber shortens the backoff, but not below the minimum.
            tokio::time::sleep(MIN_BACKOFF).await;
            _ = tokio::time::timeout(backoff - MIN_BACKOFF, peer_subscribed).await;
            backoff = (2 * backoff).min(MAX_BACKOFF);
        }
    }

    /// Applies the peer's frames until the subscription ends.
    async fn receive_updates(&self) -> Result<(), BoxError> {
        let (mut subscription, requests) = self.state.subscribe(self.own_id, self.peer_id);
        let mut frames = self.transport.subscribe(self.peer_id, requests).await?;
        while let Some(frame) = frames.next().await {
            let is_snapshot_complete = subscription.receive(frame)?;
            if is_snapshot_complete {
                self.links.connected.lock().insert(self.peer_id);
                self.synced_or_failed.cancel();
                self.subscribing.clear();
                tracing::info!(peer = self.peer_name, "synchronized the live state of a peer");
            }
            tokio::task::coop::consume_budget().await;
        }
        if !self.links.connected.lock().contains(&self.peer_id) {
            return Err("the stream ended before the peer's snapshot was complete".into());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
