//! Decides when this node subscribes to an engine. It does no IO and takes the time as an argument.
//!
//! The nodes are ranked for each engine by rendezvous hashing, and the first node subscribes. If no node reports the
//! engine, for example because the first node can't reach it or doesn't list it, the other nodes take over in rank
//! order. A subscriber continues until another node has registered the engine. The log accepts only the reports of the
//! latest registration, so the nodes don't have to agree on the ranking.

use prefixd_routing::engines::registry::ReportedBy;
use std::time::{Duration, Instant};

/// Time without a heartbeat after which a node's subscription is considered dead.
const MAX_SILENCE: Duration = Duration::from_secs(3);
/// Time for which an engine must be without reports, for each node that is ranked before this one.
const DELAY_PER_RANK: Duration = Duration::from_secs(3);
/// Time for which the first node leaves an engine to one that has replaced it. Two nodes that don't see each other both
/// think that they are first.
const BACKOFF: Duration = Duration::from_secs(30);

/// What this node knows of an engine.
#[derive(Copy, Clone, Debug)]
pub(super) struct Situation {
    /// Number of nodes that come before this one.
    pub(super) rank: usize,
    pub(super) reported_by: ReportedBy,
    /// False if this node couldn't register the engine, and may not know who reports it.
    pub(super) has_leader: bool,
}

/// How far this node has come with an engine that it subscribes to.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Starting,
    Registered,
    /// Somebody else has registered it since.
    Replaced,
}

/// Next step for an engine.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Wait,
    Start,
    /// Stop, because another node reports the engine.
    HandOver,
    /// Stop, and end this node's registration, because a sidecar has its own.
    Withdraw,
}

/// History of one engine.
#[derive(Debug)]
pub(super) struct Failover {
    reported_at: Instant,
    replaced_at: Option<Instant>,
}

impl Failover {
    pub(super) fn new(now: Instant) -> Self {
        Self { reported_at: now, replaced_at: None }
    }

    /// `stage` is `None` unless this node subscribes to the engine.
    pub(super) fn next(&mut self, situation: Situation, stage: Option<Stage>, now: Instant) -> Step {
        let Situation { rank, reported_by, has_leader } = situation;
        let has_sidecar = reported_by == ReportedBy::Sidecar;
        let is_reported = has_sidecar || matches!(reported_by, ReportedBy::Node(silence) if silence < MAX_SILENCE);
        if is_reported || !has_leader {
            self.reported_at = now;
        }
        let is_due = match (is_reported, rank) {
            (true, 0) => self.replaced_at.is_none_or(|at| now >= at + BACKOFF),
            (true, _) => false,
            (false, _) => now >= self.reported_at + DELAY_PER_RANK * u32::try_from(rank).unwrap_or(u32::MAX),
        };
        match stage {
            None if is_due && has_leader && !has_sidecar => Step::Start,
            Some(Stage::Replaced) => {
                self.replaced_at = Some(now);
                Step::HandOver
            }
            Some(_) if has_sidecar => Step::Withdraw,
            Some(Stage::Starting) if is_reported && rank > 0 => Step::HandOver,
            _ => Step::Wait,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ReportedBy::{Nobody, Node, Sidecar};

    const HEARD: ReportedBy = Node(Duration::ZERO);

    #[test]
    fn the_first_node_subscribes_and_the_others_step_in() {
        let start = Instant::now();
        for (rank, reported_by, stage, seconds, expected) in [
            (0, Nobody, None, 0, Step::Start),
            (0, HEARD, None, 0, Step::Start),
            (0, HEARD, Some(Stage::Starting), 0, Step::Wait),
            (0, Sidecar, None, 60, Step::Wait),
            (0, Sidecar, Some(Stage::Registered), 0, Step::Withdraw),
            (1, HEARD, None, 60, Step::Wait),
            (1, Node(MAX_SILENCE), None, 2, Step::Wait),
            (1, Node(MAX_SILENCE), None, 3, Step::Start),
            (2, Nobody, None, 5, Step::Wait),
            (2, Nobody, None, 6, Step::Start),
            (1, HEARD, Some(Stage::Starting), 0, Step::HandOver),
            (1, HEARD, Some(Stage::Registered), 60, Step::Wait),
            (1, HEARD, Some(Stage::Replaced), 0, Step::HandOver),
        ] {
            let (situation, now) =
                (Situation { rank, reported_by, has_leader: true }, start + Duration::from_secs(seconds));
            assert_eq!(
                Failover::new(start).next(situation, stage, now),
                expected,
                "{situation:?}, {stage:?}, {seconds} s"
            );
        }
        let without_leader = Situation { rank: 0, reported_by: Nobody, has_leader: false };
        assert_eq!(Failover::new(start).next(without_leader, None, start), Step::Wait);
    }

    #[test]
    fn two_first_nodes_do_not_replace_each_other_all_the_time() {
        let (start, first) = (Instant::now(), Situation { rank: 0, reported_by: HEARD, has_leader: true });
        let mut failover = Failover::new(start);
        assert_eq!(failover.next(first, Some(Stage::Replaced), start), Step::HandOver);
        assert_eq!(failover.next(first, None, start + BACKOFF / 2), Step::Wait);
        assert_eq!(failover.next(Situation { reported_by: Nobody, ..first }, None, start + BACKOFF / 2), Step::Start);
        assert_eq!(failover.next(first, None, start + BACKOFF), Step::Start);
    }
}
