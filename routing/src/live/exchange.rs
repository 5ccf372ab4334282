//! The router's end of the links between nodes ([`prefixd_net::links`]): serves subscribers, and applies the updates
//! of peers.

use crate::live::Live;
use crate::live::peers::{Peer, Peers};
use crate::live::state::LiveState;
use bytes::Bytes;
use futures::{StreamExt, stream};
use prefixd_net::BoxError;
use prefixd_net::links::{Frames, SharedState, Subscription, merge};
use prefixd_routing_protocols::live::Update;
use prefixd_routing_protocols::live::update::Kind;
use prost::Message;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

/// Maximum number of requests that wait to be sent to one node.
const MAX_REQUESTS: usize = 1_024;

impl SharedState for Live {
    fn serve(&self, requests: Frames) -> Frames {
        let state = Arc::clone(&self.state);
        let synced = self.synced.clone();
        let updates = self.state.outbox.subscribe();
        let snapshot = stream::once(Arc::clone(&state).snapshot()).flat_map(stream::iter);
        let answers = requests.map(move |request| state.answer(&request, synced.is_cancelled()));
        merge(snapshot.chain(updates).boxed(), answers.boxed())
    }

    fn subscribe(&self, own_id: u64, member: u64) -> (Box<dyn Subscription>, Frames) {
        self.peers.set_own_id(own_id);
        let (requests, to_send) = mpsc::channel(MAX_REQUESTS);
        let subscription = PeerSubscription {
            member,
            peer: Arc::new(Peer::new(requests)),
            peers: Arc::clone(&self.peers),
            state: Arc::clone(&self.state),
            origin: None,
        };
        (Box::new(subscription), ReceiverStream::new(to_send).boxed())
    }

    fn mark_synced(&self) {
        self.synced.cancel();
    }
}

/// The subscription to the router of one member.
struct PeerSubscription {
    member: u64,
    peer: Arc<Peer>,
    peers: Arc<Peers>,
    state: Arc<LiveState>,
    /// The origin of the member's requests, once its snapshot has arrived.
    origin: Option<u64>,
}

impl Subscription for PeerSubscription {
    fn receive(&mut self, frame: Bytes) -> Result<bool, BoxError> {
        let Update { tenant, kind } = Update::decode(frame).map_err(|error| format!("sent an {error}"))?;
        match kind {
            Some(Kind::Synced(synced)) => {
                // A node without a router can own no model, and subscribes to no engine.
                if !synced.is_index_only || !self.peer.has_settings() {
                    self.origin = Some(synced.origin);
                    self.state.peer_origins.lock().insert(synced.origin);
                    self.peers.insert(self.member, Arc::clone(&self.peer));
                }
                return Ok(true);
            }
            Some(Kind::Router(router)) => self.peer.lacks_settings.store(router.lacks_settings, Ordering::Relaxed),
            Some(Kind::Choice(choice)) => self.peer.receive(choice),
            Some(kind) => _ = self.state.apply(&tenant, kind),
            None => {}
        }
        Ok(false)
    }
}

impl Drop for PeerSubscription {
    fn drop(&mut self) {
        if let Some(origin) = self.origin {
            self.peers.remove(self.member);
            self.state.lose_origin(origin);
        }
    }
}
