//! Readiness of this node, from everything that can make it unready.

use crate::health::readiness_tracker::{Observation, ReadinessLimits, ReadinessTracker};
use crate::health::state::Health;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use prefixd_storage::RejoinHelp;
use std::time::Duration;
use tokio::time::Instant;

impl Health {
    /// Raft was started for the first time. `committed`: the commit index known to this disk.
    pub(crate) fn raft_started(&self, committed: u64) {
        let config = &self.context.config;
        let limits =
            ReadinessLimits { leader_wait: config.timing.election_max * 2, max_staleness: config.timing.max_staleness };
        let tracker = ReadinessTracker::new(limits, committed);
        *self.tracker.lock() = Some((tracker, Instant::now()));
    }

    /// Determines the readiness anew, and logs a change. Must be called periodically.
    pub(crate) fn update_readiness(&self) {
        let readiness = self.determine();
        let is_ready = readiness.0;
        let reason = readiness.1.clone();
        let before = self.context.set_readiness(readiness);
        match (before.0, is_ready) {
            (false, true) => tracing::info!("this node is ready"),
            (true, false) => tracing::warn!(reason, "this node is not ready"),
            _ => {}
        }
    }

    fn determine(&self) -> (bool, String) {
        let context = &self.context;
        if context.stopping.is_cancelled() {
            return (false, "stopping".into());
        }
        if let Some(index) = context.state.published.summary().last_mismatch {
            return (
                false,
                format!(
                    "the digest at log index {index} differs from the leader's: the state of this node has diverged"
                ),
            );
        }
        if let Some(index) = self.storage.log.current().replaced_committed() {
            let help = RejoinHelp(&context.config.data_dir);
            return (
                false,
                format!(
                    "the cluster has lost log entries from {index} on, which were committed, because another node runs with an older \
                     copy of its disk. This node still has them in its index. {help}"
                ),
            );
        }
        // No other node could take the requests, neither during a problem of the disk nor while Raft starts after it.
        let was_ready = context.readiness().0;
        if context.is_standalone() && (was_ready || self.disk_problem().is_some()) {
            return (true, String::new());
        }
        // While the log is reopened there is no Raft instance. A ready node stays ready until it is too stale.
        let raft = context.raft();
        if raft.is_none() {
            let is_reopening = context.disk_space.is_reopening() && context.identity.get().is_some();
            if !is_reopening {
                let waiting = context.waiting.borrow().clone();
                return (false, if waiting.is_empty() { "Raft is starting".into() } else { waiting });
            }
            if !was_ready {
                return context.readiness();
            }
        }
        if let Some(reason) = self.membership.removal_reason() {
            return (false, reason);
        }
        let mut leader_commit = context.leader_contact().commit;
        let mut is_learner = false;
        if let Some((_, raft)) = raft {
            let metrics = raft.metrics();
            let metrics = metrics.borrow_watched();
            is_learner = metrics.state == ServerState::Learner;
            if metrics.state == ServerState::Leader {
                leader_commit = metrics.cluster_committed.as_ref().map(|id| id.index());
            }
        }
        let mut tracker = self.tracker.lock();
        let Some((tracker, started)) = &mut *tracker else { return (false, "starting".into()) };
        let status = tracker.observe(&Observation {
            since_start: started.elapsed(),
            applied: context.state.published.applied_index(),
            leader_commit,
            is_learner,
            staleness: Duration::from_millis(context.stale_ms()),
            peer_staleness: context.peer_staleness(),
            peers_have_leader: self.membership.peers_have_leader(),
        });
        if !status.ready
            && let Some(problem) = self.disk_problem()
        {
            return (false, format!("{}, and {problem}", status.reason));
        }
        (status.ready, status.reason)
    }
}
