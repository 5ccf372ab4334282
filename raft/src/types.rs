//! openraft's type configuration, and conversions between its types and those of the disk and the network.
//!
//! No type of openraft is ever serialized, because they change between its releases.

use crate::environment::RaftRuntime;
use crate::member::Member;
use openraft::RaftMetrics;
use openraft::vote::RaftLeaderId;
use prefixd_proto::node as wire;
use prefixd_storage::{LogPos, Vote};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::sync::Arc;

openraft::declare_raft_types!(
    /// openraft with this crate's types. A term has at most one leader.
    pub TypeConfig:
        D = Proposal,
        R = Reply,
        NodeId = u64,
        Node = MemberNode,
        LeaderId = LeaderId,
        AsyncRuntime = RaftRuntime,
);

type LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>;

pub(crate) type LogId = openraft::type_config::alias::LogIdOf<TypeConfig>;
pub(crate) type RaftVote = openraft::type_config::alias::VoteOf<TypeConfig>;
pub(crate) type Entry = openraft::type_config::alias::EntryOf<TypeConfig>;
pub(crate) type Payload = openraft::type_config::alias::PayloadOf<TypeConfig>;
pub(crate) type StoredMembership = openraft::type_config::alias::StoredMembershipOf<TypeConfig>;
pub(crate) type Membership = openraft::Membership<u64, MemberNode>;
pub(crate) type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<TypeConfig>;

/// Creates the membership of a cluster with one node.
pub(crate) fn single_voter(node_id: u64, node: MemberNode) -> io::Result<Membership> {
    Membership::new(vec![BTreeSet::from([node_id])], BTreeMap::from([(node_id, node)])).map_err(io::Error::other)
}

/// An encoded command, as in the log and on the network.
#[derive(Clone, PartialEq, Eq)]
pub struct Proposal(pub Arc<[u8]>);

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Proposal({} bytes)", self.0.len())
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// Result of applying a log entry.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct Reply {
    /// Number of index entries that the command removed by expiry, quota, cap or purge.
    pub removed: u64,
    /// True if another sweep would remove more.
    pub wants_sweep: bool,
}

impl fmt::Display for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "removed {}", self.removed)
    }
}

/// A member as stored in the log.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct MemberNode {
    /// Name of the member.
    pub name: String,
    /// host:port of its node port; a peer list overrides it. Stored as empty in the first membership, which must be
    /// identical on all founders.
    pub addr: String,
}

pub(crate) fn log_id(pos: LogPos) -> LogId {
    LogId::new_term_index(pos.term, pos.index)
}

pub(crate) fn log_pos(id: &LogId) -> LogPos {
    LogPos { term: id.committed_leader_id().term, index: id.index() }
}

/// Converts a stored vote; `None` if it names no candidate, which openraft can't represent.
pub(crate) fn raft_vote(vote: Vote) -> Option<RaftVote> {
    let node = vote.voted_for?;
    if vote.committed { Some(RaftVote::new_committed(vote.term, node)) } else { Some(RaftVote::new(vote.term, node)) }
}

pub(crate) fn stored_vote(vote: &RaftVote) -> Vote {
    Vote { term: vote.leader_id.term(), voted_for: Some(*vote.leader_id.node_id()), committed: vote.committed }
}

pub(crate) fn vote_to_wire(vote: &RaftVote) -> wire::Ballot {
    let Vote { term, voted_for, committed } = stored_vote(vote);
    wire::Ballot { term, voted_for, committed }
}

pub(crate) fn vote_from_wire(vote: Option<wire::Ballot>) -> Option<RaftVote> {
    let vote = vote?;
    raft_vote(Vote { term: vote.term, voted_for: vote.voted_for, committed: vote.committed })
}

pub(crate) fn pos_from_wire(pos: Option<wire::LogPos>) -> Option<LogPos> {
    pos.map(|pos| LogPos { term: pos.term, index: pos.index })
}

pub(crate) fn pos_to_wire(pos: Option<LogPos>) -> Option<wire::LogPos> {
    pos.map(|pos| wire::LogPos { term: pos.term, index: pos.index })
}

pub(crate) fn log_id_to_wire(id: &LogId) -> wire::LogPos {
    let pos = log_pos(id);
    wire::LogPos { term: pos.term, index: pos.index }
}

pub(crate) fn log_id_from_wire(pos: Option<wire::LogPos>) -> Option<LogId> {
    pos_from_wire(pos).map(log_id)
}

/// All members, learners included, sorted by name.
pub(crate) fn members_of(membership: &Membership) -> Vec<Member> {
    let voters: BTreeSet<u64> = membership.voter_ids().collect();
    let mut members: Vec<Member> = membership
        .nodes()
        .map(|(id, node)| Member {
            node_id: *id,
            name: node.name.clone(),
            addr: node.addr.clone(),
            voter: voters.contains(id),
        })
        .collect();
    members.sort_by(|a, b| (&a.name, a.node_id).cmp(&(&b.name, b.node_id)));
    members
}

/// All members of the effective membership, learners included, sorted by name.
pub(crate) fn current_members(metrics: &RaftMetrics<TypeConfig>) -> Vec<Member> {
    members_of(metrics.membership_config.membership())
}

/// All members, learners included, sorted by name.
pub(crate) fn members_to_wire(membership: &Membership) -> Vec<wire::Member> {
    members_of(membership).iter().map(member_to_wire).collect()
}

pub(crate) fn member_from_wire(member: wire::Member) -> Member {
    Member { node_id: member.node_id, name: member.name, addr: member.node_addr, voter: member.voter }
}

pub(crate) fn member_to_wire(member: &Member) -> wire::Member {
    wire::Member {
        node_id: member.node_id,
        name: member.name.clone(),
        node_addr: member.addr.clone(),
        voter: member.voter,
    }
}

/// A cluster id in a message doesn't have 16 bytes.
#[derive(Clone, Debug, thiserror::Error)]
#[error("a cluster id of {len} bytes")]
pub(crate) struct InvalidClusterId {
    len: usize,
}

pub(crate) fn cluster_id_from_wire(bytes: &[u8]) -> Result<u128, InvalidClusterId> {
    let bytes = bytes.try_into().map_err(|_| InvalidClusterId { len: bytes.len() })?;
    Ok(u128::from_be_bytes(bytes))
}
