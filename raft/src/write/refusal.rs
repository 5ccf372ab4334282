//! Decides when a node refuses writes instead of letting them wait. Observations and times are arguments.
//!
//! Waiting is right while the whole cluster is without a leader or slow, because no other node would do better. A node
//! therefore refuses only with evidence that the fault is its own: it is cut off, or a peer is current and it is not.
//! A node is *current* when it has applied all committed entries; its *staleness* is the time since it last was.

use crate::config::Timing;
use std::time::Duration;
use tokio::time::Instant;

/// The grace period of a fault grows by this multiple of a healthy peer's log write time, to allow for slow disks.
const WRITE_TIME_FACTOR: u32 = 4;
/// A node is behind only if its staleness is at least this multiple of a peer's.
const BEHIND_FACTOR: u32 = 2;
/// Additional heartbeat intervals in which the cluster can replace a leader that no follower can call.
const REPLACEMENT_HEARTBEATS: u32 = 2;

/// The reason why a node refuses writes.
#[derive(Copy, Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("this node has no leader, and no quorum answers it; use another node")]
    CutOff,
    #[error("this node does not keep up with the leader; use another node")]
    Behind,
    #[error("this node can't call the leader; use another node")]
    LeaderUnreachable,
    /// The rules never return this: a node without a cluster has nothing to observe.
    #[error("this node belongs to no cluster yet; use another node")]
    NoCluster,
}

/// What this node knows about itself and its peers at one moment.
#[derive(Copy, Clone, Debug)]
pub(crate) struct Observation {
    /// `None` if this node has never been current.
    pub(crate) staleness: Option<Duration>,
    /// Staleness of the peer that was most recently known to be current; `None` if none ever was.
    pub(crate) peer_staleness: Option<Duration>,
    /// Duration of the recent log writes of that peer.
    pub(crate) peer_write_time: Duration,
    /// True if a quorum has answered this node's calls recently.
    pub(crate) reaches_quorum: bool,
    /// True if another node leads, and has answered no call of this node within `election_min`.
    pub(crate) is_leader_unreachable: bool,
}

impl Observation {
    /// True if this node hasn't been current for at least `duration`, or never was.
    fn is_stale_for(&self, duration: Duration) -> bool {
        self.staleness.is_none_or(|staleness| staleness >= duration)
    }
}

/// Decides from successive observations whether this node refuses writes.
pub(crate) struct RefusalRules {
    timing: Timing,
    started_at: Instant,
    /// The start, or the end of the last interruption.
    running_since: Instant,
    behind: ConditionTimer,
    leader_unreachable: ConditionTimer,
    refusal: Option<Refusal>,
}

impl RefusalRules {
    pub(crate) fn new(timing: Timing, now: Instant) -> Self {
        Self {
            timing,
            started_at: now,
            running_since: now,
            behind: ConditionTimer::default(),
            leader_unreachable: ConditionTimer::default(),
            refusal: None,
        }
    }

    /// Records that this process was paused, or Raft wasn't running, until `now`.
    pub(crate) fn record_interruption(&mut self, now: Instant) {
        self.running_since = now;
    }

    /// Advances the timers, and returns why the node refuses writes, if it does.
    pub(crate) fn observe(&mut self, observed: &Observation, now: Instant) -> Option<Refusal> {
        let fault = self.detect_fault(observed, now);
        // After a start or a pause, the peers need time to answer. Meanwhile a refusal can continue, but not begin.
        let has_just_resumed = now - self.running_since < self.timing.election_max;
        if self.refusal.is_some() || !has_just_resumed {
            self.refusal = fault;
        }
        self.refusal
    }

    fn detect_fault(&mut self, observed: &Observation, now: Instant) -> Option<Refusal> {
        let Timing { heartbeat, election_min, election_max, .. } = self.timing;
        let is_a_peer_current = observed.peer_staleness.is_some_and(|peer| peer < election_max);
        let is_much_staler = observed.is_stale_for(election_min)
            && observed.peer_staleness.is_some_and(|peer| observed.is_stale_for(peer.saturating_mul(BEHIND_FACTOR)));
        self.behind.update(is_a_peer_current && is_much_staler, now);
        self.leader_unreachable.update(is_a_peer_current && observed.is_leader_unreachable, now);

        let is_stale = observed.is_stale_for(election_max);
        let grace_period = election_min + observed.peer_write_time * WRITE_TIME_FACTOR;
        if is_stale && !observed.reaches_quorum && !self.awaits_start_of_peers(observed, now) {
            Some(Refusal::CutOff)
        } else if is_stale && self.behind.has_held_for(grace_period, now) {
            Some(Refusal::Behind)
        } else if self.leader_unreachable.has_held_for(grace_period + heartbeat * REPLACEMENT_HEARTBEATS, now) {
            Some(Refusal::LeaderUnreachable)
        } else {
            None
        }
    }

