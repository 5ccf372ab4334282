//! The schedule of a comparison. Every node computes the current policy from it and from its own clock.

use crate::journal::record::RequestRecord;
use crate::journal::unanswered::Unanswered;
use crate::pick::Policy;
use prefixd_net::environment;
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::time::Duration;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Fewest pairs of periods for a confidence interval, and most pairs of a comparison.
pub(super) const MIN_PAIRS: usize = 5;
const MAX_PAIRS: usize = 250;
const MIN_PERIOD: Duration = Duration::from_secs(1);
pub(super) const MAX_DURATION: Duration = Duration::from_hours(7 * 24);

/// Pairs of periods. In each pair, both policies route for one period, in random order.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Plan {
    /// Identifies the comparison, and determines the order in each pair.
    pub(super) seed: u64,
    pub(crate) tenant: String,
    pub(crate) pool: String,
    pub(crate) baseline: Policy,
    /// Microseconds since the Unix epoch. `end_us` is lowered if the comparison ends early.
    pub(super) start_us: u64,
    pub(crate) end_us: u64,
    pub(super) period_us: u64,
    pub(super) pairs: usize,
}

impl Plan {
    pub(crate) fn new(
        tenant: &str,
        pool: &str,
        baseline: Policy,
        start_us: u64,
        duration: Duration,
        period: Duration,
    ) -> Result<Self, String> {
        if period < MIN_PERIOD || duration > MAX_DURATION {
            return Err("--period must be at least 1s, and --duration at most 7 days".to_owned());
        }
        let pairs = (duration.as_micros() / period.as_micros() / 2) as usize;
        if !(MIN_PAIRS..=MAX_PAIRS).contains(&pairs) {
            return Err(format!("--duration must be {} to {} times --period", 2 * MIN_PAIRS, 2 * MAX_PAIRS));
        }
        let period_us = period.as_micros() as u64;
        let end_us = start_us + 2 * pairs as u64 * period_us;
        Ok(Self {
            seed: environment::random(),
            tenant: tenant.to_owned(),
            pool: pool.to_owned(),
            baseline,
            start_us,
            end_us,
            period_us,
            pairs,
        })
    }

    /// The policy at a time; `None` before the start and after the end.
    pub(crate) fn policy_at(&self, at_us: u64) -> Option<Policy> {
        Some(if self.is_baseline(self.period_at(at_us)?) { self.baseline } else { Policy::LowestCost })
    }

    pub(super) fn period_at(&self, at_us: u64) -> Option<usize> {
        let period = at_us.checked_sub(self.start_us)?.checked_div(self.period_us)?;
        (at_us < self.end_us).then_some(period as usize)
    }

    pub(super) fn is_baseline(&self, period: usize) -> bool {
        let pair = period as u64 / 2;
        xxh3_64_with_seed(&pair.to_le_bytes(), self.seed) % 2 == period as u64 % 2
    }

    /// The second half of a period. In the first half, caches and queues adjust to the policy.
    pub(super) fn measured_us(&self, period: usize) -> Range<u64> {
        let start_us = self.start_us + period as u64 * self.period_us;
        start_us + self.period_us / 2..start_us + self.period_us
    }

    /// True if a request was sent to the compared pool since the start.
    pub(super) fn has_routed(&self, request: &Unanswered) -> bool {
        request.sent_us >= self.start_us && self.is_for(request.tenant.as_deref(), request.pool.as_deref())
    }

    /// True if a request was for the compared pool.
    pub(super) fn covers(&self, record: &RequestRecord) -> bool {
        self.is_for(record.tenant.as_deref(), record.pool.as_deref())
    }

    fn is_for(&self, tenant: Option<&str>, pool: Option<&str>) -> bool {
        tenant == Some(&self.tenant) && pool == Some(&self.pool)
    }
}
