//! Decides on an operator's membership change, without IO.
//!
//! No decision may leave the cluster without a voter, or without a quorum of reachable voters. A member is a disk,
//! and two members have the same name only while a new disk replaces a lost one.

use crate::member::{MISSING_NODE_ID, Member, choose_next_leader, quorum};
use crate::membership::change_refusal::Refusal;
use crate::membership::peers::{AskError, PeerAnswer, PeerState};
use crate::membership::promise::is_valid_name;
use crate::transport::peer_error::PeerError;
use std::collections::BTreeMap;

/// Maximum number of members, learners included.
pub const MAX_MEMBERS: usize = 15;
/// Log entries by which a member may lag behind the leader and still count as caught up.
pub const MAX_MEMBER_LAG: u64 = 5_000;

/// The leader's view of the cluster.
#[derive(Clone, Debug)]
pub struct LeaderView<'a> {
    pub cluster_id: u128,
    /// Id of the leader.
    pub leader: u64,
    /// The voters and learners of the latest membership in the log, which may be uncommitted.
    pub members: &'a [Member],
    /// True while a membership change has started, and its last step is uncommitted.
    pub is_changing: bool,
    /// Members that answered within the longest election timeout. The leader always counts as reachable.
    pub reachable: &'a [u64],
    /// Members whose disks are low on space: they accept no log entries and can't lead.
    pub low_on_space: &'a [u64],
    /// Last log index known to be on the disk of each member.
    pub matched: &'a BTreeMap<u64, u64>,
    /// The leader's last log index.
    pub last_log_index: u64,
    /// A member that lacks more entries than this is neither promoted nor made the leader.
    pub max_lag: u64,
    /// The feature level that a new member must support.
    pub feature_level: u32,
}

/// Status of the node at an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundNode {
    pub answer: PeerAnswer,
    /// Highest feature level that the node supports.
    pub feature_max: u32,
}

/// A request, with the information that the leader needs to decide. Members are given by name or id.
#[derive(Clone, Debug)]
pub enum ResolvedChange {
    /// Add a node as a learner.
    Add {
        name: String,
        /// host:port of its node port.
        addr: String,
        /// The status of the node at `addr`.
        found: Result<FoundNode, AskError>,
    },
    /// Remove a member.
    Remove(String),
    /// Make a learner a voter.
    Promote(String),
    /// Change the address of a member.
    UpdateAddress {
        member: String,
        /// host:port of its node port.
        addr: String,
        /// The status of the node at `addr`.
        found: Result<FoundNode, AskError>,
    },
    /// Transfer leadership to the given voter, or else to the voter with the longest log.
    TransferLeader(Option<String>),
}

/// Decision on a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The request is already fulfilled, as the message tells the operator.
    Unchanged { message: String },
    /// Commit this change.
    Commit(Change),
    /// Transfer leadership to this voter. Requests other than a transfer then go to the new leader.
    TransferLeader(u64),
    /// Not possible now: another change is in progress.
    Busy,
}

/// A change of the membership that the rules allow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Add this disk as a learner.
    AddLearner(Member),
    /// Remove this voter.
    RemoveVoter(u64),
    /// Remove this learner.
    RemoveLearner(u64),
    /// Make `add` a voter and remove lost disks of its name, in one change.
    Promote { add: u64, remove: Vec<u64> },
    /// Set the address of this member.
    UpdateAddress(Member),
}

/// Decides how the leader responds to a request.
pub fn decide_change<'a>(view: &LeaderView<'a>, request: &'a ResolvedChange) -> Result<Decision, Refusal<'a>> {
    let decision = view.decide(request);
    let needs_stable_membership = match &decision {
        Ok(Decision::Commit(_)) => true,
        // The request may seem fulfilled only because of an uncommitted change, which can still be undone.
        Ok(Decision::Unchanged { .. }) => !matches!(request, ResolvedChange::TransferLeader(_)),
        // Likewise, a member may be missing only because of an uncommitted removal.
        Err(Refusal::UnknownMember { .. }) => matches!(request, ResolvedChange::Remove(_)),
        Ok(Decision::TransferLeader(_) | Decision::Busy) | Err(_) => false,
    };
    if view.is_changing && needs_stable_membership {
        return Ok(Decision::Busy);
    }
    decision
}

