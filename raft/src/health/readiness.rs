//! Readiness of this node, from everything that can make it unready.

use crate::health::readiness_tracker::{Observed, ReadinessLimits, ReadinessTracker};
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
        let limits = ReadinessLimits {
            leader_wait: config.timing.election_max * 2,
            max_lag_entries: config.limits.max_lag_entries,
            max_staleness: config.timing.max_staleness,
        };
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
        if let Some(reason) = self.lagging_for_lack_of_space() {
            return (false, reason);
        }
        let Some((_, raft)) = context.raft() else {
            // While the log is reopened there is no Raft instance, and the node stays as ready as it was.
            let is_reopening = context.disk_space.is_reopening() && context.identity.get().is_some();
            let waiting = context.waiting.borrow().clone();
            return match is_reopening {
                true => context.readiness(),
                false if waiting.is_empty() => (false, "Raft is starting".into()),
                false => (false, waiting),
            };
        };
        if let Some(reason) = self.membership.removal_reason() {
            return (false, reason);
        }
        let (state, own_commit) = {
            let metrics = raft.metrics();
            let metrics = metrics.borrow_watched();
            (metrics.state, metrics.cluster_committed.as_ref().map(|id| id.index()))
        };
        let mut tracker = self.tracker.lock();
        let Some((tracker, started)) = &mut *tracker else { return (false, "starting".into()) };
        let status = tracker.observe(&Observed {
            since_start: started.elapsed(),
            applied: context.state.published.applied_index(),
            leader_commit: if state == ServerState::Leader { own_commit } else { context.leader_contact().commit },
            learner: state == ServerState::Learner,
            leader_silence: Duration::from_millis(context.stale_ms()),
            peers_have_leader: self.membership.peers_have_leader(),
        });
        (status.ready, status.reason)
    }

    /// Reason why this node isn't ready for lack of disk space: the other nodes have continued without it. If the
    /// whole cluster lacks space, the node stays ready, so that lookups still work.
    fn lagging_for_lack_of_space(&self) -> Option<String> {
        let context = &self.context;
        let problem = context.disk_space.problem()?;
        let grace = context.config.timing.election_max * 2;
        let is_lasting =
            context.disk_space.is_reopening() || context.disk_space.low_for().is_some_and(|low_for| low_for >= grace);
        let behind = context.leader_contact().commit?.saturating_sub(context.state.published.applied_index());
        (is_lasting && behind > 0).then(|| format!("{behind} log entries behind, and {problem}"))
    }
}
