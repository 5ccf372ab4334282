//! Commits membership changes through openraft, for joining nodes and for operators. The caller must be the leader,
//! and must make one change at a time.

use crate::types::{MemberNode, RaftTypes};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::storage::RaftStateMachine;
use openraft::{ChangeMembers, Raft};
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;

/// A membership change wasn't confirmed. It may still be committed later.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CommitError {
    #[error("the leader has lost its quorum, or another node leads now")]
    LostLeadership,
    #[error("the change was not committed in time")]
    TimedOut,
    /// Any other error of openraft, whose type differs between production and the simulation.
    #[error(transparent)]
    Raft(Box<dyn Error + Send + Sync>),
}

impl<C: RaftTypes> From<RaftError<C, ClientWriteError<C>>> for CommitError {
    fn from(error: RaftError<C, ClientWriteError<C>>) -> Self {
        if error.forward_to_leader().is_some() { Self::LostLeadership } else { Self::Raft(Box::new(error)) }
    }
}

/// Adds a learner, without waiting for it to catch up.
pub(super) async fn add_learner<C: RaftTypes>(
    raft: &Raft<C, impl RaftStateMachine<C>>,
    id: u64,
    node: MemberNode,
) -> Result<(), CommitError> {
    let wait_for_catch_up = false;
    raft.add_learner(id, node, wait_for_catch_up).await?;
    Ok(())
}

/// Removes learners from the cluster.
pub(super) async fn remove_learners<C: RaftTypes>(
    raft: &Raft<C, impl RaftStateMachine<C>>,
    ids: BTreeSet<u64>,
) -> Result<(), CommitError> {
    change_nodes(raft, ChangeMembers::RemoveNodes(ids)).await
}

/// Replaces the names and addresses of members.
pub(super) async fn update_nodes<C: RaftTypes>(
    raft: &Raft<C, impl RaftStateMachine<C>>,
    nodes: BTreeMap<u64, MemberNode>,
) -> Result<(), CommitError> {
    change_nodes(raft, ChangeMembers::SetNodes(nodes)).await
}

/// Makes `learner` a voter, and removes the members in `replaced`. The voters among them are removed in the same joint
/// change, and the learners afterwards.
pub(super) async fn promote<C: RaftTypes>(
    raft: &Raft<C, impl RaftStateMachine<C>>,
    learner: u64,
    replaced: &[u64],
) -> Result<(), CommitError> {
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
pub(super) async fn change_voters<C: RaftTypes>(
    raft: &Raft<C, impl RaftStateMachine<C>>,
    change: ChangeMembers<u64, MemberNode>,
) -> Result<(), CommitError> {
    let retain_as_learners = false;
    raft.change_membership(change, retain_as_learners).await?;
    Ok(())
}

/// Commits a change of learners or addresses, which leaves the voters as they are.
async fn change_nodes<C: RaftTypes>(
    raft: &Raft<C, impl RaftStateMachine<C>>,
    change: ChangeMembers<u64, MemberNode>,
) -> Result<(), CommitError> {
    let retain_as_learners = true;
    raft.change_membership(change, retain_as_learners).await?;
    Ok(())
}
