//! Tracks the peers to which this node subscribes, and determines the owner of each model.
//!
//! A router without settings knows neither listed engines nor their load. It therefore owns a model only if no
//! router with settings answers, and never subscribes to an engine.

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use prefixd_routing_protocols::live::{Choice, Choose};
use prost::Message;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Maximum wait for the owner's choice.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(50);
/// Time for which a node isn't asked after it has answered late, or declined.
const BACKOFF: Duration = Duration::from_millis(500);

/// The subscriptions of a node.
#[derive(Default)]
pub(super) struct Peers {
    lacks_settings: bool,
    members: RwLock<Members>,
}

#[derive(Default)]
struct Members {
    own_id: u64,
    synced: BTreeMap<u64, Arc<Peer>>,
}

/// One subscription.
pub(super) struct Peer {
    requests: mpsc::Sender<Bytes>,
    pub(super) lacks_settings: AtomicBool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Requests that wait for their answer, by their number.
    waiting: HashMap<u64, oneshot::Sender<Choice>>,
    /// True from a timeout until the next answer.
    is_overdue: bool,
    avoided_until: Option<Instant>,
    is_closed: bool,
}

impl Peers {
    pub(super) fn new(lacks_settings: bool) -> Self {
        Self { lacks_settings, ..Self::default() }
    }

    pub(super) fn set_own_id(&self, id: u64) {
        self.members.write().own_id = id;
    }

    /// Adds a node whose state has arrived.
    pub(super) fn insert(&self, id: u64, peer: Arc<Peer>) {
        self.members.write().synced.insert(id, peer);
    }

    /// Removes a node, and ends the waits for its answers.
    pub(super) fn remove(&self, id: u64) {
        if let Some(peer) = self.members.write().synced.remove(&id) {
            *peer.state.lock() = State { is_closed: true, ..State::default() };
        }
    }

    /// The owner of a tenant's model, by rendezvous hashing among the nodes that answer; `None` if it is this node.
    pub(super) fn owner(&self, tenant: &str, model: &str) -> Option<Arc<Peer>> {
        let members = self.members.read();
        let weight = weights(tenant, model);
        let answering = members.synced.iter().filter(|(_, peer)| peer.answers());
        let (id, peer) = answering.max_by_key(|(id, peer)| (peer.has_settings(), weight(**id)))?;
        ((peer.has_settings(), weight(*id)) > (!self.lacks_settings, weight(members.own_id))).then(|| Arc::clone(peer))
    }

    /// Number of subscribed nodes with settings that come before this one for a name, by rendezvous hashing.
    pub(super) fn rank(&self, name: &str) -> usize {
        let weight = weights("", name);
        let own_weight = weight(self.members.read().own_id);
        self.ids().into_iter().filter(|id| weight(*id) > own_weight).count()
    }

    /// Ids of the subscribed nodes with settings.
    pub(super) fn ids(&self) -> Vec<u64> {
        self.members.read().synced.iter().filter(|(_, peer)| peer.has_settings()).map(|(id, _)| *id).collect()
    }
}

/// The weight of each node id for a name.
fn weights(tenant: &str, name: &str) -> impl Fn(u64) -> u64 {
    let key = xxh3_64_with_seed(name.as_bytes(), xxh3_64_with_seed(tenant.as_bytes(), 0));
    move |id| xxh3_64_with_seed(&id.to_be_bytes(), key)
}

impl Peer {
    pub(super) fn new(requests: mpsc::Sender<Bytes>) -> Self {
        Self { requests, lacks_settings: AtomicBool::new(false), state: Mutex::default() }
    }

    pub(super) fn has_settings(&self) -> bool {
        !self.lacks_settings.load(Ordering::Relaxed)
    }

    /// Asks for a choice. `None` if the node doesn't answer in time.
    pub(super) async fn ask(&self, choose: Choose) -> Option<Choice> {
        let number = choose.request.as_ref()?.id?.number;
        let (answer, answered) = oneshot::channel();
        let request = choose.encode_to_vec().into();
        {
            let mut state = self.state.lock();
            if state.is_closed {
                return None;
            }
            self.requests.try_send(request).ok()?;
            state.waiting.insert(number, answer);
        }
        if let Ok(answered) = tokio::time::timeout(ANSWER_TIMEOUT, answered).await {
            return answered.ok();
        }
        let mut state = self.state.lock();
        state.is_overdue |= state.waiting.remove(&number).is_some();
        None
    }

