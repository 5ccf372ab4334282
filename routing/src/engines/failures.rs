//! Tracks an engine's recent failure rate. An engine that fails quickly looks idle, so the router avoids an engine that
//! fails more often than its peers. When the failures have decayed, new requests test whether the engine has recovered.

use crate::pick::decaying::DecayingSum;

/// Time constant with which requests decay, in seconds.
const FADE_SECONDS: u64 = 10;
/// Fewest recent failures of an engine that is avoided.
const MIN_FAILURES: f64 = 2.5;
/// An engine is avoided if its share exceeds this, plus [`PEER_FACTOR`] times the median of its peers.
const TOLERATED_SHARE: f64 = 0.2;
const PEER_FACTOR: f64 = 1.5;

/// Who sees the response to a request.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Observer {
    /// A gateway, on whose reports a frontend depends. The request may outlast its ticket. The node can't verify these
    /// reports, so they don't count for the proxy, where other tenants may share the engine.
    Gateway,
    /// The proxy. The request ends with its ticket, and the proxy assigns the blame for a failure after its retries.
    Proxy,
}

/// How sure it is that a failure is the engine's fault, and not the request's.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Blame {
    /// The engine refuses what others usually accept, has broken off a stream, or has caused a retry.
    Likely,
    /// The engine calls the request invalid, which is usually true.
    Unlikely,
    /// The engine had an internal error. A canary decides whose fault that is.
    Undecided,
}

impl Blame {
    /// The blame for an error that no other engine has been asked about.
    pub(crate) fn of_status(status: u16) -> Self {
        match status {
            401 | 403 | 404 | 408 | 429 | 503 => Self::Likely,
            ..500 => Self::Unlikely,
            500.. => Self::Undecided,
        }
    }

    /// The weight of this outcome, in failures.
    fn weight(self) -> f64 {
        match self {
            Self::Likely => 1.0,
            Self::Unlikely => 0.25,
            Self::Undecided => 0.0,
        }
    }
}

/// Recent outcomes of an engine's requests.
#[derive(Debug, Default)]
pub(super) struct Outcomes {
    failed: DecayingSum<FADE_SECONDS>,
    succeeded: DecayingSum<FADE_SECONDS>,
    /// Failures that other nodes have shared since this node's last success. Nodes don't share their successes.
    pub(super) failed_at_peers: DecayingSum<FADE_SECONDS>,
    /// Requests that the engine has called invalid since its last success.
    pub(super) rejections_in_a_row: u32,
    /// True if the engine has answered a request that another engine failed, and hasn't failed one since.
    pub(super) has_answered_retry: bool,
    /// True if the other nodes have yet to learn of a failure.
    pub(super) has_unshared_failure: bool,
}

/// Failures of an engine at one time.
#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct Failures {
    count: f64,
    share: f64,
    has_answered_retry: bool,
}

impl Outcomes {
    pub(super) fn record_success(&mut self, now_us: u64) {
        self.succeeded.add(now_us, 1.0);
        self.rejections_in_a_row = 0;
        self.failed_at_peers = DecayingSum::default();
    }

    pub(super) fn record_failure(&mut self, now_us: u64, blame: Blame) {
        self.failed.add(now_us, blame.weight());
        if blame == Blame::Likely {
            self.has_answered_retry = false;
        }
    }

    /// Records that another engine has answered a request which this engine failed. A rare failure stays local.
    pub(super) fn confirm_failure(&mut self, now_us: u64) {
        self.has_unshared_failure |= self.share(self.failed.at(now_us), now_us) > TOLERATED_SHARE;
    }

    /// Takes back a failure that was recorded at `failed_us`.
    pub(super) fn withdraw_failure(&mut self, now_us: u64, failed_us: u64, blame: Blame) {
        self.failed.remove(now_us, failed_us, blame.weight());
    }

    fn share(&self, failed: f64, now_us: u64) -> f64 {
        failed / (failed + self.succeeded.at(now_us) + 1.0)
    }

