//! The leader's side of joining: answers join requests by the [rules](super::join_rules), and cleans up after
//! interrupted changes.
//!
//! Raft changes voters in two steps. In between, the membership is *joint*: it has both the old and the new voters.

use crate::consensus::instance::{Raft, RunningRaft};
use crate::environment;
use crate::membership::change_rules::MAX_MEMBER_LAG;
use crate::membership::commit::{self, CommitError};
use crate::membership::join_rules::{JoinChange, JoinStep, JoinView, next_join_step, stale_learners};
use crate::membership::peer_calls::join_answer_to_wire;
use crate::membership::peers::{JoinAnswer, JoinRequest};
use crate::membership::raft_metrics::{is_changing, is_newly_elected, matched, reachable_ids};
use crate::membership::state::MembershipState;
use crate::types::{MemberNode, cluster_id_from_wire, current_members, members_to_wire};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{ChangeMembers, ServerState};
use prefixd_proto::node as wire;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::sync::OwnedMutexGuard;

impl MembershipState {
    /// Answers a node that wants to join, or to be promoted.
    pub(crate) async fn answer_join(&self, request: wire::JoinRequest) -> wire::JoinResponse {
        let metrics = self.context.metrics();
        let members =
            metrics.map(|metrics| members_to_wire(metrics.membership_config.membership())).unwrap_or_default();
        join_answer_to_wire(self.validate_and_advance_join(request).await, members)
    }

    async fn validate_and_advance_join(&self, request: wire::JoinRequest) -> JoinAnswer {
        let refused = |reason: String| JoinAnswer::Refused { reason };
        let (Some(member), Ok(cluster_id)) = (request.member, cluster_id_from_wire(&request.cluster_id)) else {
            return refused("the request names no member or no cluster".into());
        };
        let required = self.context.state.published.summary().meta.feature_level;
        if request.feature_max < required {
            return refused(format!(
                "the cluster is at feature level {required}, the joining release reads up to {}",
                request.feature_max
            ));
        }
        let request = JoinRequest {
            node_id: member.node_id,
            name: member.name,
            addr: member.node_addr,
            cluster_id,
            is_promotion: request.promotion,
            is_additional: request.is_additional,
        };
        self.advance_join(request).await
    }

    /// Takes the next step for a joining node, if this node leads.
    async fn advance_join(&self, request: JoinRequest) -> JoinAnswer {
        let busy = |reason: &str| JoinAnswer::Busy { reason: reason.into() };
        let Some(RunningRaft { me, raft }) = self.context.running_raft() else {
            return JoinAnswer::NotLeader { leader: None };
        };
        let metrics = raft.metrics().borrow_watched().clone();
        let members = current_members(&metrics);
        if metrics.state != ServerState::Leader {
            let leader = metrics.current_leader.and_then(|id| members.into_iter().find(|member| member.node_id == id));
            return JoinAnswer::NotLeader { leader };
        }
        if is_newly_elected(&metrics) {
            return busy("the leader was only just elected");
        }
        let config = &self.context.config;
        let mut listed = BTreeSet::from_iter(self.wanted_names());
        listed.extend(config.peers.iter().map(|peer| peer.name.clone()));
        let peer_names = Vec::from_iter(listed);
        let view = JoinView {
            cluster_id: me.cluster_id,
            leader: me.node_id,
            peer_names: &peer_names,
            members: &members,
            is_changing: is_changing(&metrics),
            reachable: &reachable_ids(&metrics, config.timing.election_max),
            matched: matched(&metrics, request.node_id),
            last_log_index: metrics.last_log_index.unwrap_or(0),
            max_lag: MAX_MEMBER_LAG,
        };
        match next_join_step(&view, &request) {
            JoinStep::OtherCluster => JoinAnswer::NotLeader { leader: None },
            JoinStep::AlreadyVoter => JoinAnswer::Voter,
            JoinStep::WaitCatchUp => JoinAnswer::Learner,
            JoinStep::Refuse(reason) => JoinAnswer::Refused { reason: reason.to_string() },
            JoinStep::Busy(reason) => JoinAnswer::Busy { reason: reason.to_string() },
            JoinStep::Commit(change) => self.execute_join_in_task(raft, change, request).await,
        }
    }

