//! Detects metrics that don't describe all the work at a replica's address.
//!
//! The address may belong to a load balancer, whose metrics come from one of several engines. Requests may also spend
//! their time outside the scheduler, or with a client that has stopped reading. The size and the speed that the metrics
//! show are then no reason to hold a request.

use crate::pick::capacity::Capacity;
use crate::pick::decaying::DecayingSum;

/// The metrics are partial if the tracked requests exceed the reported requests by this factor.
const MAX_TRACKED_FACTOR: f64 = 1.5;
/// Number of requests by which the sum of the tracked requests may exceed that limit by chance.
const TOLERATED_REQUESTS: f64 = 8.0;
/// A replica is shared with other clients if they have this share of its requests, and more than one request.
const FOREIGN_SHARE: f64 = 0.3;
/// Counters that decrease twice within this time belong to several engines, because a restart resets them only once.
const FALLEN_US: u64 = 30_000_000;

/// Compares a replica's reports with its tracked requests.
#[derive(Debug, Default)]
pub(super) struct Coverage {
    /// Sums over the recent reports.
    tracked: DecayingSum<20>,
    reported: DecayingSum<20>,
    /// When the counters last fell.
    fallen_us: Option<u64>,
    /// See [`Capacity::has_several_engines`].
    several_engines_until_us: u64,
}

impl Coverage {
    /// Records the requests that a report counts, and those that were tracked at its time.
    pub(super) fn report(&mut self, now_us: u64, reported: f64, tracked: f64) {
        self.reported.add(now_us, reported);
        self.tracked.add(now_us, tracked);
    }

    /// Records counters that don't continue the previous reading.
    pub(super) fn record_fall(&mut self, now_us: u64) {
        if self.fallen_us.is_some_and(|fallen_us| now_us < fallen_us + FALLEN_US) {
            self.several_engines_until_us = now_us + FALLEN_US;
        }
        self.fallen_us = Some(now_us);
    }
}

impl Capacity {
    /// True if consecutive readings of the metrics come from different engines.
    pub(super) fn has_several_engines(&self, now_us: u64) -> bool {
        now_us < self.coverage.several_engines_until_us
    }

    /// True if clients that bypass the router cause much of the replica's work.
    pub(in crate::pick) fn has_other_clients(&self) -> bool {
        self.untracked_answers > 1.0 && self.untracked_answers > FOREIGN_SHARE * self.known_answers()
    }

    /// True if the replica's metrics show only a part of its work.
    pub(in crate::pick) fn has_partial_metrics(&self, now_us: u64) -> bool {
        let Coverage { tracked, reported, .. } = &self.coverage;
        let misses_requests = tracked.at(now_us) > MAX_TRACKED_FACTOR * reported.at(now_us) + TOLERATED_REQUESTS;
        misses_requests || self.has_several_engines(now_us)
    }
}