impl<'a> LeaderView<'a> {
    /// Decides as if no other change were in progress.
    fn decide(&self, request: &'a ResolvedChange) -> Result<Decision, Refusal<'a>> {
        match request {
            ResolvedChange::Add { name, addr, found } => self.decide_addition(name, addr, found),
            ResolvedChange::Remove(member) => self.decide_removal(self.find(member)?),
            ResolvedChange::Promote(member) => self.decide_promotion(self.find(member)?),
            ResolvedChange::UpdateAddress { member, addr, found } => {
                self.decide_address_update(self.find(member)?, addr, found)
            }
            ResolvedChange::TransferLeader(None) => self.decide_transfer_to_best_voter(),
            ResolvedChange::TransferLeader(Some(member)) => self.decide_transfer_to(self.find(member)?),
        }
    }

    /// Finds a member by its name, or else by its id.
    fn find(&self, name_or_id: &'a str) -> Result<&'a Member, Refusal<'a>> {
        let named: Vec<&Member> = self.members.iter().filter(|member| member.name == name_or_id).collect();
        match named[..] {
            [] => parse_id(name_or_id).and_then(|id| self.member(id)).ok_or_else(|| self.unknown_member(name_or_id)),
            [member] => Ok(member),
            _ => {
                let ids = named.iter().map(|member| member.node_id).collect();
                Err(Refusal::AmbiguousName { name: name_or_id, ids })
            }
        }
    }

    fn unknown_member(&self, name: &'a str) -> Refusal<'a> {
        let members = self.members.iter().map(|member| member.name.as_str()).collect();
        Refusal::UnknownMember { name, cluster_id: self.cluster_id, members }
    }

    fn decide_addition(
        &self,
        name: &'a str,
        addr: &'a str,
        found: &'a Result<FoundNode, AskError>,
    ) -> Result<Decision, Refusal<'a>> {
        if !is_valid_name(name) {
            return Err(Refusal::InvalidName);
        }
        let found = match found {
            Ok(found) => found,
            Err(AskError::Call(PeerError::WrongName(actual))) => return Err(Refusal::WrongName { name, addr, actual }),
            Err(error) => return Err(Refusal::NoNodeAtAddress { name, addr, error }),
        };
        self.check_identity(name, addr, &found.answer)?;
        let id = found.answer.node_id;
        if let Some(member) = self.member(id) {
            if member.name != name {
                return Err(Refusal::DiskTaken { name, addr, id, owner: &member.name });
            }
            let role = if member.voter { "voter" } else { "learner" };
            return Ok(Decision::Unchanged { message: format!("{name} is a {role} already") });
        }
        if let Some(owner) = self.members.iter().find(|member| member.name == name) {
            return Err(Refusal::NameTaken { name, id: owner.node_id });
        }
        if found.feature_max < self.feature_level {
            return Err(Refusal::OldRelease { addr, level: self.feature_level, feature_max: found.feature_max });
        }
        if self.members.len() >= MAX_MEMBERS {
            return Err(Refusal::TooManyMembers { max: MAX_MEMBERS });
        }
        let member = Member { node_id: id, name: name.to_owned(), addr: addr.to_owned(), voter: false };
        Ok(Decision::Commit(Change::AddLearner(member)))
    }

    /// Checks that the node at `addr` can become the member `name`.
    fn check_identity(&self, name: &'a str, addr: &'a str, answer: &'a PeerAnswer) -> Result<(), Refusal<'a>> {
        if answer.node_id == MISSING_NODE_ID {
            return Err(Refusal::MissingId { addr });
        }
        match &answer.state {
            PeerState::Member { cluster_id, .. } if *cluster_id != self.cluster_id => {
                Err(Refusal::OtherCluster { name, addr, actual: *cluster_id, expected: self.cluster_id })
            }
            PeerState::Promised(promise) if promise.cluster_id() != self.cluster_id => {
                Err(Refusal::OtherPromise { name, addr, promise })
            }
            PeerState::Empty | PeerState::Promised(_) | PeerState::Member { .. } => Ok(()),
        }
    }

    fn decide_removal(&self, member: &'a Member) -> Result<Decision, Refusal<'a>> {
        if !member.voter {
            return Ok(Decision::Commit(Change::RemoveLearner(member.node_id)));
        }
        let name = &member.name;
        let remaining: Vec<&Member> = self.voters().filter(|voter| voter.node_id != member.node_id).collect();
        if remaining.is_empty() {
            return Err(Refusal::LastVoter { name });
        }
        let unreachable_voters = remaining.iter().filter(|voter| !self.is_reachable(voter.node_id));
        let unreachable: Vec<&str> = unreachable_voters.map(|voter| voter.name.as_str()).collect();
        if remaining.len() - unreachable.len() < quorum(remaining.len()) {
            return Err(Refusal::QuorumLoss { name, voters_left: remaining.len(), unreachable });
        }
        if member.node_id == self.leader {
            // The leader doesn't remove itself: the request goes to the new leader.
            return self.decide_transfer_to_best_voter();
        }
        Ok(Decision::Commit(Change::RemoveVoter(member.node_id)))
    }

    fn decide_promotion(&self, member: &'a Member) -> Result<Decision, Refusal<'a>> {
        let name = &member.name;
        if member.voter {
            return Ok(Decision::Unchanged { message: format!("{name} is a voter already") });
        }
        self.check_eligible(member)?;
        let old_disks = self.members.iter().filter(|other| other.name == *name && other.node_id != member.node_id);
        let old_ids: Vec<u64> = old_disks.map(|old| old.node_id).collect();
        if let Some(&id) = old_ids.iter().find(|id| self.is_reachable(**id)) {
            return Err(Refusal::OldDiskActive { name, id });
        }
        Ok(Decision::Commit(Change::Promote { add: member.node_id, remove: old_ids }))
    }

    fn decide_address_update(
        &self,
        member: &'a Member,
        addr: &'a str,
        found: &'a Result<FoundNode, AskError>,
    ) -> Result<Decision, Refusal<'a>> {
        let name = &member.name;
        if member.addr == addr {
            return Ok(Decision::Unchanged { message: format!("{name} has the address {addr} already") });
        }
        if !member.has_addr() {
            return Err(Refusal::AddressFromPeerList { name });
        }
        let found = found.as_ref().map_err(|error| Refusal::NotAtNewAddress { name, addr, error })?;
        if found.answer.node_id != member.node_id {
            return Err(Refusal::WrongDisk { name, addr, actual: found.answer.node_id, expected: member.node_id });
        }
        if !matches!(found.answer.state, PeerState::Member { cluster_id, .. } if cluster_id == self.cluster_id) {
            return Err(Refusal::NotInCluster { addr });
        }
        let updated = Member { addr: addr.to_owned(), ..member.clone() };
        Ok(Decision::Commit(Change::UpdateAddress(updated)))
    }

    fn decide_transfer_to(&self, member: &'a Member) -> Result<Decision, Refusal<'a>> {
        let name = &member.name;
        if member.node_id == self.leader {
            return Ok(Decision::Unchanged { message: format!("{name} leads already") });
        }
        if !member.voter {
            return Err(Refusal::NotVoter { name });
        }
        self.check_eligible(member)?;
        Ok(Decision::TransferLeader(member.node_id))
    }

    fn decide_transfer_to_best_voter(&self) -> Result<Decision, Refusal<'a>> {
        match self.transferee(&[]) {
            Some(transferee) => Ok(Decision::TransferLeader(transferee)),
            None if self.voters().count() == 1 => Err(Refusal::NoOtherVoter),
            None => Err(Refusal::NoTransferee),
        }
    }

    /// Returns the eligible voter with the longest log, other than the leader and the `excluded` ids.
    pub fn transferee(&self, excluded: &[u64]) -> Option<u64> {
        let eligible = self
            .voters()
            .filter(|voter| voter.node_id != self.leader && !excluded.contains(&voter.node_id))
            .filter(|voter| self.check_eligible(voter).is_ok());
        choose_next_leader(eligible.map(|voter| (voter.node_id, self.matched.get(&voter.node_id))))
    }

    /// Checks that a member can become a voter or the leader: it is reachable, has disk space, and has caught up.
    fn check_eligible(&self, member: &'a Member) -> Result<(), Refusal<'a>> {
        let name = &member.name;
        if !self.is_reachable(member.node_id) {
            return Err(Refusal::Unreachable { name });
        }
        if self.low_on_space.contains(&member.node_id) {
            return Err(Refusal::LowOnSpace { name });
        }
        let matched = self.matched.get(&member.node_id).copied().unwrap_or(0);
        let lag = self.last_log_index.saturating_sub(matched);
        if member.node_id != self.leader && lag > self.max_lag {
            return Err(Refusal::Lagging { name, lag, max_lag: self.max_lag });
        }
        Ok(())
    }

    fn member(&self, id: u64) -> Option<&'a Member> {
        self.members.iter().find(|member| member.node_id == id)
    }

    fn voters(&self) -> impl Iterator<Item = &'a Member> {
        self.members.iter().filter(|member| member.voter)
    }

    fn is_reachable(&self, id: u64) -> bool {
        id == self.leader || self.reachable.contains(&id)
    }
}

/// Parses a node id as operators see it: exactly 16 hexadecimal digits.
pub(super) fn parse_id(text: &str) -> Option<u64> {
    if text.len() == 16 { u64::from_str_radix(text, 16).ok() } else { None }
}

/// Describes how many voters can fail.
pub fn describe_fault_tolerance(voters: usize) -> String {
    let failures = voters.saturating_sub(quorum(voters));
    let noun = if voters == 1 { "voter" } else { "voters" };
    format!("{voters} {noun} now; the cluster tolerates the loss of {failures}")
}

#[cfg(test)]
mod tests;
