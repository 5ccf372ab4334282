//! Membership changes by operators: decided by [`crate::membership::change_rules`], carried out by the leader.

use crate::config::Peer;
use crate::consensus::instance::{Raft, RunningRaft};
use crate::environment;
use crate::member::Member;
use crate::membership::change_refusal::Refusal;
use crate::membership::change_rules::{
    Change, Decision, FoundNode, LeaderView, MAX_MEMBER_LAG, ResolvedChange, decide_change, describe_fault_tolerance,
    parse_id,
};
use crate::membership::commit::{self, CommitError};
use crate::membership::leader_transfer::TransferError;
use crate::membership::peer_calls::peer_answer_from_wire;
use crate::membership::peers::AskError;
use crate::membership::raft_metrics::{is_changing, is_newly_elected, reachable_ids};
use crate::membership::state::MembershipState;
use crate::types::{MemberNode, TypeConfig, current_members};
use futures::future::join_all;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{ChangeMembers, RaftMetrics, ServerState};
use prefixd_proto::node as wire;
use std::collections::{BTreeMap, BTreeSet};
use tokio::sync::OwnedMutexGuard;
use tokio::task::JoinError;
use tonic::Status;

/// A change that an operator requests. Members are given by name or id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ChangeRequest {
    Add {
        name: String,
        addr: String,
    },
    Remove(String),
    Promote(String),
    UpdateAddress {
        member: String,
        addr: String,
    },
    /// `None` lets the leader choose the next leader.
    TransferLeader(Option<String>),
}

/// Result of a change.
#[derive(Clone, Debug)]
pub(crate) struct ChangeDone {
    /// Description for the operator.
    pub(crate) message: String,
    /// False if nothing had to be changed.
    pub(crate) changed: bool,
}

/// This node didn't complete a change. Another attempt may succeed, except after `Refused` and `TaskFailed`.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ChangeError {
    #[error("this node does not lead")]
    NotLeader,
    #[error("another membership change is in progress")]
    OtherChangeInProgress,
    #[error("the leader was only just elected")]
    NewlyElected,
    #[error(transparent)]
    UnknownOutcome(#[from] UnknownOutcome),
    /// A [`Refusal`], which is converted at once because it borrows from the leader's view.
    #[error("{}", .0.message())]
    Refused(Status),
    #[error(transparent)]
    TaskFailed(JoinError),
}

/// A change was started, and may have taken effect although it failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UnknownOutcome {
    #[error(transparent)]
    Commit(CommitError),
    #[error(transparent)]
    Transfer(TransferError),
    #[error("{requested} did not take over, and {elected} is now the leader")]
    OtherLeader { requested: String, elected: String },
}

impl From<Refusal<'_>> for Status {
    fn from(refusal: Refusal<'_>) -> Status {
        match refusal {
            Refusal::UnknownMember { .. } => Status::not_found(refusal.to_string()),
            _ => Status::failed_precondition(refusal.to_string()),
        }
    }
}

/// A member's answer to a status request.
pub(crate) struct MemberAnswer {
    pub(crate) member: Member,
    /// `None` if the member didn't answer, or another disk answered at its address.
    pub(crate) status: Option<wire::PeerStatusResponse>,
}

impl MembershipState {
    /// Checks a request against the rules and carries it out, if this node leads.
    pub(crate) async fn apply_change_on_leader(&self, request: &ChangeRequest) -> Result<ChangeDone, ChangeError> {
        let Some(RunningRaft { me, raft }) = self.context.running_raft() else { return Err(ChangeError::NotLeader) };
        let resolved = self.resolve_change(request).await;
        // A voter may have failed since its last heartbeat, and a removal that can't be committed blocks all writes.
        let is_removal = matches!(request, ChangeRequest::Remove(_));
        let answering = if is_removal { self.answering_ids().await } else { None };
        let Ok(one_at_a_time) = self.change_lock.clone().try_lock_owned() else {
            return Err(ChangeError::OtherChangeInProgress);
        };
        let metrics = raft.metrics().borrow_watched().clone();
        if metrics.state != ServerState::Leader {
            return Err(ChangeError::NotLeader);
        }
        let members = current_members(&metrics);
        let decision = self.with_leader_view(me.cluster_id, &metrics, |view| {
            decide_with_answering(view, &resolved, answering.as_ref())
        });
        tracing::info!(?request, decision = ?decision.as_ref().map_err(Status::message), "membership change requested");
        match decision.map_err(ChangeError::Refused)? {
            Decision::Unchanged { message } => Ok(ChangeDone { message, changed: false }),
            Decision::Busy => Err(ChangeError::OtherChangeInProgress),
            Decision::TransferLeader(transferee) => {
                let new_leader =
                    self.transfer_leadership(me.node_id, &raft, transferee).await.map_err(UnknownOutcome::Transfer)?;
                result_after_transfer(request, &members, transferee, new_leader)
            }
            // A new leader may have decided on outdated state, such as a lower feature level.
            Decision::Commit(_) if is_newly_elected(&metrics) => Err(ChangeError::NewlyElected),
            Decision::Commit(change) => self.execute_in_task(raft.clone(), members, change, one_at_a_time).await,
        }
    }

