//! Planned stop of a node: transfers leadership, waits for pending writes, stops Raft and closes the log. The
//! membership stays as it is.

use crate::consensus::instance::RunningRaft;
use crate::environment;
use crate::node::{Inner, Node};
use prefixd_storage::{DataDirError, LogError};
use std::time::Duration;
use tokio::task::JoinError;
use tokio::time::{Instant, timeout_at};

/// Default time limit of a stop.
pub const NODE_STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// The time from the start of the stop by which each phase must end. Time that a phase doesn't use goes to the next.
/// Closing the log has no limit, because it must wait for the sync.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
struct Phases {
    leadership_transferred: Duration,
    writes_drained: Duration,
    raft_stopped: Duration,
}

impl Phases {
    fn within(timeout: Duration) -> Self {
        Self {
            leadership_transferred: timeout * 4 / 10,
            writes_drained: timeout * 6 / 10,
            raft_stopped: timeout * 8 / 10,
        }
    }
}

/// The data directory couldn't be released, and stays locked.
#[derive(Debug, thiserror::Error)]
pub enum ReleaseError {
    /// The log couldn't be closed.
    #[error(transparent)]
    CloseLog(#[from] LogError),
    /// The lock couldn't be released.
    #[error(transparent)]
    Unlock(#[from] DataDirError),
    /// The task that closes the files panicked or was cancelled.
    #[error(transparent)]
    Task(#[from] JoinError),
}

impl Node {
    /// Calls [`Node::stop_within`] with [`NODE_STOP_TIMEOUT`].
    pub async fn stop(&self) {
        self.stop_within(NODE_STOP_TIMEOUT).await;
    }

    /// Transfers leadership, waits for pending writes, stops Raft, and closes the log. Each of the first three steps
    /// is abandoned after its share of `timeout`. Closing the log always waits for the sync.
    pub async fn stop_within(&self, timeout: Duration) {
        self.inner.stop(timeout).await;
    }

    /// Stops the node, and unlocks its data directory for another process. Waits for a snapshot that is being written
    /// or read. The index can still be read afterwards.
    ///
    /// # Errors
    /// The log can't be closed, or the lock can't be released.
    pub async fn release_data_dir(&self) -> Result<(), ReleaseError> {
        let Inner { context, membership, storage, .. } = &*self.inner;
        if !context.stopped.is_cancelled() {
            self.stop().await;
        }
        // This is a separate task, so that the directory stays locked if the caller gives up during the wait.
        let snapshots = storage.snapshots.clone();
        environment::spawn_blocking(move || snapshots.close()).await?;
        let log = storage.log.store();
        let bootstrap_state = membership.bootstrap_state.clone();
        let release = move || -> Result<(), ReleaseError> {
            // A stop leaves the log open if Raft wasn't running.
            log.close()?;
            bootstrap_state.close().unlock()?;
            Ok(())
        };
        environment::spawn_blocking(release).await?
    }
}

/// There is no leader that could commit the pending writes.
struct NoLeader;

impl Inner {
    /// Waits for the pending writes, however slow the disks are. Gives up if there is no leader after an election
    /// timeout: the writes would then wait for their whole time limit.
    async fn drain_writes(&self) -> Result<(), NoLeader> {
        let context = &self.context;
        let mut drained = std::pin::pin!(self.write.drained());
        while tokio::time::timeout(context.config.timing.election_max, &mut drained).await.is_err() {
            if context.election.is_leaderless() || context.reachable_leader().is_none() {
                return Err(NoLeader);
            }
        }
        Ok(())
    }

    /// Stops the node within about `timeout`.
    async fn stop(&self, timeout: Duration) {
        let started = Instant::now();
        let phases = Phases::within(timeout);
        let context = &self.context;
        context.stopping.cancel();
        // Waits for the calls of `Node::submit_early` in progress. Later calls see that the node is stopping.
        self.write.wait_for_early_ack_guards();
        let Some(RunningRaft { me, raft }) = context.running_raft() else {
            context.stopped.cancel();
            return;
        };
        // First flush the writes that were acknowledged before their commit: if all nodes are stopped at once, the
        // quorum lasts only for a moment.
        let queues = self.write.queues();
        let last_early_ack = queues.early_acks().last();
        _ = tokio::time::timeout(context.config.timing.heartbeat, queues.flush(last_early_ack)).await;
        let resigned = self.membership.resign(&me, &raft);
        if timeout_at(started + phases.leadership_transferred, resigned).await.is_err() {
            tracing::warn!("could not transfer leadership in time: an election will find a leader");
        }
        if let Ok(Err(NoLeader)) | Err(_) = timeout_at(started + phases.writes_drained, self.drain_writes()).await {
            tracing::warn!("some pending writes are not known to be committed");
        }
        // No caller will repeat an acknowledged write, so these writes wait even while there is no leader.
        if timeout_at(started + phases.writes_drained, queues.flush(last_early_ack)).await.is_err() {
            tracing::warn!("gave up acknowledged writes; their entries may be stale or missing");
        }
        match timeout_at(started + phases.raft_stopped, raft.shutdown()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(%error, "Raft did not stop cleanly"),
            Err(_) => tracing::warn!("Raft did not stop in time: closing its log anyway"),
        }
        context.stopped.cancel();
        let store = self.storage.log.store();
        match environment::spawn_blocking(move || store.close()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::error!(%error, "the log was not closed cleanly"),
            Err(error) => tracing::error!(%error, "closing the log did not return"),
        }
    }
}

#[cfg(test)]
mod tests;
