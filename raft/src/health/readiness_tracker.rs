//! Decides whether a node is ready: it must have applied everything that was committed when it started, and must keep
//! up.
//!
//! If the cluster has no leader, a node becomes ready after two election timeouts and stays ready, because lookups must
//! work without a quorum. A learner has no data of its own and waits for a leader.
//!
//! A node is *current* while it has applied all committed entries, and its *staleness* is the time since it last was. A
//! stale node is unready only while it knows of a much fresher peer, so the freshest node is always ready.
//!
//! The caller supplies all observations and times.

use crate::config::Timing;
use crate::context::staleness::UNKNOWN_STALE_MS;
use std::time::Duration;

/// Observations at one moment.
#[derive(Copy, Clone, Debug)]
pub(super) struct Observation {
    /// Time since Raft was started.
    pub(super) since_start: Duration,
    /// Applied log index; 0 if there is none.
    pub(super) applied: u64,
    /// Commit index from the leader, or this node's own if it leads; `None` if no leader was heard since the start.
    pub(super) leader_commit: Option<u64>,
    /// True if the node has no vote.
    pub(super) is_learner: bool,
    /// Staleness of this node. It saturates at [`UNKNOWN_STALE_MS`] if the node has never been current.
    pub(super) staleness: Duration,
    /// Time since any peer was known to be current; `None` if none ever was.
    pub(super) peer_staleness: Option<Duration>,
    /// True if another node answers this one and has contact with a leader.
    pub(super) peers_have_leader: bool,
}

/// The reason why a node isn't ready.
#[derive(Copy, Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum NotCaughtUp {
    #[error("this {role} has applied {applied} of {target} log entries")]
    Applying { role: &'static str, applied: u64, target: u64 },
    #[error(
        "the leader has not reached this node yet, although other nodes have contact with it. If this lasts, compare \
         this node's address with that in `prefixd ctl member list`: --node-advertise-addr sets it for a new node, \
         `prefixd ctl member update` changes it"
    )]
    NotReachedByLeader,
    #[error("this learner has not yet received its replication lag from a leader")]
    LearnerWithoutLeader,
    #[error("no leader has been seen yet; becoming ready without a leader in {} ms", time_left.as_millis())]
    WaitingForLeader { time_left: Duration },
    #[error("this node has not caught up with the leader since it started")]
    NeverCurrent,
    #[error("this node is {} s behind the leader", .0.as_secs())]
    Stale(Duration),
}

impl NotCaughtUp {
    fn from_staleness(staleness: Duration) -> Self {
        if staleness >= Duration::from_millis(UNKNOWN_STALE_MS) { Self::NeverCurrent } else { Self::Stale(staleness) }
    }
}

/// Readiness of a node since its start.
#[derive(Clone, Debug)]
pub(super) struct ReadinessTracker {
    timing: Timing,
    /// Log index that must be applied before the node is ready for the first time.
    target_index: u64,
    /// True if a leader was heard, so that `target_index` includes its commit index.
    has_heard_leader: bool,
    /// Value of [`Observation::since_start`] from which a ready node has been too stale.
    too_stale_since: Option<Duration>,
    phase: Phase,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Phase {
    /// The node has never been ready.
    Loading,
    Ready,
    /// The node was ready, and has fallen behind.
    Lagging,
}

impl ReadinessTracker {
    /// Creates a tracker. `committed` is the commit index known from the disk; 0 if there is none.
    pub(super) fn new(timing: Timing, committed: u64) -> ReadinessTracker {
        ReadinessTracker {
            timing,
            target_index: committed,
            has_heard_leader: false,
            too_stale_since: None,
            phase: Phase::Loading,
        }
    }

    /// Processes an observation. Returns why the node isn't ready, or `None` if it is ready.
    pub(super) fn observe(&mut self, observed: &Observation) -> Option<NotCaughtUp> {
        // Only the first commit index counts. Under steady writes, a moving target might never be reached.
        if let Some(commit) = observed.leader_commit
            && !self.has_heard_leader
        {
            self.has_heard_leader = true;
            self.target_index = self.target_index.max(commit);
        }
        let reason = match self.phase {
            Phase::Loading => self.loading_reason(observed).or_else(|| self.lagging_reason(observed)),
            Phase::Ready => self.track_staleness(observed),
            Phase::Lagging => self.lagging_reason(observed),
        };
        self.phase = match (reason, self.phase) {
            (None, _) => Phase::Ready,
            (Some(_), Phase::Loading) => Phase::Loading,
            (Some(_), Phase::Ready | Phase::Lagging) => Phase::Lagging,
        };
        reason
    }

    /// Longest wait for a leader after the start.
    fn leader_wait(&self) -> Duration {
        self.timing.election_max * 2
    }

    /// Returns what a node still waits for after its start.
    fn loading_reason(&self, observed: &Observation) -> Option<NotCaughtUp> {
        if observed.applied < self.target_index {
            let role = if observed.is_learner { "learner" } else { "node" };
            return Some(NotCaughtUp::Applying { role, applied: observed.applied, target: self.target_index });
        }
        if self.has_heard_leader {
            return None;
        }
        if observed.peers_have_leader {
            return Some(NotCaughtUp::NotReachedByLeader);
        }
        if observed.is_learner {
            return Some(NotCaughtUp::LearnerWithoutLeader);
        }
        if observed.since_start < self.leader_wait() {
            return Some(NotCaughtUp::WaitingForLeader { time_left: self.leader_wait() - observed.since_start });
        }
        None
    }

    /// Times how long a ready node has been too stale, and returns a reason once that reaches `election_min`.
    /// After an outage or a pause, every node is stale until the first entries arrive.
    fn track_staleness(&mut self, observed: &Observation) -> Option<NotCaughtUp> {
        if observed.staleness <= self.timing.max_staleness || !self.has_fresher_peer(observed) {
            self.too_stale_since = None;
            return None;
        }
        let since = *self.too_stale_since.get_or_insert(observed.since_start);
        if observed.since_start < since + self.timing.election_min {
            return None;
        }
        self.too_stale_since = None;
        Some(NotCaughtUp::from_staleness(observed.staleness))
    }

    /// Returns why an unready node stays unready. It must get down to half of `max_staleness`.
    fn lagging_reason(&self, observed: &Observation) -> Option<NotCaughtUp> {
        if observed.staleness <= self.timing.max_staleness / 2 {
            return None;
        }
        // The peers may not have answered yet.
        let is_starting = observed.since_start < self.leader_wait();
        (is_starting || self.has_fresher_peer(observed)).then(|| NotCaughtUp::from_staleness(observed.staleness))
    }

    /// True if a peer is within the limit, and at most half as stale as this node.
    fn has_fresher_peer(&self, observed: &Observation) -> bool {
        observed.peer_staleness.is_some_and(|peer| peer <= self.timing.max_staleness && peer <= observed.staleness / 2)
    }
}

#[cfg(test)]
mod tests;
