//! Decides whether a node is ready: it must have applied everything that was committed when it started, and must keep
//! up.
//!
//! Pure: the caller passes all observations and times. If the cluster has no leader, a node becomes ready after two
//! election timeouts and stays ready, because lookups must work without a quorum. A stale node is unready only while it
//! knows of a much fresher peer, so the freshest node is always ready. A learner has no data of its own and waits for a
//! leader.

use crate::context::staleness::UNKNOWN_STALE_MS;
use std::time::Duration;

/// Time for which a ready node must be too stale. After an outage or a pause, the node is stale until the first
/// entries arrive.
const CATCH_UP_TIME: Duration = Duration::from_secs(1);

/// Limits of readiness.
#[derive(Copy, Clone, Debug)]
pub struct ReadinessLimits {
    /// Longest wait for a leader after the start: two election timeouts.
    pub leader_wait: Duration,
    /// A ready node with a higher staleness becomes unready. It becomes ready again at half of this.
    pub max_staleness: Duration,
}

/// Observations at one moment.
#[derive(Copy, Clone, Debug)]
pub struct Observation {
    /// Time since Raft was started.
    pub since_start: Duration,
    /// Applied log index; 0 if there is none.
    pub applied: u64,
    /// Commit index from the leader, or this node's own if it leads; `None` if no leader was heard since the start.
    pub leader_commit: Option<u64>,
    /// True if the node has no vote.
    pub is_learner: bool,
    /// Staleness of this node.
    pub staleness: Duration,
    /// Time since any peer was known to be current.
    pub peer_staleness: Duration,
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
    has_heard_leader: bool,
    /// Value of [`Observation::since_start`] from which a ready node has been too stale.
    too_stale_since: Option<Duration>,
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
        ReadinessTracker {
            limits,
            target: committed,
            has_heard_leader: false,
            too_stale_since: None,
            phase: Phase::Loading,
        }
    }

    /// Processes an observation and returns the new status.
    pub fn observe(&mut self, observed: &Observation) -> ReadinessStatus {
        if let Some(commit) = observed.leader_commit
            && !self.has_heard_leader
        {
            self.has_heard_leader = true;
            self.target = self.target.max(commit);
        }
        let reason = match self.phase {
            Phase::Loading => self.still_loading(observed).or_else(|| self.still_behind(observed)),
            Phase::Ready => self.fallen_behind(observed),
            Phase::Lagging => self.still_behind(observed),
        };
        match (&reason, self.phase) {
            (None, _) => self.phase = Phase::Ready,
            (Some(_), Phase::Ready) => self.phase = Phase::Lagging,
            (Some(_), Phase::Loading | Phase::Lagging) => {}
        }
        ReadinessStatus { ready: reason.is_none(), reason: reason.unwrap_or_default() }
    }

    fn still_loading(&self, observed: &Observation) -> Option<String> {
        let what = if observed.is_learner { "learner" } else { "node" };
        if observed.applied < self.target {
            return Some(format!("this {what} has applied {} of {} log entries", observed.applied, self.target));
        }
        if self.has_heard_leader {
            return None;
        }
        if observed.peers_have_leader {
            let reason = "the leader has not reached this node yet, although other nodes have contact with it. If this lasts, compare this \
                          node's address with that in `prefixd ctl member list`: --node-advertise-addr sets it for a new node, `prefixd ctl \
                          member update` changes it";
            return Some(reason.into());
        }
        if !observed.is_learner && observed.since_start >= self.limits.leader_wait {
            return None;
        }
        if observed.is_learner {
            return Some("this learner has not yet received its replication lag from a leader".into());
        }
        let left = self.limits.leader_wait.saturating_sub(observed.since_start);
        Some(format!("no leader has been seen yet; becoming ready without a leader in {} ms", left.as_millis()))
    }

    /// Returns why a ready node becomes unready.
    fn fallen_behind(&mut self, observed: &Observation) -> Option<String> {
        if observed.staleness <= self.limits.max_staleness || !self.has_fresher_peer(observed) {
            self.too_stale_since = None;
            return None;
        }
        let since = *self.too_stale_since.get_or_insert(observed.since_start);
        if observed.since_start < since + CATCH_UP_TIME {
            return None;
        }
        self.too_stale_since = None;
        Some(describe_staleness(observed.staleness))
    }

    /// Returns why an unready node stays unready.
    fn still_behind(&self, observed: &Observation) -> Option<String> {
        if observed.staleness <= self.limits.max_staleness / 2 {
            return None;
        }
        // The peers may not have answered yet.
        let is_starting = observed.since_start < self.limits.leader_wait;
        (is_starting || self.has_fresher_peer(observed)).then(|| describe_staleness(observed.staleness))
    }

    fn has_fresher_peer(&self, observed: &Observation) -> bool {
        observed.peer_staleness <= self.limits.max_staleness && observed.peer_staleness <= observed.staleness / 2
    }
}

fn describe_staleness(staleness: Duration) -> String {
    if staleness >= Duration::from_millis(UNKNOWN_STALE_MS) {
        return "this node has not caught up with the leader since it started".into();
    }
    format!("this node is {} s behind the leader", staleness.as_secs())
}

#[cfg(test)]
mod tests;
