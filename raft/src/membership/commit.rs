//! Commits membership changes through openraft, for joining nodes and for operators. The caller must be the leader,
//! and must make one change at a time.

use crate::consensus::instance::Raft;
use crate::types::{MemberNode, TypeConfig};
use openraft::ChangeMembers;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};
use std::collections::{BTreeMap, BTreeSet};

type WriteError = RaftError<TypeConfig, ClientWriteError<TypeConfig>>;

/// A membership change wasn't confirmed. It may still be committed later.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CommitError {
    #[error("the leader has lost its quorum, or another node leads now")]
    LostLeadership,
    #[error("the change was not committed in time")]
    TimedOut,
    #[error(transparent)]
    Raft(Box<WriteError>),
}

impl From<WriteError> for CommitError {
    fn from(error: WriteError) -> Self {
        if error.forward_to_leader().is_some() { Self::LostLeadership } else { Self::Raft(Box::new(error)) }
    }
}

/// Adds a learner, without waiting for it to catch up.
pub(super) async fn add_learner(raft: &Raft, id: u64, node: MemberNode) -> Result<(), CommitError> {
    let wait_for_catch_up = false;
    raft.add_learner(id, node, wait_for_catch_up).await?;
    Ok(())
}

/// Removes learners from the cluster.
pub(super) async fn remove_learners(raft: &Raft, ids: BTreeSet<u64>) -> Result<(), CommitError> {
    change_nodes(raft, ChangeMembers::RemoveNodes(ids)).await
}

/// Replaces the names and addresses of members.
pub(super) async fn update_nodes(raft: &Raft, nodes: BTreeMap<u64, MemberNode>) -> Result<(), CommitError> {
    change_nodes(raft, ChangeMembers::SetNodes(nodes)).await
}

/// Makes `learner` a voter, and removes the members in `replaced`. The voters among them are removed in the same joint
/// change, and the learners afterwards.
pub(super) async fn promote(raft: &Raft, learner: u64, replaced: &[u64]) -> Result<(), CommitError> {
    let metrics = raft.metrics().borrow_watched().clone();
    let membership = metrics.membership_config.membership();
    let mut voters: BTreeSet<u64> = membership.voter_ids().filter(|id| !replaced.contains(id)).collect();
    voters.insert(learner);
    let old_learners: BTreeSet<u64> = membership.non_write_voter_ids().filter(|id| replaced.contains(id)).collect();
    change_voters(raft, voters.into()).await?;
    if !old_learners.is_empty() {
        remove_learners(raft, old_learners).await?;
    }
    Ok(())
}

/// Commits a change of the voters. A node that loses its vote leaves the cluster.
pub(super) async fn change_voters(raft: &Raft, change: ChangeMembers<u64, MemberNode>) -> Result<(), CommitError> {
    let retain_as_learners = false;
    raft.change_membership(change, retain_as_learners).await?;
    Ok(())
}

/// Commits a change of learners or addresses, which leaves the voters as they are.
async fn change_nodes(raft: &Raft, change: ChangeMembers<u64, MemberNode>) -> Result<(), CommitError> {
    let retain_as_learners = true;
    raft.change_membership(change, retain_as_learners).await?;
    Ok(())
}
