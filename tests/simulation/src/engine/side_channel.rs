//! The port on which engines get blocks from each other. It stands in for NIXL and its control messages: an HTTP
//! request carries one query and its reply, and no blocks.

use super::Engine;
use super::behavior::{Connector, Fault};
use axum::Json;
use axum::extract::State;
use axum::routing::post;
use parking_lot::Mutex;
use prefixd_net::environment;
use prefixd_net::http_client::HttpClient;
use serde::{Deserialize, Serialize};
use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

/// Time for which a prefill engine keeps blocks that nobody reads. Unlike vLLM, a decode engine never extends it.
const LEASE_DURATION: Duration = Duration::from_secs(30);

/// A message to a peer. The reply is a number of blocks.
#[derive(Serialize, Deserialize)]
pub(super) enum Query {
    /// Ends a lease. The reply is 0 if the peer doesn't have the lease.
    EndLease(String),
    /// Asks for the leading blocks of a chain from the host tier.
    Pull(Vec<u64>),
    /// Waits for the prefill in a room. The reply is 0 if that prefill is cancelled.
    Enter(u64),
}

/// Blocks that are kept for a decode engine.
struct Lease {
    blocks: usize,
    start: Instant,
}

/// An engine's end of the side channel.
pub(super) struct SideChannel {
    pub(super) addr: SocketAddr,
    leases: Mutex<HashMap<String, Lease>>,
    /// Peers that have replied before.
    sessions: Mutex<HashSet<SocketAddr>>,
    /// The decode engines that wait for a prefill, by room.
    rooms: Mutex<HashMap<u64, oneshot::Sender<usize>>>,
    room_entered: Notify,
}

impl SideChannel {
    pub(super) fn new(addr: SocketAddr) -> Self {
        Self {
            addr,
            leases: Mutex::default(),
            sessions: Mutex::default(),
            rooms: Mutex::default(),
            room_entered: Notify::new(),
        }
    }

    /// Waits until a decode engine has entered a room, and returns the sender for the number of blocks. SGLang gives up
    /// after five minutes, which is longer than any test.
    pub(super) async fn wait_for_decoder(&self, room: u64) -> oneshot::Sender<usize> {
        loop {
            let entered = self.room_entered.notified();
            if let Some(decoder) = self.rooms.lock().remove(&room) {
                return decoder;
            }
            entered.await;
        }
    }

    /// Keeps blocks for a decode engine, and returns the id of the lease.
    pub(super) fn lease(&self, blocks: usize) -> String {
        let id = format!("lease-{:016x}", environment::random::<u64>());
        let mut leases = self.leases.lock();
        leases.retain(|_, lease| lease.start.elapsed() < LEASE_DURATION);
        leases.insert(id.clone(), Lease { blocks, start: Instant::now() });
        id
    }

    /// Returns a peer's reply, or 0 after a failure. As in vLLM, only the first contact with a peer has a timeout.
    pub(super) async fn ask(&self, peer: SocketAddr, query: &Query, handshake_timeout: Duration) -> usize {
        let has_session = self.sessions.lock().contains(&peer);
        let timeout = if has_session { Duration::MAX } else { handshake_timeout };
        let Ok(Some(blocks)) = tokio::time::timeout(timeout, send(peer, query)).await else { return 0 };
        self.sessions.lock().insert(peer);
        blocks
    }
}

/// Sends a query, and waits for the reply; `None` if the connection fails.
pub(super) async fn send(peer: SocketAddr, query: &Query) -> Option<usize> {
    let body = serde_json::to_vec(query).ok()?;
    let response = HttpClient::default().post(&peer.into(), "/", body).send(Duration::MAX).await.ok()?;
    serde_json::from_slice(&response.body).ok()
}

/// Returns the route that replies to the queries of peers.
pub(super) fn routes(engine: Arc<Engine>) -> axum::Router {
    // A query takes effect even if its sender no longer waits.
    let detached = async |State(engine), Json(query)| Json(tokio::spawn(reply(engine, query)).await.unwrap_or(0));
    axum::Router::new().route("/", post(detached)).with_state(engine)
}

async fn reply(engine: Arc<Engine>, query: Query) -> usize {
    if engine.control.fault() == Some(Fault::CrashInTransfer) {
        engine.control.set_fault(None);
        engine.crash.cancel();
        return std::future::pending().await;
    }
    let is_stopped = matches!(engine.control.fault(), Some(Fault::Stall | Fault::Frozen));
    if is_stopped && matches!(query, Query::Pull(_)) {
        engine.control.count().pulls_while_stopped += 1;
    }
    engine.control.wait_for_end_of(Fault::Frozen).await;
    engine.control.wait_for_end_of(Fault::SilentSideChannel).await;
    match query {
        Query::EndLease(id) => end_lease(&engine, &id).unwrap_or(0),
        Query::Pull(chain) if engine.behavior.connector == Some(Connector::PeerTier) => {
            // The scheduler replies between its steps.
            engine.control.wait_for_end_of(Fault::Stall).await;
            engine.base.batch.lock().scheduler.host_tokens(&chain) as usize / engine.block_tokens()
        }
        Query::Pull(_) => 0,
        Query::Enter(room) => {
            let Some(channel) = &engine.side_channel else { return 0 };
            let (sender, blocks) = oneshot::channel();
            channel.rooms.lock().insert(room, sender);
            channel.room_entered.notify_waiters();
            blocks.await.unwrap_or(0)
        }
    }
}

/// Frees the blocks of a lease, and returns their number unless the lease has expired.
fn end_lease(engine: &Engine, id: &str) -> Option<usize> {
    let lease = engine.side_channel.as_ref()?.leases.lock().remove(id)?;
    engine.control.count().open_leases -= 1;
    (lease.start.elapsed() < LEASE_DURATION).then_some(lease.blocks)
}
