//! A leader transfers leadership if its disk is low on space, or if its index differs from the majority's. The nodes that
//! join or rejoin would copy that index.

use crate::consensus::instance::{Raft, RunningRaft};
use crate::context::Context;
use crate::health::audit;
use crate::member::choose_next_leader;
use crate::membership::raft_metrics::matched;
use crate::membership::state::MembershipState;
use futures::StreamExt;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use std::sync::Arc;

/// Why a node shouldn't lead.
#[derive(Copy, Clone, PartialEq, Eq)]
enum Cause {
    LowDiskSpace,
    Diverged,
}

/// Transfers leadership whenever this node leads and shouldn't, until the node stops.
pub(crate) async fn run(membership: Arc<MembershipState>) {
    let context = &membership.context;
    while let Some(cause) = context.stopping.run_until_cancelled(next_cause(context)).await {
        if let Some(RunningRaft { me, raft }) = context.running_raft() {
            hand_off_leadership(&membership, me.node_id, &raft, cause).await;
        }
        tokio::time::sleep(context.config.timing.heartbeat).await;
    }
}

async fn next_cause(context: &Context) -> Cause {
    loop {
        if tokio::time::timeout(context.config.timing.election_max, context.disk_space.wait_until_low()).await.is_ok() {
            return Cause::LowDiskSpace;
        }
        if audit::minority(context).contains(&context.config.node_name) {
            return Cause::Diverged;
        }
    }
}

/// If this node leads, transfers leadership to the voter with the longest log among those that may lead.
async fn hand_off_leadership(membership: &MembershipState, own_id: u64, raft: &Raft, cause: Cause) {
    let context = &membership.context;
    let metrics = raft.metrics().borrow_watched().clone();
    if metrics.state != ServerState::Leader {
        return;
    }
    let Some(mut others) = context.other_voters() else { return };
    let minority = audit::minority(context);
    others.retain(|_, voter| !minority.contains(&voter.name));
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
    // A voter that lacks entries can't win the election. It soon has them, since a leader without space proposes
    // nothing new. A diverged leader stops proposing only when the transfer begins.
    if cause == Cause::LowDiskSpace && matched(&metrics, transferee) < metrics.last_log_index {
        return;
    }
    let transferee_id = format!("{transferee:016x}");
    match cause {
        Cause::LowDiskSpace => {
            tracing::warn!(transferee = transferee_id, "low disk space on the leader: transferring leadership")
        }
        Cause::Diverged => {
            tracing::warn!(transferee = transferee_id, "the leader's index differs: transferring leadership")
        }
    }
    if let Err(why) = membership.transfer_leadership(own_id, raft, transferee).await {
        tracing::warn!(%why, "could not transfer leadership");
    }
}
