//! Determines whether this node is ready. It first checks for faults, and then asks the [`ReadinessTracker`] whether
//! the node has caught up.

use crate::health::readiness_tracker::{Observation, ReadinessTracker};
use crate::health::state::{Health, StartedTracker};
use crate::types::TypeConfig;
use openraft::{RaftMetrics, ServerState};
use std::time::Duration;
use tokio::time::Instant;

impl Health {
    /// Starts the tracker when Raft has started for the first time. `committed` is the commit index on this disk.
    pub(crate) fn raft_started(&self, committed: u64) {
        let tracker = ReadinessTracker::new(self.context.config.timing.clone(), committed);
        *self.tracker.lock() = Some(StartedTracker { tracker, raft_started_at: Instant::now() });
    }

    /// Updates the readiness, and logs a change. Must be called periodically.
    pub(crate) fn update_readiness(&self) {
        let reason = self.determine_unready_reason();
        let was_ready = self.context.unready_reason.send_replace(reason.clone()).is_none();
        match reason {
            None if !was_ready => tracing::info!("this node is ready"),
            Some(reason) if was_ready => tracing::warn!(reason, "this node is not ready"),
            _ => {}
        }
    }

    /// Describes for operators why this node isn't ready; `None` if it is ready.
    fn determine_unready_reason(&self) -> Option<String> {
        let context = &self.context;
        if context.stopping.is_cancelled() {
            return Some("stopping".into());
        }
        if context.untrusted_disk.initialized() {
            return context.waiting.borrow().clone().or_else(|| self.disk_problem());
        }
        // No other node could take over the requests of a standalone node. It is therefore ready while its disk has a
        // problem, and stays ready while Raft starts afterwards.
        let previous_reason = context.unready_reason();
        let was_ready = previous_reason.is_none();
        if context.is_standalone() && (was_ready || self.disk_problem().is_some()) {
            return None;
        }
        let metrics = context.metrics();
        if metrics.is_none() {
            let is_reopening_log = context.disk_space.is_reopening() && context.identity.get().is_some();
            if !is_reopening_log {
                let waiting = context.waiting.borrow().clone();
                return Some(waiting.unwrap_or_else(|| "Raft is starting".into()));
            }
            // While the log is reopened, a node can't become ready. A ready node stays ready until it is too stale.
            if !was_ready {
                return previous_reason;
            }
        }
        if let Some(reason) = self.membership.removal_reason() {
            return Some(reason);
        }
        self.track_lag(metrics.as_ref())
    }

    /// Advances the tracker, and describes how this node lags; `None` if it has caught up.
    fn track_lag(&self, metrics: Option<&RaftMetrics<TypeConfig>>) -> Option<String> {
        let context = &self.context;
        let leader_commit = match metrics.filter(|metrics| metrics.state == ServerState::Leader) {
            Some(own) => own.cluster_committed.as_ref().map(|id| id.index()),
            None => context.leader_contact().commit,
        };
        let mut started = self.tracker.lock();
        let Some(StartedTracker { tracker, raft_started_at }) = &mut *started else { return Some("starting".into()) };
        let lag = tracker.observe(&Observation {
            since_start: raft_started_at.elapsed(),
            applied: context.state.published.applied_index(),
            leader_commit,
            is_learner: metrics.is_some_and(|metrics| metrics.state == ServerState::Learner),
            staleness: Duration::from_millis(context.stale_ms()),
            peer_staleness: context.peer_staleness(),
            peers_have_leader: context.cluster_samples().values().any(|sample| sample.status.has_leader),
        })?;
        match self.disk_problem() {
            Some(problem) => Some(format!("{lag}, and {problem}")),
            None => Some(lag.to_string()),
        }
    }
}
