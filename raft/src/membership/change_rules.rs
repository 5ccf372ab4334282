//! Rules for membership changes by operators: the leader's decision on a request. Pure.
//!
//! A rejection contains the reason and the next command to run. No decision may leave the cluster without a voter, or
//! with voters of which no quorum answers. Two members have the same name only while a new disk replaces a lost one.

use crate::member::{Member, choose_successor, quorum};
use crate::membership::peers::{PeerAnswer, PeerState};
use crate::membership::promise::NAME_BYTES_MAX;
use std::collections::BTreeMap;

/// Maximum number of members, learners included.
pub const MEMBERS_MAX: usize = 15;
/// Log entries by which a member may lag behind the leader and still count as caught up.
pub const MAX_MEMBER_LAG: u64 = 5_000;

/// The leader's view of the cluster.
#[derive(Clone, Debug)]
pub struct LeaderView<'a> {
    pub cluster_id: u128,
    /// Id of the leader.
    pub leader: u64,
    /// The effective members, learners included.
    pub members: &'a [Member],
    /// A membership change is in progress: joint, or not committed.
    pub changing: bool,
    /// Members that answered within the longest election timeout, and the leader itself.
    pub heard: &'a [u64],
    /// Members whose disks are low on space: they accept no log entries and can't lead.
    pub low_on_space: &'a [u64],
    /// Last log index known to be on the disk of each member.
    pub matched: &'a BTreeMap<u64, u64>,
    /// The leader's last log index.
    pub last_log: u64,
    /// A member that lacks more entries than this is neither promoted nor made the leader.
    pub max_lag: u64,
    pub feature_level: u32,
}

/// Status of the node at an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    pub answer: PeerAnswer,
    /// Highest feature level that the node supports.
    pub feature_max: u32,
}

/// A request, with the information that the leader needs to decide. Members are given by name or id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ResolvedChange {
    /// Add a node as a learner.
    Add {
        name: String,
        /// host:port of its node port.
        addr: String,
        /// Status of the node at that address, or why there is none: the end of a sentence that starts with "it".
        found: Result<Candidate, String>,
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
        /// Status of the node at that address, or why there is none.
        found: Result<Candidate, String>,
    },
    /// Transfer leadership to a voter, or to the one that has most of the log.
    TransferLeader(Option<String>),
}

/// Decision on a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Nothing has to be changed.
    Nothing(String),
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
    /// Transfer leadership to this voter. Requests other than a transfer then go to the new leader.
    TransferLeader(u64),
    /// There is no such member.
    Unknown(String),
    /// Rejected.
    Refuse(String),
    /// Not possible now: another change is in progress.
    Busy(String),
}

pub fn decide_change(view: &LeaderView<'_>, change: &ResolvedChange) -> Decision {
    let outcome = match change {
        ResolvedChange::Add { name, addr, found } => view.add(name, addr, found),
        ResolvedChange::Remove(member_name) => view.find(member_name).and_then(|member| view.remove(member)),
        ResolvedChange::Promote(member_name) => view.find(member_name).and_then(|member| view.promote(member)),
        ResolvedChange::UpdateAddress { member, addr, found } => {
            view.find(member).and_then(|member| view.update_address(member, addr, found))
        }
        ResolvedChange::TransferLeader(None) => view.successor_or_reason().map(Decision::TransferLeader),
        ResolvedChange::TransferLeader(Some(member_name)) => {
            view.find(member_name).and_then(|member| view.transfer_leadership(member))
        }
    };
    let decision = outcome.unwrap_or_else(|refuse| refuse);
    let changes = matches!(
        decision,
        Decision::AddLearner(_)
            | Decision::RemoveVoter(_)
            | Decision::RemoveLearner(_)
            | Decision::Promote { .. }
            | Decision::UpdateAddress(_)
    );
    // The present members may be those of an uncommitted change, which can still be undone. Don't confirm them.
    let claims = match &decision {
        Decision::Nothing(_) => !matches!(change, ResolvedChange::TransferLeader(_)),
        Decision::Unknown(_) => matches!(change, ResolvedChange::Remove(_)),
        _ => false,
    };
    match view.changing && (changes || claims) {
        true => Decision::Busy("another membership change is in progress".into()),
        false => decision,
    }
}

fn refuse(reason: impl Into<String>) -> Decision {
    Decision::Refuse(reason.into())
}

