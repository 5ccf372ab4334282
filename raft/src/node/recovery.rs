//! The recovery of a running node. The node assesses an operator's request, and the application then stops it, has its
//! data directory [recovered](crate::recovery::recover), and starts it again.
//!
//! The assessment is repeated after the stop. Of two nodes that are recovered at the same time, at least one then finds
//! that the other doesn't answer, and gives up.

use crate::environment;
use crate::node::Node;
use crate::recovery::assessment::{DiskPosition, PeerLiveness, RecoveryAssessment, assess};
use crate::recovery::recover::{LostVotersError, RecoverError, Recovered, SurvivingDisk, ask_members};
use crate::types::current_members;
use prefixd_proto::admin::{RecoverRequest, RecoverResponse};
use std::sync::Arc;

/// The recovery of a running node was refused or has failed.
#[derive(Debug, thiserror::Error)]
pub enum NodeRecoveryError {
    /// Raft isn't running on this node.
    #[error("{reason}; run this on a node whose disk has survived")]
    NoRaft {
        /// What this node is waiting for.
        reason: String,
    },
    /// The cluster is healthy.
    #[error("the cluster has a quorum and a leader, so it needs no recovery")]
    HasLeader,
    /// The quorum may be alive, or this disk isn't the right one to recover.
    #[error("{assessment}")]
    Refused {
        /// The explanation of the [`RecoveryAssessment`].
        assessment: String,
    },
    /// The operator's list of lost voters is wrong.
    #[error(transparent)]
    LostVoters(#[from] LostVotersError),
    /// The data directory can't be read or rewritten.
    #[error(transparent)]
    Disk(#[from] RecoverError),
    /// The task that accesses the disk panicked or was cancelled.
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

impl Node {
    /// Checks that the quorum is lost, and requests the recovery if the operator has confirmed it.
    pub(crate) async fn request_recovery(&self, request: RecoverRequest) -> Result<RecoverResponse, NodeRecoveryError> {
        let context = &self.inner.context;
        let Some(metrics) = context.metrics() else {
            return Err(NodeRecoveryError::NoRaft { reason: context.no_raft_reason() });
        };
        let members = current_members(&metrics);
        let last = self.inner.storage.disk_state(metrics.id).last;
        let own = DiskPosition { cluster_id: self.cluster_id(), node_id: metrics.id, last };
        let liveness =
            ask_members(Arc::clone(&context.dialer), &context.config.node_name, own, &members, &request.lost).await?;
        let lost_quorum = require_lost_quorum(assess(own.cluster_id, own.node_id, &members, &liveness));
        // A working leader is the clearest reason for a refusal.
        if lost_quorum.is_err() && context.reachable_leader().is_some() {
            return Err(NodeRecoveryError::HasLeader);
        }
        let assessment = lost_quorum?;
        if request.confirmed {
            self.inner.recovery_request.send_replace(Some(request.lost));
        }
        // Nodes that run with a new or an untrusted disk are waiting to join the recovered cluster.
        let waiting_nodes = liveness.values().filter(|state| **state == PeerLiveness::DiskLost).count() as u32;
        Ok(RecoverResponse { assessment, waiting_nodes })
    }

    /// Waits until an operator has requested a recovery. Returns the names of the voters that were declared lost.
    /// Only one task may wait, because the request is consumed.
    pub async fn recovery_requested(&self) -> Vec<String> {
        let request = &self.inner.recovery_request;
        // Can't fail: this node holds the sender.
        _ = request.subscribe().wait_for(Option::is_some).await;
        // The request is still set, because no other task consumes it.
        request.send_replace(None).unwrap_or_default()
    }

    /// Makes the data directory a new cluster, after [`Node::release_data_dir`]. If the memory has no room for a second
    /// index, lookups on this node find no entries from now on.
    ///
    /// # Errors
    /// The quorum may not be lost after all, or the disk fails.
    pub async fn recover_data_dir(&self, lost_voters: &[String]) -> Result<Recovered, NodeRecoveryError> {
        let config = &self.inner.context.config;
        self.inner.context.state.make_room_for_index().await;
        let data_dir = config.data_dir.clone();
        let disk = environment::spawn_blocking(move || SurvivingDisk::open(&data_dir)).await??;
        let tls = config.tls.as_ref().map(|tls| Arc::clone(&tls.client));
        let liveness = disk.ask_members(&config.peers, lost_voters, tls).await?;
        require_lost_quorum(disk.assess(&liveness))?;
        Ok(environment::spawn_blocking(move || disk.recover()).await??)
    }
}

/// Returns the description of the loss if the assessment allows a recovery.
fn require_lost_quorum(assessment: RecoveryAssessment) -> Result<String, NodeRecoveryError> {
    match assessment {
        RecoveryAssessment::Lost(description) => Ok(description),
        RecoveryAssessment::Unsafe(assessment) | RecoveryAssessment::Pointless(assessment) => {
            Err(NodeRecoveryError::Refused { assessment })
        }
    }
}
