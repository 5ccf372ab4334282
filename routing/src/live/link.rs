//! The subscriptions of this node to the others.

use crate::live::peers::{Peer, Peers};
use crate::live::state::LiveState;
use crate::metrics::RouterMetrics;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use prefixd_proto::live::Update;
use prefixd_proto::live::update::Kind;
use prost::Message;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::{CancellationToken, DropGuard};

/// How often the members are read: while this node waits for their state, and afterwards.
const FIRST_INTERVAL: Duration = Duration::from_millis(20);
const MEMBERS_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum wait of a starting node for the state of the others.
const SYNC_TIMEOUT: Duration = Duration::from_secs(2);
/// Shortest and longest backoff after a subscription has failed.
const MIN_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(2);
/// Maximum number of requests that wait to be sent to one node.
const MAX_REQUESTS: usize = 1_024;

/// Encoded messages in one direction.
pub type Frames = BoxStream<'static, Bytes>;

/// Connections to the other nodes.
pub trait Transport: Send + Sync + 'static {
    /// The id of this node, and the names of the other members by id; `None` while that isn't known.
    fn members(&self) -> Option<(u64, BTreeMap<u64, String>)>;

    /// Calls [`crate::live::Live::serve`] on a member. The stream ends when the connection fails.
    ///
    /// # Errors
    /// Why the member can't be reached, as the end of a sentence that begins with it.
    fn subscribe(&self, member: u64, requests: Frames) -> impl Future<Output = Result<Frames, String>> + Send;
}

/// The subscription to one member.
struct Link<T> {
    id: u64,
    name: String,
    transport: Arc<T>,
    state: Arc<LiveState>,
    peers: Arc<Peers>,
    metrics: Arc<RouterMetrics>,
    /// Cancelled when the member's state has arrived, or the first attempt has failed.
    tried: CancellationToken,
}

/// Keeps a subscription to each member. Cancels `synced` when all have been tried.
pub(super) async fn subscribe_to_all(
    transport: Arc<impl Transport>,
    state: &Arc<LiveState>,
    peers: &Arc<Peers>,
    metrics: &Arc<RouterMetrics>,
    synced: &CancellationToken,
) {
    let mut links: HashMap<u64, (CancellationToken, DropGuard)> = HashMap::new();
    let deadline = Instant::now() + SYNC_TIMEOUT;
    loop {
        if let Some((own_id, members)) = transport.members() {
            peers.set_own_id(own_id);
            links.retain(|id, _| members.contains_key(id));
            for (id, name) in members {
                links.entry(id).or_insert_with(|| {
                    let tried = CancellationToken::new();
                    let removed = CancellationToken::new();
                    let transport = Arc::clone(&transport);
                    let state = Arc::clone(state);
                    let peers = Arc::clone(peers);
                    let metrics = Arc::clone(metrics);
                    let link = Link { id, name, transport, state, peers, metrics, tried: tried.clone() };
                    tokio::spawn(link.run(removed.clone()));
                    (tried, removed.drop_guard())
                });
            }
            if links.values().all(|(tried, _)| tried.is_cancelled()) {
                synced.cancel();
            }
        }
        if Instant::now() >= deadline {
            synced.cancel();
        }
        tokio::time::sleep(if synced.is_cancelled() { MEMBERS_INTERVAL } else { FIRST_INTERVAL }).await;
    }
}

impl<T: Transport> Link<T> {
    async fn run(self, removed: CancellationToken) {
        let mut backoff = MIN_BACKOFF;
        while !removed.is_cancelled() {
            let mut origin = None;
            let retry = self.peers.retry.notified();
            if let Some(Err(why)) = removed.run_until_cancelled(self.receive_updates(&mut origin)).await {
                tracing::debug!(peer = self.name, why, "can't subscribe to the live state of a peer");
            }
            self.tried.cancel();
            if let Some(origin) = origin {
                self.peers.remove(self.id);
                self.count_peers();
                self.state.lose_origin(origin);
                tracing::info!(peer = self.name, "lost the subscription to a peer's live state");
                backoff = MIN_BACKOFF;
            }
            tokio::time::sleep(MIN_BACKOFF).await;
            _ = tokio::time::timeout(backoff - MIN_BACKOFF, retry).await;
            backoff = (2 * backoff).min(MAX_BACKOFF);
        }
    }

    /// Applies the member's updates until the subscription ends. `origin` is set once its state has arrived.
    async fn receive_updates(&self, origin: &mut Option<u64>) -> Result<(), String> {
        let (requests, to_send) = mpsc::channel(MAX_REQUESTS);
        let peer = Arc::new(Peer::new(requests));
        let mut frames = self.transport.subscribe(self.id, ReceiverStream::new(to_send).boxed()).await?;
        while let Some(frame) = frames.next().await {
            let Update { tenant, kind } = Update::decode(frame).map_err(|error| format!("sent an {error}"))?;
            match kind {
                Some(Kind::Choice(choice)) => peer.receive(choice),
                Some(Kind::Synced(synced)) => {
                    *origin = Some(synced.origin);
                    self.peers.insert(self.id, Arc::clone(&peer));
                    self.count_peers();
                    self.tried.cancel();
                    tracing::info!(peer = self.name, "synchronized the live state of a peer");
                }
                Some(kind) => _ = self.state.apply(&tenant, kind),
                None => {}
            }
            tokio::task::coop::consume_budget().await;
        }
        Ok(())
    }

    fn count_peers(&self) {
        self.metrics.live_peers.set(i64::try_from(self.peers.ids().len()).unwrap_or(i64::MAX));
    }
}