impl<'a> LeaderView<'a> {
    fn find(&self, member_name: &str) -> Result<&'a Member, Decision> {
        let named: Vec<&Member> = self.members.iter().filter(|member| member.name == member_name).collect();
        match named[..] {
            [one] => return Ok(one),
            [] => {}
            _ => {
                let ids: Vec<String> = named.iter().map(|member| format!("{:016x}", member.node_id)).collect();
                return Err(refuse(format!(
                    "{member_name} is the name of {} disks ({}), one taking over from another; name one of them by its id",
                    named.len(),
                    ids.join(", ")
                )));
            }
        }
        let id = (member_name.len() == 16).then(|| u64::from_str_radix(member_name, 16).ok()).flatten();
        if let Some(found) = self.members.iter().find(|member| Some(member.node_id) == id) {
            return Ok(found);
        }
        let names: Vec<&str> = self.members.iter().map(|member| member.name.as_str()).collect();
        Err(Decision::Unknown(format!(
            "{member_name:?} is not a member of cluster {:032x}, which has {}; `prefixd ctl member list` shows them",
            self.cluster_id,
            names.join(", ")
        )))
    }

    fn add(&self, name: &str, addr: &str, found: &Result<Candidate, String>) -> Result<Decision, Decision> {
        if name.is_empty() || name.len() > NAME_BYTES_MAX {
            return Err(refuse(format!("a member needs a name of 1 to {NAME_BYTES_MAX} bytes")));
        }
        let Candidate { answer, feature_max } = found.as_ref().map_err(|why| {
            let end = if why.ends_with('?') { "" } else { "." };
            refuse(format!(
                "no node answers at {addr}: it {why}{end} Start it with an empty disk, `prefixd serve --node-name={name} \
                 --bootstrap=never --peers=…` naming itself and the members, then run this again"
            ))
        })?;
        self.identity(name, addr, answer)?;
        if let Some(member) = self.members.iter().find(|member| member.node_id == answer.node_id) {
            return match member.name == name {
                true => Ok(Decision::Nothing(format!("{name} is a {} already", role(member)))),
                false => Err(refuse(format!(
                    "the disk {:016x} at {addr} is the member {} already, not {name}",
                    answer.node_id, member.name
                ))),
            };
        }
        if let Some(namesake) = self.members.iter().find(|member| member.name == name) {
            return Err(refuse(format!(
                "{name} is a member already, with the disk {:016x}; member names must be unique. A node that lost \
                 its disk rejoins automatically when it is started empty; otherwise run `prefixd ctl member remove \
                 {name}` first",
                namesake.node_id
            )));
        }
        if *feature_max < self.feature_level {
            return Err(refuse(format!(
                "the cluster is at feature level {}, the release at {addr} reads up to {feature_max}; start a later \
                 release there",
                self.feature_level
            )));
        }
        if self.members.len() >= MEMBERS_MAX {
            return Err(refuse(format!("a cluster has at most {MEMBERS_MAX} members; remove one first")));
        }
        let member = Member { node_id: answer.node_id, name: name.to_owned(), addr: addr.to_owned(), voter: false };
        Ok(Decision::AddLearner(member))
    }

    /// Checks that the node at `addr` can become the member `name`.
    fn identity(&self, name: &str, addr: &str, answer: &PeerAnswer) -> Result<(), Decision> {
        if answer.name != name {
            return Err(refuse(format!("the node at {addr} was started as {}, not as {name}", answer.name)));
        }
        if answer.node_id == 0 {
            return Err(refuse(format!("the node at {addr} answers without an id")));
        }
        match &answer.state {
            PeerState::Member { cluster_id, .. } if *cluster_id != self.cluster_id => Err(refuse(format!(
                "the disk of {name} at {addr} belongs to cluster {cluster_id:032x}, this is {:032x}; stop that node, \
                 empty its data directory and start it with --bootstrap=never, then run this again",
                self.cluster_id
            ))),
            PeerState::Promised(held) if held.cluster_id() != self.cluster_id => Err(refuse(format!(
                "the disk of {name} at {addr} has promised to found {held}; stop that node, empty its data directory \
                 and start it with --bootstrap=never, then run this again"
            ))),
            _ => Ok(()),
        }
    }

    fn remove(&self, member: &Member) -> Result<Decision, Decision> {
        if !member.voter {
            return Ok(Decision::RemoveLearner(member.node_id));
        }
        let left: Vec<&Member> = self.voters().filter(|voter| voter.node_id != member.node_id).collect();
        let name = &member.name;
        if left.is_empty() {
            return Err(refuse(format!(
                "{name} is the last voter and can't be removed; to shut down the cluster, stop its nodes"
            )));
        }
        let silent: Vec<&str> =
            left.iter().filter(|voter| !self.is_reachable(voter.node_id)).map(|voter| voter.name.as_str()).collect();
        if left.len() - silent.len() < quorum(left.len()) {
            // Without one of the silent ones, the others must still have a quorum.
            let can_remove = left.len() + 1 - silent.len() >= quorum(left.len());
            return Err(refuse(format!(
                "without {name} {} voters are left and {} of them must answer, but {} {} not answer: the cluster \
                 would lose its quorum. Start {} first{}",
                left.len(),
                quorum(left.len()),
                silent.join(" and "),
                if silent.len() == 1 { "does" } else { "do" },
                silent.join(" or "),
                if can_remove { ", or remove it instead" } else { "" }
            )));
        }
        match member.node_id == self.leader {
            true => self.successor_or_reason().map(Decision::TransferLeader),
            false => Ok(Decision::RemoveVoter(member.node_id)),
        }
    }

    fn promote(&self, member: &Member) -> Result<Decision, Decision> {
        let name = &member.name;
        if member.voter {
            return Ok(Decision::Nothing(format!("{name} is a voter already")));
        }
        self.check_caught_up(member)?;
        let namesakes: Vec<&Member> =
            self.members.iter().filter(|m| m.name == *name && m.node_id != member.node_id).collect();
        if let Some(alive) = namesakes.iter().find(|namesake| self.is_reachable(namesake.node_id)) {
            return Err(refuse(format!(
                "the name {name} is held by the disk {id:016x}, which is still active; stop one of the two nodes, or \
                 run `prefixd ctl member remove {id:016x}`",
                id = alive.node_id
            )));
        }
        let remove = namesakes.into_iter().map(|namesake| namesake.node_id).collect();
        Ok(Decision::Promote { add: member.node_id, remove })
    }

    fn update_address(
        &self,
        member: &Member,
        addr: &str,
        found: &Result<Candidate, String>,
    ) -> Result<Decision, Decision> {
        let (name, id) = (&member.name, member.node_id);
        if member.addr == addr {
            return Ok(Decision::Nothing(format!("{name} has the address {addr} already")));
        }
        if member.addr.is_empty() {
            return Err(refuse(format!(
                "the address of {name} comes from --peers: change it there on each node and restart the nodes"
            )));
        }
        let found = found.as_ref().map_err(|why| {
            refuse(format!("{name} does not answer at {addr}: it {why}. Start it there first, then run this again"))
        })?;
        if found.answer.node_id != id {
            let other = found.answer.node_id;
            return Err(refuse(format!(
                "the node at {addr} has the disk {other:016x}, but {name} is the disk {id:016x}"
            )));
        }
        match &found.answer.state {
            PeerState::Member { cluster_id, .. } if *cluster_id == self.cluster_id => {
                Ok(Decision::UpdateAddress(Member { addr: addr.to_owned(), ..member.clone() }))
            }
            _ => Err(refuse(format!("the node at {addr} does not belong to this cluster"))),
        }
    }

    fn transfer_leadership(&self, member: &Member) -> Result<Decision, Decision> {
        let name = &member.name;
        if member.node_id == self.leader {
            return Ok(Decision::Nothing(format!("{name} leads already")));
        }
        if !member.voter {
            return Err(refuse(format!(
                "{name} is a learner, and only a voter can lead; run `prefixd ctl member promote {name}` first"
            )));
        }
        self.check_caught_up(member)?;
        Ok(Decision::TransferLeader(member.node_id))
    }

    /// The voter that has most of the log, of those that answer; not the leader, nor one of `not`.
    pub fn successor(&self, not: &[u64]) -> Option<u64> {
        let able = self.voters().filter(|voter| voter.node_id != self.leader && !not.contains(&voter.node_id));
        let able = able.filter(|voter| self.check_caught_up(voter).is_ok());
        choose_successor(able.map(|voter| (voter.node_id, self.matched.get(&voter.node_id))))
    }

    fn successor_or_reason(&self) -> Result<u64, Decision> {
        self.successor(&[]).ok_or_else(|| {
            refuse(match self.voters().count() {
                1 => "the leader is the only voter; run `prefixd ctl member add` to add another voter".to_owned(),
                _ => "no other voter answers and is sufficiently caught up to lead; `prefixd ctl member list` shows \
                     each voter's lag"
                    .to_owned(),
            })
        })
    }

    /// Rejects a member that does not answer or lacks too much of the log.
    fn check_caught_up(&self, member: &Member) -> Result<(), Decision> {
        let name = &member.name;
        if !self.is_reachable(member.node_id) {
            return Err(refuse(format!(
                "{name} does not answer the leader at present; start it, or check its disk or its address in --peers"
            )));
        }
        if self.low_on_space.contains(&member.node_id) {
            return Err(refuse(format!("the disk of {name} is low on space; free disk space, and run this again")));
        }
        let lag = self.last_log.saturating_sub(self.matched.get(&member.node_id).copied().unwrap_or(0));
        if member.node_id != self.leader && lag > self.max_lag {
            return Err(refuse(format!(
                "{name} is {lag} log entries behind, at most {} are allowed; it is catching up: watch it with `prefixd \
                 ctl member list` and run this again",
                self.max_lag
            )));
        }
        Ok(())
    }

    fn voters(&self) -> impl Iterator<Item = &'a Member> {
        self.members.iter().filter(|member| member.voter)
    }

    fn is_reachable(&self, id: u64) -> bool {
        id == self.leader || self.heard.contains(&id)
    }
}

pub fn role(member: &Member) -> &'static str {
    if member.voter { "voter" } else { "learner" }
}

/// Describes how many voters can fail.
pub fn fault_tolerance(voters: usize) -> String {
    let failures = voters.saturating_sub(quorum(voters));
    let noun = if voters == 1 { "voter" } else { "voters" };
    format!("{voters} {noun} now; the cluster tolerates the loss of {failures}")
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "a test that cannot go on panics")]
mod tests;