    /// Returns the ids of this node and of the members that answer right now, or `None` if Raft isn't running.
    async fn answering_ids(&self) -> Option<BTreeSet<u64>> {
        let metrics = self.context.metrics()?;
        let answers = self.ask_members(&metrics).await;
        let answering = answers.iter().filter(|answer| answer.status.is_some()).map(|answer| answer.member.node_id);
        Some(answering.chain([metrics.id]).collect())
    }

    /// Adds the status of the node at the requested address, if the request has an address.
    async fn resolve_change(&self, request: &ChangeRequest) -> ResolvedChange {
        match request.clone() {
            ChangeRequest::Add { name, addr } => {
                let found = self.find_node(&name, &addr).await;
                ResolvedChange::Add { name, addr, found }
            }
            ChangeRequest::UpdateAddress { member, addr } => {
                // The request may name the member by its id.
                let by_id = self.context.members().into_iter().find(|known| Some(known.node_id) == parse_id(&member));
                let name = by_id.map_or(member.clone(), |known| known.name);
                let found = self.find_node(&name, &addr).await;
                ResolvedChange::UpdateAddress { member, addr, found }
            }
            ChangeRequest::Remove(member) => ResolvedChange::Remove(member),
            ChangeRequest::Promote(member) => ResolvedChange::Promote(member),
            ChangeRequest::TransferLeader(to) => ResolvedChange::TransferLeader(to),
        }
    }

    async fn find_node(&self, name: &str, addr: &str) -> Result<FoundNode, AskError> {
        let status = self.context.peers.ask(&Peer { name: name.to_owned(), addr: addr.to_owned() }).await?;
        let feature_max = status.feature_max;
        let answer = peer_answer_from_wire(status)?;
        Ok(FoundNode { answer, feature_max })
    }

    /// Asks all other members for their status at once. The answers are sorted by name.
    pub(crate) async fn ask_members(&self, metrics: &RaftMetrics<TypeConfig>) -> Vec<MemberAnswer> {
        let others = current_members(metrics).into_iter().filter(|member| member.node_id != metrics.id);
        let requests = others.map(|member| async move {
            let peer = self.context.dialer.peer(&member.name, &member.addr);
            // Callers treat all silent members alike, whatever the error.
            let status = self.context.peers.ask(&peer).await.ok();
            let status = status.filter(|status| status.node_id == member.node_id);
            MemberAnswer { member, status }
        });
        join_all(requests).await
    }

