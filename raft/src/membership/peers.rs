//! The calls with which a node creates or joins a cluster, and their answers. [`Peers`] is implemented for the network
//! and for tests.

use crate::config::Peer;
use crate::member::Member;
use crate::membership::promise::{InvalidPromise, Promise};
use crate::transport::peer_error::PeerError;
use crate::types::InvalidClusterId;
use std::future::Future;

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
        /// The members that the peer knows, possibly none. Until Raft is initialized, these are the founders.
        members: Vec<Member>,
        /// The leader that the peer knows.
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
    /// Names in its peer list, sorted.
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
    pub is_promotion: bool,
    /// True if the node isn't in its own peer list, which shows that it was started to enlarge the cluster.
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

/// A call to a peer has no usable answer. The message is meant to follow the name of the peer.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum AskError {
    #[error(transparent)]
    Call(#[from] PeerError),
    #[error("no answer in time")]
    TimedOut,
    #[error("sent {0}")]
    InvalidClusterId(#[from] InvalidClusterId),
    #[error("sent {0}")]
    InvalidPromise(#[from] InvalidPromise),
    #[error("answers without an id")]
    MissingId,
    #[error("has a damaged or outdated disk")]
    UntrustedDisk,
}

/// Calls to a peer. The caller drops a call that takes too long, but the request may still reach the peer later.
pub(crate) trait Peers: Send + Sync {
    /// Asks for the state of the peer. An answer under another name is an error.
    fn status(&self, peer: &Peer) -> impl Future<Output = Result<PeerAnswer, AskError>> + Send;

    /// Asks the peer to store a promise, unless it holds another.
    fn promise(&self, peer: &Peer, promise: &Promise) -> impl Future<Output = Result<PromiseAnswer, AskError>> + Send;

    /// Asks to join the cluster of the peer.
    fn join(&self, peer: &Peer, request: &JoinRequest) -> impl Future<Output = Result<JoinAnswer, AskError>> + Send;

    /// Returns the nodes that should be members now, which may be more than the peer list.
    fn wanted_members(&self) -> Vec<Peer> {
        Vec::new()
    }
}

#[cfg(test)]
impl AskError {
    /// Returns the error of a failed connection attempt.
    pub(crate) fn unreachable(cause: impl Into<String>) -> Self {
        let cause = std::io::Error::other(cause.into());
        PeerError::Failed(prefixd_proto::call_failure::CallFailure::from_connect_error(&cause)).into()
    }
}