    /// Passes an answer to the request that waits for it.
    pub(super) fn receive(&self, choice: Choice) {
        let mut state = self.state.lock();
        if std::mem::take(&mut state.is_overdue) || choice.engine.is_none() && choice.retry_us.is_none() {
            state.avoided_until = Some(Instant::now() + BACKOFF);
        }
        if let Some(waiting) = state.waiting.remove(&choice.number) {
            _ = waiting.send(choice);
        }
    }

    fn answers(&self) -> bool {
        let state = self.state.lock();
        !state.is_overdue && state.avoided_until.is_none_or(|until| Instant::now() >= until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prefixd_routing_protocols::live::{Request, RequestId};

    fn choose(number: u64) -> Choose {
        let request = Request { id: Some(RequestId { origin: 1, number }), ..Request::default() };
        Choose { request: Some(request), ..Choose::default() }
    }

    fn answer(number: u64) -> Choice {
        Choice { number, engine: Some(0), ..Choice::default() }
    }

    #[test]
    fn all_nodes_agree_on_one_owner_and_share_the_models() {
        let nodes = [11, 22, 33].map(|id| (id, Arc::new(Peer::new(mpsc::channel(1).0))));
        let view_of = |own: u64| {
            let peers = Peers::default();
            peers.set_own_id(own);
            nodes.iter().filter(|(id, _)| *id != own).for_each(|(id, peer)| peers.insert(*id, Arc::clone(peer)));
            (own, peers)
        };
        let (views, mut owned) = ([11, 22, 33].map(view_of), BTreeMap::<u64, usize>::new());
        for model in 0..300 {
            let id_of = |peer: Arc<Peer>| nodes.iter().find(|(_, one)| Arc::ptr_eq(one, &peer)).unwrap().0;
            let owners = views.each_ref().map(|(own, peers)| peers.owner("t", &model.to_string()).map_or(*own, id_of));
            assert_eq!(owners, [owners[0]; 3]);
            *owned.entry(owners[0]).or_default() += 1;
        }
        assert!(owned.len() == 3 && owned.values().all(|count| *count > 70), "{owned:?}");
    }

    #[test]
    fn a_router_without_settings_yields_to_routers_with_settings() {
        for (lacks_settings, peer_lacks_settings) in [(true, false), (false, true)] {
            let peers = Peers::new(lacks_settings);
            let peer = Peer::new(mpsc::channel(1).0);
            peer.lacks_settings.store(peer_lacks_settings, Ordering::Relaxed);
            peers.insert(1, Arc::new(peer));
            assert!((0..50).all(|model| peers.owner("t", &model.to_string()).is_some() == lacks_settings));
            assert_eq!(peers.ids().is_empty(), peer_lacks_settings);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_answers_late_is_avoided_for_a_while() {
        let (requests, _received) = mpsc::channel(8);
        let peer = Peer::new(requests);
        let started = Instant::now();
        let (answered, ()) = tokio::join!(peer.ask(choose(1)), async { peer.receive(answer(1)) });
        assert_eq!((answered, peer.answers()), (Some(answer(1)), true));
        assert_eq!((peer.ask(choose(2)).await, started.elapsed()), (None, ANSWER_TIMEOUT));
        tokio::time::advance(10 * BACKOFF).await;
        assert!(!peer.answers(), "it hasn't answered yet");
        peer.receive(answer(2));
        assert!(!peer.answers());
        tokio::time::advance(BACKOFF).await;
        assert!(peer.answers());
    }

    #[tokio::test(start_paused = true)]
    async fn nobody_waits_for_a_node_that_is_gone() {
        let (requests, _received) = mpsc::channel(8);
        let peers = Peers::default();
        let started = Instant::now();
        let peer = Arc::new(Peer::new(requests));
        peers.insert(1, Arc::clone(&peer));
        let (answered, ()) = tokio::join!(peer.ask(choose(1)), async { peers.remove(1) });
        assert_eq!((answered, peer.ask(choose(2)).await, started.elapsed()), (None, None, Duration::ZERO));
    }
}
