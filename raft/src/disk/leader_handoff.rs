//! A leader whose disk is low on space transfers leadership to a voter that has space.

use crate::consensus::instance::{Raft, RunningRaft};
use crate::member::choose_next_leader;
use crate::membership::raft_metrics::matched;
use crate::membership::state::MembershipState;
use futures::StreamExt;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use std::sync::Arc;

/// Transfers leadership whenever this node leads and its disk is low, until the node stops.
pub(crate) async fn run(membership: Arc<MembershipState>) {
    let context = &membership.context;
    while context.stopping.run_until_cancelled(context.disk_space.wait_until_low()).await.is_some() {
        if let Some(RunningRaft { me, raft }) = context.running_raft() {
            hand_off_leadership(&membership, me.node_id, &raft).await;
        }
        tokio::time::sleep(context.config.timing.heartbeat).await;
    }
}

/// If this node leads, transfers leadership to the voter with the longest log among those that have space.
async fn hand_off_leadership(membership: &MembershipState, own_id: u64, raft: &Raft) {
    let context = &membership.context;
    let metrics = raft.metrics().borrow_watched().clone();
    if metrics.state != ServerState::Leader {
        return;
    }
    let Some(others) = context.other_voters() else { return };
    let statuses: Vec<_> = context.peers.ask_all(others).collect().await;
    let mut with_space = Vec::new();
    for (id, answer) in statuses {
        // The voter may have restarted with another disk.
        if answer.is_ok_and(|status| status.node_id == id && !status.low_disk_space) {
            with_space.push(id);
        }
    }
    let log_ends = with_space.into_iter().map(|id| (id, matched(&metrics, id)));
    let Some(transferee) = choose_next_leader(log_ends) else { return };
    // A voter that lacks entries can't win the election. It soon has them, since this leader proposes nothing new.
    if matched(&metrics, transferee) < metrics.last_log_index {
        return;
    }
    tracing::warn!(transferee = format!("{transferee:016x}"), "low disk space on the leader: transferring leadership");
    if let Err(why) = membership.transfer_leadership(own_id, raft, transferee).await {
        tracing::warn!(%why, "could not transfer leadership");
    }
}
