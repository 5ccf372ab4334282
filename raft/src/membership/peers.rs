//! Calls of a node that belongs to no cluster yet to its peers, and their answers. [`Peers`] is implemented for the
//! network, the simulation and tests.

use crate::config::Peer;
use crate::member::Member;
use crate::membership::promise::Promise;
use std::future::Future;
use std::time::Duration;

/// State of a disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerState {
    /// No cluster and no promise.
    Empty,
    /// Promised to create a cluster that does not exist yet.
    Promised(Promise),
    /// Belongs to a cluster.
    Member {
        cluster_id: u128,
        /// The members that it knows: the initial ones until Raft is initialised; may be empty.
        members: Vec<Member>,
        /// The leader that it knows.
        leader: Option<u64>,
    },
}

/// Answer to [`Peers::status`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerAnswer {
    /// Name of the node.
    pub name: String,
    /// Id of its disk.
    pub node_id: u64,
    /// Names in its peer list, sorted, itself included.
    pub peer_names: Vec<String>,
    pub state: PeerState,
}

/// Answer to [`Peers::promise`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PromiseAnswer {
    /// The promise is stored durably.
    Promised,
    /// The promise was not stored.
    Refused {
        reason: String,
        /// Another promise that the peer holds, if that is the reason.
        held: Option<Promise>,
    },
}

/// Request to join a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinRequest {
    /// Id of the joining disk.
    pub node_id: u64,
    /// Name of its node.
    pub name: String,
    /// Advertised host:port of its node port.
    pub addr: String,
    pub cluster_id: u128,
    /// True if the node is a learner already and asks to become a voter.
    pub promotion: bool,
    /// Its own peer list lacks it: it was started to join under a name that the members don't know.
    pub is_additional: bool,
}

/// Answer to [`Peers::join`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JoinAnswer {
    /// The node is a learner. It becomes a voter when it has caught up.
    Learner,
    /// The node is a voter.
    Voter,
    /// The peer does not lead.
    NotLeader {
        /// The leader, if known.
        leader: Option<Member>,
    },
    /// The node cannot join.
    Refused { reason: String },
    /// The node cannot join now: ask again.
    Busy { reason: String },
}

/// Calls to a peer. The error is a text for the log. The caller drops a call that takes too long; it may still reach
/// the peer later.
pub trait Peers: Send + Sync {
    /// Asks for the state of the peer.
    fn status(&self, peer: &Peer) -> impl Future<Output = Result<PeerAnswer, String>> + Send;

    /// Asks the peer to store a promise, unless it holds another.
    fn promise(&self, peer: &Peer, promise: &Promise) -> impl Future<Output = Result<PromiseAnswer, String>> + Send;

    /// Asks to join the cluster of the peer.
    fn join(&self, peer: &Peer, ask: &JoinRequest) -> impl Future<Output = Result<JoinAnswer, String>> + Send;

    /// Returns the nodes that should be members now, which may be more than the peer list.
    fn wanted_members(&self) -> Vec<Peer> {
        Vec::new()
    }

    /// Waits. Overridden by the simulation.
    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + Send {
        tokio::time::sleep(duration)
    }
}