    pub(super) fn failures(&self, now_us: u64) -> Failures {
        let count = self.failed.at(now_us) + self.failed_at_peers.at(now_us);
        if count == 0.0 {
            return Failures::default();
        }
        let share = self.share(count, now_us);
        Failures { count, share, has_answered_retry: self.has_answered_retry }
    }
}

impl Failures {
    /// The failure rate above which an engine is avoided. At most half of the engines exceed the limit.
    pub(super) fn limit(all: impl Iterator<Item = Self> + Clone) -> f64 {
        if all.clone().all(|one| one.count < MIN_FAILURES) {
            return 1.0;
        }
        let mut shares: Vec<f64> = all.map(|one| one.share).collect();
        shares.sort_unstable_by(f64::total_cmp);
        TOLERATED_SHARE + PEER_FACTOR * shares[(shares.len() - 1) / 2]
    }

    pub(super) fn worse(self, other: Self) -> Self {
        if other.share > self.share { other } else { self }
    }

    pub(super) fn exceed(self, limit: f64) -> bool {
        self.count >= MIN_FAILURES && self.share > limit && !self.has_answered_retry
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Which engines are avoided `seconds` after each has failed the given number of ten requests.
    fn avoided(failed: &[u32], seconds: u64) -> Vec<bool> {
        let mut all = Vec::new();
        for failed in failed {
            let mut outcomes = Outcomes::default();
            outcomes.failed.add(0, f64::from(*failed));
            outcomes.succeeded.add(0, f64::from(10 - failed));
            all.push(outcomes.failures(seconds * 1_000_000));
        }
        let limit = Failures::limit(all.iter().copied());
        all.iter().map(|one| one.exceed(limit)).collect()
    }

    #[test]
    fn only_an_engine_that_fails_more_than_its_peers_is_avoided() {
        assert_eq!(avoided(&[10, 0, 4, 0], 0), [true, false, true, false]);
        assert_eq!(avoided(&[2, 0], 0), [false; 2], "too few failures");
        assert_eq!(avoided(&[6, 5, 4], 0), [false; 3], "the requests are at fault");
        assert_eq!(avoided(&[10], 0), [false]);
        assert_eq!(avoided(&[10, 0], 15), [false; 2], "the failures have faded");
    }

    #[test]
    fn an_engine_that_has_answered_a_retry_is_used_until_its_next_failure() {
        let mut outcomes = Outcomes { has_answered_retry: true, ..Outcomes::default() };
        outcomes.failed.add(0, 10.0);
        outcomes.record_failure(0, Blame::Unlikely);
        assert!(!outcomes.failures(0).exceed(TOLERATED_SHARE));
        outcomes.record_failure(0, Blame::Likely);
        assert!(outcomes.failures(0).exceed(TOLERATED_SHARE));
    }

    #[test]
    fn the_failures_of_peers_count_until_a_success_and_are_not_shared_again() {
        let mut outcomes = Outcomes::default();
        outcomes.failed_at_peers.add(0, 3.0);
        outcomes.confirm_failure(0);
        assert!(outcomes.failures(0).exceed(TOLERATED_SHARE) && !outcomes.has_unshared_failure);
        outcomes.record_success(0);
        assert!(!outcomes.failures(0).exceed(TOLERATED_SHARE));
    }

    #[test]
    fn the_limit_follows_the_median_engine() {
        assert_eq!(avoided(&[6, 5, 0], 0), [false; 3]);
        assert_eq!(avoided(&[10, 4, 4], 0), [true, false, false]);
        assert!(avoided(&[], 0).is_empty());
    }

    #[test]
    fn a_failure_is_weighted_by_its_status_and_can_be_withdrawn() {
        for (status, share) in [(429, 0.5), (503, 0.5), (400, 0.2), (500, 0.0)] {
            let blame = Blame::of_status(status);
            let mut outcomes = Outcomes::default();
            outcomes.record_success(0);
            for _ in 0..3 {
                outcomes.record_failure(0, blame);
            }
            outcomes.withdraw_failure(0, 0, blame);
            assert_eq!(outcomes.failures(0).share, share, "{status}");
        }
    }
}