    /// The nodes of a cluster don't start at the same moment, so the first node isn't considered cut off at once.
    fn awaits_start_of_peers(&self, observed: &Observation, now: Instant) -> bool {
        let was_never_current = observed.staleness.is_none();
        was_never_current && now - self.started_at < self.timing.propose_timeout
    }
}

/// Measures for how long a condition has held without interruption.
#[derive(Default)]
struct ConditionTimer {
    since: Option<Instant>,
}

impl ConditionTimer {
    /// Records whether the condition holds `now`.
    fn update(&mut self, holds: bool, now: Instant) {
        self.since = holds.then_some(self.since.unwrap_or(now));
    }

    fn has_held_for(&self, duration: Duration, now: Instant) -> bool {
        self.since.is_some_and(|since| now - since >= duration)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEALTHY: Observation = Observation {
        staleness: Some(ms(300)),
        peer_staleness: Some(ms(300)),
        peer_write_time: Duration::ZERO,
        reaches_quorum: true,
        is_leader_unreachable: false,
    };

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Returns the first refusal within 20 s of a fault, and its time in milliseconds. `fault` gets the time since the
    /// fault began.
    fn first_refusal(healthy_ms: u64, fault: impl Fn(u64) -> Observation) -> Option<(Refusal, u64)> {
        let start = Instant::now();
        let mut rules = RefusalRules::new(Timing::default(), start);
        for at_ms in (0..healthy_ms).step_by(100) {
            assert_eq!(rules.observe(&HEALTHY, start + ms(at_ms)), None);
        }
        for at_ms in (0..20_000).step_by(100) {
            if let Some(refusal) = rules.observe(&fault(at_ms), start + ms(healthy_ms + at_ms)) {
                return Some((refusal, at_ms));
            }
        }
        None
    }

    fn without_leader(at_ms: u64) -> Observation {
        let staleness = Some(ms(300 + at_ms));
        Observation { staleness, peer_staleness: staleness, is_leader_unreachable: at_ms >= 800, ..HEALTHY }
    }

    #[test]
    fn refuses_within_three_seconds_of_a_fault_of_this_node() {
        let cut_off = |at_ms: u64| Observation { reaches_quorum: at_ms < 2_000, ..without_leader(at_ms) };
        assert_eq!(first_refusal(5_000, cut_off), Some((Refusal::CutOff, 2_000)));
        let stalled_disk = |at_ms: u64| Observation { staleness: Some(ms(300 + at_ms)), ..HEALTHY };
        assert_eq!(first_refusal(5_000, stalled_disk), Some((Refusal::Behind, 1_700)));
        let one_way_link = |at_ms: u64| Observation { is_leader_unreachable: at_ms >= 1_000, ..HEALTHY };
        assert_eq!(first_refusal(5_000, one_way_link), Some((Refusal::LeaderUnreachable, 2_500)));
    }

    #[test]
    fn waits_while_no_other_node_would_do_better() {
        assert_eq!(first_refusal(5_000, without_leader), None);
        let uncallable_leader =
            |at_ms: u64| Observation { is_leader_unreachable: (700..1_900).contains(&at_ms), ..HEALTHY };
        assert_eq!(first_refusal(5_000, uncallable_leader), None);
        // The new leader is current 1.5 s before this node.
        let slow_disks = |at_ms: u64| match at_ms {
            ..6_000 => without_leader(at_ms),
            6_000..7_500 => Observation { staleness: Some(ms(at_ms)), peer_write_time: ms(500), ..HEALTHY },
            _ => HEALTHY,
        };
        assert_eq!(first_refusal(5_000, slow_disks), None);
    }

    #[test]
    fn waits_for_its_peers_after_a_start_or_a_pause() {
        let alone = Observation { staleness: None, peer_staleness: None, reaches_quorum: false, ..HEALTHY };
        assert_eq!(first_refusal(0, |_| alone), Some((Refusal::CutOff, 10_000)));
        let start = Instant::now();
        let mut rules = RefusalRules::new(Timing::default(), start);
        rules.record_interruption(start + ms(30_000));
        assert_eq!(rules.observe(&alone, start + ms(30_000)), None);
    }
}
