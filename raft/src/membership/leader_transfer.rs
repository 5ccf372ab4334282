//! Transfers leadership to another voter, the *transferee*.

use crate::consensus::instance::Raft;
use crate::membership::state::MembershipState;
use crate::transport::peer_error::PeerError;
use crate::transport::peer_identity::PeerIdentity;
use crate::types::TypeConfig;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::error::Fatal;
use std::time::Duration;
use tokio::time::Instant;

/// Number of voters that a stopping leader tries to transfer leadership to.
const MAX_TRANSFEREES: usize = 2;

/// Leadership didn't move to another node, as far as this node knows.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TransferError {
    #[error(transparent)]
    NotStarted(Box<Fatal<TypeConfig>>),
    #[error("Raft has ended")]
    RaftEnded,
    #[error("this node was elected again")]
    Reelected,
    #[error("there was no new leader within {0:?}")]
    TimedOut(Duration),
    #[error("there is no new leader, and the target of the transfer {0}")]
    TransfereeFailed(#[source] PeerError),
}

impl MembershipState {
    /// If this node leads, transfers leadership to the voter with the longest log. If that fails, tries the next best
    /// voter.
    pub(crate) async fn resign(&self, me: &PeerIdentity, raft: &Raft) {
        // Wait for a change in progress, which the next leader would finish only at its periodic check. After the
        // timeout, the transfer proceeds without the lock.
        let _one_at_a_time =
            tokio::time::timeout(self.context.config.timing.election_min, self.change_lock.lock()).await;
        let mut tried = Vec::new();
        while tried.len() < MAX_TRANSFEREES {
            let metrics = raft.metrics().borrow_watched().clone();
            if metrics.state != ServerState::Leader {
                return;
            }
            let transferee = self.with_leader_view(me.cluster_id, &metrics, |view| view.transferee(&tried));
            let Some(transferee) = transferee else { return };
            tried.push(transferee);
            match self.transfer_leadership(me.node_id, raft, transferee).await {
                Ok(leader) => {
                    tracing::info!(leader = format!("{leader:016x}"), "transferred leadership");
                    return;
                }
                Err(error) => {
                    let why = error.to_string();
                    tracing::warn!(transferee = format!("{transferee:016x}"), why, "could not transfer leadership");
                }
            }
        }
    }

    /// Asks `transferee` to take over, and returns the id of the next leader. If the transferee fails, an election may
    /// choose another node.
    ///
    /// Besides watching its own metrics, this node polls the transferee, because a node with a stalled disk learns of
    /// the new leader only after it has saved its vote. While the transferee answers, the time limit is that of a
    /// write, because slow disks also slow down the election.
    pub(crate) async fn transfer_leadership(
        &self,
        own_id: u64,
        raft: &Raft,
        transferee: u64,
    ) -> Result<u64, TransferError> {
        let term = raft.metrics().borrow_watched().current_term;
        raft.trigger().transfer_leader(transferee).await.map_err(|error| TransferError::NotStarted(Box::new(error)))?;
        let limit = self.context.config.timing.propose_timeout;
        let new_leader = async {
            tokio::select! {
                biased;
                leader = watch_for_leader(raft, own_id, term) => leader,
                leader = self.poll_for_leader(transferee, term) => leader,
            }
        };
        let leader = tokio::time::timeout(limit, new_leader).await.unwrap_or(Err(TransferError::TimedOut(limit)))?;
        if leader == own_id { Err(TransferError::Reelected) } else { Ok(leader) }
    }

    /// Polls the transferee until it knows the leader of a term after `term`. Failed polls are tolerated during the
    /// first election timeout. The caller limits the total time.
    async fn poll_for_leader(&self, transferee: u64, term: u64) -> Result<u64, TransferError> {
        let retry_until = Instant::now() + self.context.config.timing.election_max;
        loop {
            tokio::time::sleep(self.context.config.timing.heartbeat / 2).await;
            let metrics = self.context.metrics();
            let Some(peer) = metrics.and_then(|metrics| self.context.peer_of(&metrics, transferee)) else { continue };
            let status = match self.context.peers.ask(&peer).await {
                Ok(status) => status,
                Err(_) if Instant::now() < retry_until => continue,
                Err(error) => return Err(TransferError::TransfereeFailed(error)),
            };
            if let Some(leader) = status.leader
                && status.node_id == transferee
                && status.term > term
            {
                return Ok(leader);
            }
        }
    }
}

/// Waits until this node knows another leader, or is itself the leader of a term after `term`.
async fn watch_for_leader(raft: &Raft, own_id: u64, term: u64) -> Result<u64, TransferError> {
    let mut watched = raft.metrics();
    loop {
        let leader = {
            let metrics = watched.borrow_watched();
            metrics.current_leader.filter(|id| *id != own_id || metrics.current_term > term)
        };
        if let Some(leader) = leader {
            return Ok(leader);
        }
        watched.changed().await.map_err(|_| TransferError::RaftEnded)?;
    }
}
