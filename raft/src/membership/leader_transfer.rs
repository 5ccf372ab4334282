//! Transfers leadership to another voter.

use crate::consensus::instance::Raft;
use crate::membership::state::MembershipState;
use crate::transport::peer_error::PeerError;
use crate::types::TypeConfig;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::error::Fatal;
use std::time::Duration;
use tokio::time::Instant;

/// Number of voters that a stopping leader tries to transfer leadership to.
const MAX_SUCCESSORS: usize = 2;
/// Time for a membership change in progress to end before a stopping leader transfers leadership.
const CHANGE_WAIT: Duration = Duration::from_secs(1);
/// Interval of the questions to the successor whether it leads.
const ASK_INTERVAL: Duration = Duration::from_millis(100);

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
    #[error("there is no new leader, and the successor {0}")]
    SuccessorFailed(#[source] PeerError),
}

impl MembershipState {
    /// If this node leads, transfers leadership to the voter that has most of the log, else to the next best.
    pub(crate) async fn resign(&self, own_id: u64, raft: &Raft) {
        // The next leader would finish an interrupted change, but later.
        let _one_at_a_time = tokio::time::timeout(CHANGE_WAIT, self.change_lock.lock()).await;
        let mut tried = Vec::new();
        while tried.len() < MAX_SUCCESSORS {
            let metrics = raft.metrics().borrow_watched().clone();
            if metrics.state != ServerState::Leader {
                return;
            }
            let Some(successor) = self.with_leader_view(&metrics, |view| view.successor(&tried)) else { return };
            tried.push(successor);
            match self.transfer_leadership(own_id, raft, successor).await {
                Ok(leader) => return tracing::info!(leader = format!("{leader:016x}"), "transferred leadership"),
                Err(error) => {
                    let why = error.to_string();
                    tracing::warn!(successor = format!("{successor:016x}"), why, "could not transfer leadership");
                }
            }
        }
    }

    /// Names `successor` as the next leader and waits for a leader; returns its id. This node no longer leads then: if the
    /// successor fails, an election finds another leader, possibly this node.
    ///
    /// The successor itself is asked as well, because a node with a stalled disk learns of the new leader only when it has
    /// saved its vote. While the successor answers, its election may take as long as a write: the disks may be slow.
    pub(crate) async fn transfer_leadership(
        &self,
        own_id: u64,
        raft: &Raft,
        successor: u64,
    ) -> Result<u64, TransferError> {
        let mut watched = raft.metrics();
        let term = watched.borrow_watched().current_term;
        raft.trigger().transfer_leader(successor).await.map_err(|error| TransferError::NotStarted(Box::new(error)))?;
        let leader_elected = async {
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
        };
        let limit = self.context.config.timing.propose_timeout;
        let new_leader = async {
            tokio::select! {
                leader = leader_elected => leader,
                leader = self.leader_after(successor, term) => leader,
            }
        };
        let leader = tokio::time::timeout(limit, new_leader).await.map_err(|_| TransferError::TimedOut(limit))??;
        if leader == own_id { Err(TransferError::Reelected) } else { Ok(leader) }
    }

    /// Waits until the successor knows a leader of a later term than `term`. Returns an error if the successor doesn't answer
    /// after an election timeout.
    async fn leader_after(&self, successor: u64, term: u64) -> Result<u64, TransferError> {
        let answer_due = Instant::now() + self.context.config.timing.election_max;
        loop {
            tokio::time::sleep(ASK_INTERVAL).await;
            let metrics = self.context.metrics();
            let addr = metrics.and_then(|metrics| self.context.addr_of(&metrics, successor));
            let Some(addr) = addr else { continue };
            let status = match self.context.peer_statuses.ask(&addr).await {
                Ok(status) => status,
                Err(_) if Instant::now() < answer_due => continue,
                Err(error) => return Err(TransferError::SuccessorFailed(error)),
            };
            if let Some(leader) = status.leader.filter(|_| status.node_id == successor && status.term > term) {
                return Ok(leader);
            }
        }
    }
}
