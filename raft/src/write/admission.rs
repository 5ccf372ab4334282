//! Decides whether a write is accepted: first on the node that receives it, and then on the leader.

use crate::member::quorum;
use crate::write::dispatcher::Dispatcher;
use crate::write::error::{CommittedCommand, NoDiskSpace, ProposeError, ProposeResult, SubmitError, Unavailable};
use crate::write::refusal::Refusal;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::ReadPolicy;
use prefixd_index::command::Command;

impl Dispatcher {
    /// Fails if this node's disk can't store a write, or if the node [refuses](crate::write::refusal) writes.
    pub(crate) fn check_local(&self) -> Result<(), SubmitError> {
        self.check_local_disk()?;
        match self.refusal() {
            Some(Refusal::NoCluster) => {
                Err(Unavailable::NotReplicating { status: self.context.no_raft_reason() }.into())
            }
            Some(refusal) => Err(Unavailable::RefusingWrites(refusal).into()),
            None => Ok(()),
        }
    }

    /// Fails if this node's disk is low on space or has failed.
    pub(super) fn check_local_disk(&self) -> Result<(), SubmitError> {
        let Some(problem) = self.context.disk_space.problem() else { return Ok(()) };
        if self.context.disk_space.has_failed() {
            return Err(Unavailable::NotReplicating { status: problem }.into());
        }
        Err(NoDiskSpace::Local { problem }.into())
    }

    /// Fails unless this node and a quorum of the voters have disk space, as far as this node knows.
    pub(super) fn check_quorum_disks(&self) -> Result<(), ProposeError> {
        let ids_without_space = self.context.ids_without_space();
        if ids_without_space.is_empty() {
            return Ok(());
        }
        let raft = self.context.raft().ok_or(ProposeError::NotLeader(None))?;
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let voters = membership.voter_ids().count();
        let without_space = membership.voter_ids().filter(|id| ids_without_space.contains(id)).count();
        if voters - without_space < quorum(voters) {
            return Err(NoDiskSpace::TooManyVoters { without_space, voters }.into());
        }
        if ids_without_space.contains(&metrics.id) {
            // Leadership is about to move to a voter that has space, so the caller should retry.
            return Err(ProposeError::NotLeader(None));
        }
        Ok(())
    }

    /// Commits a command of about `bytes` bytes with this node as the leader, if there is enough disk space.
    pub(crate) async fn propose_as_leader(&self, command: Command, bytes: usize) -> ProposeResult {
        self.check_quorum_disks()?;
        if self.repeats_current_policies(&command).await {
            let index = self.context.state.published.applied_index();
            return Ok(CommittedCommand { index, ..CommittedCommand::default() });
        }
        self.proposer.propose(command, bytes).await
    }

    /// True if a command sets the policies that are already in force. Controllers push their policies periodically,
    /// and a repetition needs no log entry.
    async fn repeats_current_policies(&self, command: &Command) -> bool {
        let Command::SetPolicy(policies) = command else { return false };
        let Some(raft) = self.context.raft() else { return false };
        let is_current = || self.context.state.published.view.load().policies() == *policies;
        if !is_current() {
            return false;
        }
        // The view may be stale, so a match must be confirmed after a linearizable read.
        raft.ensure_linearizable(ReadPolicy::ReadIndex).await.is_ok() && is_current()
    }
}
