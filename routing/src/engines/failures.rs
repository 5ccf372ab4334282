//! The share of its recent requests that an engine has failed. An engine that fails quickly looks idle, so one that fails
//! more often than its peers is avoided until its failures have faded. Its next requests then show whether it has recovered.

use crate::pick::fading::FadingSum;

/// Time constant with which requests fade, in seconds.
const FADE_SECONDS: u64 = 10;
/// Fewest recent failures of an engine that is avoided.
const MIN_FAILURES: f64 = 2.5;
/// An engine is avoided if its share exceeds this, plus [`PEER_FACTOR`] times the median of its peers.
const TOLERATED_SHARE: f64 = 0.2;
const PEER_FACTOR: f64 = 1.5;

/// How sure it is that a failure is the engine's fault, and not the request's.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Blame {
    /// Another engine has answered the same request.
    Certain,
    /// The engine refuses what others usually accept, or has broken off a stream.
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

    /// Number of failures that it counts as.
    fn weight(self) -> f64 {
        match self {
            Self::Certain | Self::Likely => 1.0,
            Self::Unlikely => 0.25,
            Self::Undecided => 0.0,
        }
    }
}

/// Recent outcomes of an engine's requests.
#[derive(Debug, Default)]
pub(super) struct Outcomes {
    failed: FadingSum<FADE_SECONDS>,
    succeeded: FadingSum<FADE_SECONDS>,
    /// Requests that the engine has called invalid since its last success.
    pub(super) rejections_in_a_row: u32,
}

/// Failures of an engine at one time.
#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct Failures {
    count: f64,
    share: f64,
}

impl Outcomes {
    pub(super) fn record_success(&mut self, now_us: u64) {
        self.succeeded.add(now_us, 1.0);
        self.rejections_in_a_row = 0;
    }

    pub(super) fn record_failure(&mut self, now_us: u64, blame: Blame) {
        self.failed.add(now_us, blame.weight());
    }

    /// Takes back a failure that was recorded at `failed_us`.
    pub(super) fn withdraw_failure(&mut self, now_us: u64, failed_us: u64, blame: Blame) {
        self.failed.remove(now_us, failed_us, blame.weight());
    }

    pub(super) fn failures(&self, now_us: u64) -> Failures {
        let count = self.failed.at(now_us);
        if count == 0.0 {
            return Failures::default();
        }
        Failures { count, share: count / (count + self.succeeded.at(now_us) + 1.0) }
    }
}

impl Failures {
    /// Share of failures above which one of these engines is avoided. At most half of them exceed it.
    pub(super) fn limit(all: impl Iterator<Item = Self> + Clone) -> f64 {
        if all.clone().all(|one| one.count < MIN_FAILURES) {
            return 1.0;
        }
        let mut shares: Vec<f64> = all.map(|one| one.share).collect();
        shares.sort_unstable_by(f64::total_cmp);
        TOLERATED_SHARE + PEER_FACTOR * shares[(shares.len() - 1) / 2]
    }

    pub(super) fn exceed(self, limit: f64) -> bool {
        self.count >= MIN_FAILURES && self.share > limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Which engines are avoided some seconds after they have failed so many of ten requests.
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
}
