//! Decides whether a node is ready: it must have applied everything that was committed when it started, and must keep
//! up.
//!
//! Pure: the caller passes all observations and times. If the cluster has no leader, a node becomes ready after two election
//! timeouts and stays ready, because lookups must work without a quorum. If only this node has no contact with the leader, it
//! isn't ready: the others have newer data. A learner has no data of its own and waits for a leader.

use std::time::Duration;

/// Limits of readiness.
#[derive(Copy, Clone, Debug)]
pub struct ReadinessLimits {
    /// Longest wait for a leader after the start: two election timeouts.
    pub leader_wait: Duration,
    /// A ready node that is further behind becomes not ready. It becomes ready again at half of this.
    pub max_lag_entries: u64,
    /// Time without contact with a leader after which a node isn't ready if its peers have a leader.
    pub max_staleness: Duration,
}

/// Observations at one moment.
#[derive(Copy, Clone, Debug)]
pub struct Observed {
    /// Time since Raft was started.
    pub since_start: Duration,
    /// Applied log index; 0 if there is none.
    pub applied: u64,
    /// Commit index from the leader, or this node's own if it leads; `None` if no leader was heard since the start.
    pub leader_commit: Option<u64>,
    /// True if the node has no vote.
    pub learner: bool,
    /// Time since the last contact with a leader, or since the start.
    pub leader_silence: Duration,
    /// True if another node answers this one and has contact with a leader.
    pub peers_have_leader: bool,
}

/// Result of a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadinessStatus {
    /// True if the node is ready.
    pub ready: bool,
    /// Reason if it isn't ready, otherwise empty.
    pub reason: String,
}

/// Readiness of a node since its start.
#[derive(Clone, Debug)]
pub struct ReadinessTracker {
    limits: ReadinessLimits,
    /// Log index that must be applied before the node is ready for the first time.
    target: u64,
    /// True if a leader was heard, so that `target` includes its commit index.
    heard: bool,
    /// Highest known commit index.
    commit: u64,
    phase: Phase,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Phase {
    Loading,
    Ready,
    Lagging,
}

impl ReadinessTracker {
    /// Creates a tracker. `committed` is the commit index known from the disk; 0 if there is none.
    pub fn new(limits: ReadinessLimits, committed: u64) -> ReadinessTracker {
        ReadinessTracker { limits, target: committed, heard: false, commit: committed, phase: Phase::Loading }
    }

    /// Processes an observation and returns the new status.
    pub fn observe(&mut self, observed: &Observed) -> ReadinessStatus {
        if let Some(commit) = observed.leader_commit {
            self.commit = self.commit.max(commit);
            if !self.heard {
                self.heard = true;
                self.target = self.target.max(commit);
            }
        }
        let lag = self.commit.saturating_sub(observed.applied);
        let reason = match self.phase {
            Phase::Loading => self.still_loading(observed),
            _ if observed.peers_have_leader && observed.leader_silence >= self.limits.max_staleness => Some(format!(
                "no contact with the leader for {} s, although other nodes have one: check that they reach this node's port",
                observed.leader_silence.as_secs()
            )),
            Phase::Ready if lag > self.limits.max_lag_entries => Some(self.lagging(lag)),
            Phase::Lagging if lag > self.limits.max_lag_entries / 2 => Some(self.lagging(lag)),
            Phase::Ready | Phase::Lagging => None,
        };
        match (&reason, self.phase) {
            (None, _) => self.phase = Phase::Ready,
            (Some(_), Phase::Ready) => self.phase = Phase::Lagging,
            (Some(_), Phase::Loading | Phase::Lagging) => {}
        }
        ReadinessStatus { ready: reason.is_none(), reason: reason.unwrap_or_default() }
    }

    fn still_loading(&self, observed: &Observed) -> Option<String> {
        let what = if observed.learner { "learner" } else { "node" };
        if observed.applied < self.target {
            return Some(format!("this {what} has applied {} of {} log entries", observed.applied, self.target));
        }
        if self.heard {
            return None;
        }
        if observed.peers_have_leader {
            let reason = "the leader has not reached this node yet, although other nodes have contact with it. If this lasts, compare this \
                          node's address with that in `prefixd ctl member list`: --node-advertise-addr sets it for a new node, `prefixd ctl \
                          member update` changes it";
            return Some(reason.into());
        }
        if !observed.learner && observed.since_start >= self.limits.leader_wait {
            return None;
        }
        if observed.learner {
            return Some("this learner has not yet received its replication lag from a leader".into());
        }
        let left = self.limits.leader_wait.saturating_sub(observed.since_start);
        Some(format!("no leader has been seen yet; becoming ready without a leader in {} ms", left.as_millis()))
    }

    fn lagging(&self, lag: u64) -> String {
        let limit = self.limits.max_lag_entries;
        format!("this node lags {lag} log entries behind, more than {limit}; ready again at {}", limit / 2)
    }
}

#[cfg(test)]
mod tests;