    /// Runs a change in a task of its own, so that it goes on when the joining node stops waiting.
    async fn execute_join_in_task(&self, raft: Raft, change: JoinChange, request: JoinRequest) -> JoinAnswer {
        let Ok(one_at_a_time) = self.change_lock.clone().try_lock_owned() else {
            return JoinAnswer::Busy { reason: "another membership change is in progress".into() };
        };
        let limit = self.context.config.timing.propose_timeout;
        let task = environment::spawn(async move {
            let changed = tokio::time::timeout(limit, execute_join_change(raft, change, request, one_at_a_time)).await;
            changed.unwrap_or(Err(CommitError::TimedOut))
        });
        // After any failure, the node asks again, and the rules continue from whatever was committed.
        match task.await {
            Ok(Ok(answer)) => answer,
            Ok(Err(error)) => JoinAnswer::Busy { reason: error.to_string() },
            Err(task_failure) => JoinAnswer::Busy { reason: task_failure.to_string() },
        }
    }

    /// Finishes a pending change, removes stale learners, and records missing addresses, unless another change is in
    /// progress. Must be called periodically on the leader, because a joint membership blocks all other changes.
    pub(crate) async fn maintain(&self) -> Result<(), CommitError> {
        let Some(raft) = self.context.raft() else { return Ok(()) };
        let Ok(_one_at_a_time) = self.change_lock.try_lock() else { return Ok(()) };
        let timing = &self.context.config.timing;
        let steps = async {
            finish_joint_change(&raft).await?;
            remove_stale_learners(&raft, timing.election_max).await?;
            self.record_missing_addresses(&raft).await
        };
        tokio::time::timeout(timing.propose_timeout, steps).await.unwrap_or(Err(CommitError::TimedOut))
    }
}

/// Finishes a joint membership change that an earlier leader left incomplete.
async fn finish_joint_change(raft: &Raft) -> Result<(), CommitError> {
    let metrics = raft.metrics().borrow_watched().clone();
    let effective = &metrics.membership_config;
    let is_joint = effective.membership().get_joint_config().len() > 1;
    let is_committed = effective.log_id() == metrics.committed_membership_config.log_id();
    let can_change = metrics.state == ServerState::Leader && !is_newly_elected(&metrics);
    if !(is_joint && is_committed && can_change) {
        return Ok(());
    }
    tracing::warn!("finishing a membership change that the previous leader left incomplete");
    // An empty change moves from the joint membership to its final set of voters.
    commit::change_voters(raft, ChangeMembers::AddVoterIds(BTreeSet::new())).await
}

/// Removes learners that haven't answered within `max_silence`, and whose name now belongs to a newer disk.
async fn remove_stale_learners(raft: &Raft, max_silence: Duration) -> Result<(), CommitError> {
    let metrics = raft.metrics().borrow_watched().clone();
    if metrics.state != ServerState::Leader || is_changing(&metrics) {
        return Ok(());
    }
    let reachable = reachable_ids(&metrics, max_silence);
    let stale = BTreeSet::from_iter(stale_learners(&current_members(&metrics), &reachable));
    if stale.is_empty() {
        return Ok(());
    }
    tracing::warn!(removed = ?stale, "removing learners that were replaced by a newer disk");
    commit::remove_learners(raft, stale).await
}

/// Commits a change, and returns the answer for the joining node. Holds the change lock until then.
async fn execute_join_change(
    raft: Raft,
    change: JoinChange,
    joiner: JoinRequest,
    _one_at_a_time: OwnedMutexGuard<()>,
) -> Result<JoinAnswer, CommitError> {
    match change {
        JoinChange::AddLearner { replace } => {
            if !replace.is_empty() {
                commit::remove_learners(&raft, BTreeSet::from_iter(replace)).await?;
            }
            tracing::info!(
                name = joiner.name,
                node_id = format!("{:016x}", joiner.node_id),
                "a node joins as a learner"
            );
            let node = MemberNode { name: joiner.name, addr: joiner.addr };
            commit::add_learner(&raft, joiner.node_id, node).await?;
            Ok(JoinAnswer::Learner)
        }
        JoinChange::Promote { remove, add } => {
            let added = format!("{add:016x}");
            if remove.is_empty() {
                tracing::info!(name = joiner.name, added, "a learner has caught up and becomes a voter");
            } else {
                tracing::warn!(
                    name = joiner.name,
                    added,
                    removed = ?remove,
                    "a new disk of a member replaces its old disks"
                );
            }
            commit::promote(&raft, add, &remove).await?;
            Ok(JoinAnswer::Voter)
        }
    }
}
