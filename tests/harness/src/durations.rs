//! Measured durations, their percentiles, and the limits that they are held to.

use std::time::Duration;

/// Default of `--election-max`. Limits are multiples of it.
pub const ELECTION_MAX: Duration = Duration::from_secs(2);

/// Durations of one kind.
#[derive(Clone, Debug, Default)]
pub struct Durations(Vec<Duration>);

impl Durations {
    pub fn push(&mut self, duration: Duration) {
        self.0.push(duration);
    }

    pub fn extend(&mut self, durations: impl IntoIterator<Item = Duration>) {
        self.0.extend(durations);
    }

    pub fn all(self) -> Vec<Duration> {
        self.0
    }

    /// Nearest-rank percentile; zero if there are no durations.
    pub fn percentile(&self, percent: f64) -> Duration {
        let mut sorted = self.0.clone();
        sorted.sort_unstable();
        let rank = (percent / 100.0 * sorted.len() as f64).ceil() as usize;
        sorted.get(rank.saturating_sub(1)).copied().unwrap_or_default()
    }

    pub fn max(&self) -> Duration {
        self.percentile(100.0)
    }

    /// Median, p99, maximum and count as text.
    pub fn summary(&self) -> String {
        let ms = |percent| self.percentile(percent).as_secs_f64() * 1e3;
        let decimals = if self.max() < Duration::from_millis(100) { 1 } else { 0 };
        let (p50, p99, max) = (ms(50.0), ms(99.0), ms(100.0));
        format!("p50 {p50:.decimals$} ms, p99 {p99:.decimals$} ms, max {max:.decimals$} ms (n={})", self.0.len())
    }

    /// Asserts the limits, given as (percentile, limit). The test must have the machine to itself.
    pub fn assert_within(&self, what: &str, limits: &[(f64, Duration)]) {
        assert!(!self.0.is_empty(), "{what}: nothing was measured");
        for (percent, limit) in limits {
            let found = self.percentile(*percent);
            assert!(found <= *limit, "{what}: p{percent} is {found:?}, the limit is {limit:?}");
        }
    }
}

impl FromIterator<Duration> for Durations {
    fn from_iter<I: IntoIterator<Item = Duration>>(durations: I) -> Self {
        Self(durations.into_iter().collect())
    }
}

#[test]
fn percentiles_use_the_nearest_rank() {
    let durations: Durations = (1..=200).map(Duration::from_millis).collect();
    assert_eq!(durations.percentile(50.0), Duration::from_millis(100));
    assert_eq!(durations.percentile(99.0), Duration::from_millis(198));
    assert_eq!(durations.max(), Duration::from_millis(200));
    assert_eq!(Durations::default().max(), Duration::ZERO);
}

#[test]
#[should_panic(expected = "nothing was measured")]
fn no_limit_is_met_without_samples() {
    Durations::default().assert_within("write gap", &[(100.0, ELECTION_MAX)]);
}