    /// Calls a rule with this leader's view of the cluster.
    pub(crate) fn with_leader_view<T>(
        &self,
        cluster_id: u128,
        metrics: &RaftMetrics<TypeConfig>,
        rule: impl FnOnce(&LeaderView<'_>) -> T,
    ) -> T {
        let config = &self.context.config;
        let replication = metrics.replication.iter().flatten();
        let matched = replication.filter_map(|(id, log_id)| Some((*id, log_id.as_ref()?.index()))).collect();
        let low_on_space = self.context.ids_without_space();
        rule(&LeaderView {
            cluster_id,
            leader: metrics.id,
            members: &current_members(metrics),
            is_changing: is_changing(metrics),
            reachable: &reachable_ids(metrics, config.timing.election_max),
            low_on_space: &low_on_space,
            matched: &matched,
            last_log_index: metrics.last_log_index.unwrap_or(0),
            max_lag: MAX_MEMBER_LAG,
            feature_level: self.context.state.published.summary().meta.feature_level,
        })
    }

    /// Runs [`execute_change`] in a task of its own, so that it goes on when the operator stops waiting.
    async fn execute_in_task(
        &self,
        raft: Raft,
        members: Vec<Member>,
        change: Change,
        one_at_a_time: OwnedMutexGuard<()>,
    ) -> Result<ChangeDone, ChangeError> {
        let limit = self.context.config.timing.propose_timeout;
        let task = environment::spawn(async move {
            let _one_at_a_time = one_at_a_time;
            let done = tokio::time::timeout(limit, execute_change(&raft, &members, &change)).await;
            done.unwrap_or(Err(CommitError::TimedOut))
        });
        match task.await {
            Ok(Ok(message)) => Ok(ChangeDone { message, changed: true }),
            Ok(Err(error)) => Err(UnknownOutcome::Commit(error).into()),
            Err(error) => Err(ChangeError::TaskFailed(error)),
        }
    }
}

/// Decides on a change. If `answering` is given, a member counts as reachable only if it is also in that set.
fn decide_with_answering(
    view: &LeaderView<'_>,
    change: &ResolvedChange,
    answering: Option<&BTreeSet<u64>>,
) -> Result<Decision, Status> {
    let mut reachable = view.reachable.to_vec();
    if let Some(answering) = answering {
        reachable.retain(|id| answering.contains(id));
    }
    decide_change(&LeaderView { reachable: &reachable, ..*view }, change).map_err(Status::from)
}

/// Returns the result of `request` after a transfer to `transferee` has ended with the election of `new_leader`.
fn result_after_transfer(
    request: &ChangeRequest,
    members: &[Member],
    transferee: u64,
    new_leader: u64,
) -> Result<ChangeDone, ChangeError> {
    let elected = describe_member(members, new_leader);
    match request {
        ChangeRequest::TransferLeader(Some(_)) if new_leader != transferee => {
            Err(UnknownOutcome::OtherLeader { requested: describe_member(members, transferee), elected }.into())
        }
        ChangeRequest::TransferLeader(_) => Ok(ChangeDone { message: format!("{elected} leads now"), changed: true }),
        // The request is to remove this node, which the new leader must do.
        _ => Err(ChangeError::NotLeader),
    }
}

/// Commits a change to the log, and describes the result for the operator.
async fn execute_change(raft: &Raft, members: &[Member], change: &Change) -> Result<String, CommitError> {
    let voters = members.iter().filter(|member| member.voter).count();
    match change {
        Change::AddLearner(Member { node_id, name, addr, .. }) => {
            let node = MemberNode { name: name.clone(), addr: addr.clone() };
            commit::add_learner(raft, *node_id, node).await?;
            Ok(format!(
                "{name} (disk {node_id:016x}) is a learner now and becomes a voter when it has caught up. If the disk \
                 was a member before and was removed, run `prefixd ctl member promote {name}` then"
            ))
        }
        Change::RemoveVoter(id) => {
            commit::change_voters(raft, ChangeMembers::RemoveVoters(BTreeSet::from([*id]))).await?;
            let tolerance = describe_fault_tolerance(voters.saturating_sub(1));
            Ok(format!("{} is no longer a member; {tolerance}", describe_member(members, *id)))
        }
        Change::RemoveLearner(id) => {
            commit::remove_learners(raft, BTreeSet::from([*id])).await?;
            Ok(format!("the learner {} is no longer a member", describe_member(members, *id)))
        }
        Change::Promote { add, remove } => {
            commit::promote(raft, *add, remove).await?;
            let replaced = members.iter().filter(|member| member.voter && remove.contains(&member.node_id)).count();
            let tolerance = describe_fault_tolerance(voters + 1 - replaced);
            Ok(format!("{} is a voter now; {tolerance}", describe_member(members, *add)))
        }
        Change::UpdateAddress(Member { node_id, name, addr, .. }) => {
            let node = MemberNode { name: name.clone(), addr: addr.clone() };
            commit::update_nodes(raft, BTreeMap::from([(*node_id, node)])).await?;
            Ok(format!("{} has the address {addr} now", describe_member(members, *node_id)))
        }
    }
}

/// Name and id of a member.
fn describe_member(members: &[Member], id: u64) -> String {
    let name = members.iter().find(|member| member.node_id == id).map_or("a disk", |member| member.name.as_str());
    format!("{name} ({id:016x})")
}
