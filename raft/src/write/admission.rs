//! Admission of commands on the leader, by disk space.

use crate::write::dispatcher::Dispatcher;
use crate::write::error::{CommittedCommand, ProposeError, ProposeResult, SubmitError};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::ReadPolicy;
use prefixd_index::command::Command;
use tokio::time::Instant;

impl Dispatcher {
    /// Error for writes if the disk of this node is the reason to reject them.
    pub(crate) fn disk_space_error(&self) -> Option<SubmitError> {
        let problem = self.context.disk_space.problem()?;
        if self.context.disk_space.has_failed() {
            return Some(SubmitError::Unavailable(problem));
        }
        Some(SubmitError::NoDiskSpace(problem))
    }

    /// Has a command committed by this node as the leader, if there is enough disk space.
    pub(crate) async fn propose_as_leader(&self, command: Command, bytes: usize) -> ProposeResult {
        match self.rejection() {
            Some(error) => Err(error),
            None if self.is_policy_in_force(&command).await => {
                let index = self.context.state.published.applied_index();
                Ok(CommittedCommand { index, ..CommittedCommand::default() })
            }
            None => self.proposer.propose(command, bytes).await,
        }
    }

    /// True for a policy set that is already in force. Controllers push theirs again and again; the log doesn't
    /// need an entry for each.
    async fn is_policy_in_force(&self, command: &Command) -> bool {
        let (Command::SetPolicy(set), Some((_, raft))) = (command, self.context.raft()) else { return false };
        let is_current = || self.context.state.published.view.load().policies() == *set;
        is_current() && raft.ensure_linearizable(ReadPolicy::ReadIndex).await.is_ok() && is_current()
    }

    /// Why this node, as the leader, accepts no command.
    pub(super) fn rejection(&self) -> Option<ProposeError> {
        let context = &self.context;
        if let Some(problem) = context.disk_space.problem() {
            // While this leader looks for a voter that has space, another attempt may find that one leading.
            if !context.disk_space.no_peer_has_space() {
                return Some(ProposeError::NotLeader(None));
            }
            let why = format!("on the leader, {problem}, and no other member has space");
            return Some(ProposeError::Submit(SubmitError::NoDiskSpace(why)));
        }
        if context.peers_without_space.is_empty() {
            return None;
        }
        let (_, raft) = context.raft()?;
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let voters = membership.voter_ids().count();
        let without_space = context.peers_without_space.count(membership.voter_ids(), Instant::now());
        ((voters - without_space) * 2 <= voters).then(|| {
            let why = format!("the disks of {without_space} of {voters} members are low on space");
            ProposeError::Submit(SubmitError::NoDiskSpace(why))
        })
    }
}
