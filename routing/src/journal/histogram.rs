//! A histogram of durations, from which quantiles are estimated.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const BUCKETS_PER_DOUBLING: f64 = 16.0;
/// The relative width of a bucket, rounded up. It bounds the error of a quantile.
pub(super) const RESOLUTION: f64 = 0.045;

/// Numbers of durations by their logarithm. Only buckets with a duration take memory.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Histogram(BTreeMap<u16, u64>);

impl Histogram {
    pub(super) fn add(&mut self, duration_us: u64) {
        let bucket = (duration_us.max(1) as f64).log2() * BUCKETS_PER_DOUBLING;
        *self.0.entry(bucket as u16).or_default() += 1;
    }

    pub(super) fn add_all(&mut self, other: &Self) {
        for (bucket, count) in &other.0 {
            *self.0.entry(*bucket).or_default() += count;
        }
    }

    /// The histogram without the durations of `part`.
    pub(super) fn without(&self, part: &Self) -> Self {
        let mut rest = self.clone();
        for (bucket, count) in &part.0 {
            rest.0.entry(*bucket).and_modify(|own| *own = own.saturating_sub(*count));
        }
        rest
    }

    pub(super) fn count(&self) -> u64 {
        self.0.values().sum()
    }

    /// The duration that `share` of the durations don't exceed, interpolated within its bucket; `None` if empty.
    pub(super) fn quantile_us(&self, share: f64) -> Option<f64> {
        let mut remaining = share * self.count() as f64;
        for (bucket, count) in &self.0 {
            let count = *count as f64;
            if count > 0.0 && remaining <= count {
                let position = f64::from(*bucket) + remaining / count;
                return Some((position / BUCKETS_PER_DOUBLING).exp2());
            }
            remaining -= count;
        }
        None
    }
}
