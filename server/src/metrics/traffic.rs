//! The traffic of the last minute and the last hour, for the overview. The counters are sampled every [`INTERVAL`], and
//! the traffic is the difference between samples. An extension keeps a [`TrafficHistory`] of its own.
//!
//! Nodes exchange [`LastMinute`] and [`LastHour`] as JSON, so their field names must not change.

use crate::metrics::Metrics;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

/// Upper bounds of the buckets of the lookups' latency, in seconds.
pub const LATENCY_BOUNDS: [f64; 16] = [
    0.000001, 0.0000025, 0.000005, 0.00001, 0.000025, 0.00005, 0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01,
    0.025, 0.05, 0.1,
];
/// Time between two samples.
const INTERVAL: Duration = Duration::from_secs(30);
const INTERVALS_PER_HOUR: usize = 3_600 / INTERVAL.as_secs() as usize;
const MICROS_PER_SECOND: f64 = 1e6;

/// Totals since the start of the node. They shrink when a model leaves the index, so all differences saturate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrafficTotals {
    /// Prompt tokens that gateways asked about.
    pub asked_tokens: u64,
    /// The part of `asked_tokens` that a recommended engine was expected to have cached.
    pub matched_tokens: u64,
    /// The part of `asked_tokens` whose prediction is an estimate.
    pub estimated_tokens: u64,
    /// Prompt tokens that the engines have looked up in their caches.
    pub engine_queried_tokens: u64,
    /// The part of `engine_queried_tokens` that the engines found cached.
    pub engine_found_tokens: u64,
    /// Number of lookups, with or without a hint.
    pub lookups: u64,
    /// Calls of Choose whose prompt couldn't be tokenized.
    pub without_tokens: u64,
    /// Lookups without a hint (a recommended engine), by human-readable reason.
    pub without_hint: BTreeMap<&'static str, u64>,
    /// LookupRoute calls by reason code.
    pub reason_codes: BTreeMap<&'static str, u64>,
    /// Calls of LookupRoute and Choose in each bucket of [`LATENCY_BOUNDS`], and above the last bound.
    pub latency: [u64; LATENCY_BOUNDS.len() + 1],
    /// Updates, heartbeats and events of producers.
    pub reports: u64,
}

/// Traffic of the last 30 to 60 seconds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LastMinute {
    /// Calls of LookupRoute and Choose per second.
    pub lookups_per_s: f64,
    /// Updates, heartbeats and events per second.
    pub reports_per_s: f64,
    /// LookupRoute calls per second in each bucket of [`TrafficTotals::latency`].
    pub latency: Vec<f64>,
}

/// Traffic of the last hour.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LastHour {
    /// Length of an interval in seconds.
    pub interval_s: u64,
    /// Prompt tokens that gateways asked about, by interval; 0 before the start of the node. The last interval is still
    /// in progress.
    pub asked: Vec<u64>,
    /// The part of `asked` that a recommended engine was expected to have cached.
    pub matched: Vec<u64>,
    /// Prompt tokens in the whole hour whose prediction is an estimate.
    pub estimated: u64,
    /// Prompt tokens that the engines have looked up in their caches in the whole hour.
    pub engines_queried: u64,
    /// The part of `engines_queried` that the engines found cached.
    pub engines_found: u64,
    /// Lookups in the whole hour.
    pub lookups: u64,
    /// The part of `lookups` that were calls of Choose whose prompt couldn't be tokenized.
    pub without_tokens: u64,
    /// Lookups without a hint by reason, the most frequent first.
    pub without_hint: Vec<ReasonCount>,
    /// LookupRoute calls by reason code, the most frequent first.
    pub reason_codes: Vec<ReasonCount>,
    /// LookupRoute calls per second, by interval; `None` before the start of the node.
    pub lookups_per_s: Vec<Option<f64>>,
    /// Updates, heartbeats and events per second, by interval; `None` before the start of the node.
    pub reports_per_s: Vec<Option<f64>>,
}

/// Number of lookups with one reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReasonCount {
    /// A reason code or a human-readable reason.
    pub reason: String,
    /// Number of lookups.
    pub count: u64,
}

/// The totals at one time.
#[derive(Debug)]
struct Sample {
    at: Instant,
    totals: TrafficTotals,
}

impl Sample {
    fn now(totals: TrafficTotals) -> Self {
        Self { at: Instant::now(), totals }
    }

    /// Returns the rates between this sample and a later one.
    fn rates_until(&self, end: &Self) -> LastMinute {
        // A shorter time would turn a few calls into a high rate.
        let seconds = end.at.duration_since(self.at).as_secs_f64().max(1.0);
        let rate = |before: u64, after: u64| after.saturating_sub(before) as f64 / seconds;
        let mut latency = Vec::new();
        for (before, after) in self.totals.latency.into_iter().zip(end.totals.latency) {
            latency.push(rate(before, after));
        }
        LastMinute {
            // This rate covers only LookupRoute and Choose, each of which is in exactly one bucket.
            lookups_per_s: latency.iter().sum(),
            reports_per_s: rate(self.totals.reports, end.totals.reports),
            latency,
        }
    }
}

/// Samples of the last hour, the oldest first.
#[derive(Debug, Default)]
pub struct TrafficHistory(Mutex<VecDeque<Sample>>);

impl TrafficHistory {
    /// Takes a sample of the `totals` in every interval. Never ends.
    pub async fn keep_recording(&self, totals: impl Fn() -> TrafficTotals) {
        let mut ticks = tokio::time::interval(INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            self.record(Sample::now(totals()));
        }
    }

    /// Adds a sample, and drops the one that is an hour old.
    fn record(&self, sample: Sample) {
        let mut samples = self.0.lock();
        if samples.len() == INTERVALS_PER_HOUR {
            samples.pop_front();
        }
        samples.push_back(sample);
    }

    fn last_minute(&self, current: TrafficTotals) -> LastMinute {
        last_minute(&self.0.lock(), &Sample::now(current))
    }

    /// Returns the traffic between the oldest sample and the current totals.
    pub fn last_hour(&self, current: TrafficTotals) -> LastHour {
        last_hour(&self.0.lock(), &Sample::now(current))
    }
}

/// Returns the rates over the last complete interval and the current one.
fn last_minute(samples: &VecDeque<Sample>, now: &Sample) -> LastMinute {
    let second_newest = samples.len().saturating_sub(2);
    let start = samples.get(second_newest).unwrap_or(now);
    start.rates_until(now)
}

/// Returns the traffic since the oldest sample. Each series is padded at its front to [`INTERVALS_PER_HOUR`].
fn last_hour(samples: &VecDeque<Sample>, now: &Sample) -> LastHour {
    let first = &samples.front().unwrap_or(now).totals;
    let missing = INTERVALS_PER_HOUR.saturating_sub(samples.len());
    let mut hour = LastHour {
        interval_s: INTERVAL.as_secs(),
        asked: vec![0; missing],
        matched: vec![0; missing],
        estimated: now.totals.estimated_tokens.saturating_sub(first.estimated_tokens),
        engines_queried: now.totals.engine_queried_tokens.saturating_sub(first.engine_queried_tokens),
        engines_found: now.totals.engine_found_tokens.saturating_sub(first.engine_found_tokens),
        lookups: now.totals.lookups.saturating_sub(first.lookups),
        without_tokens: now.totals.without_tokens.saturating_sub(first.without_tokens),
        without_hint: increases(&first.without_hint, &now.totals.without_hint),
        reason_codes: increases(&first.reason_codes, &now.totals.reason_codes),
        lookups_per_s: vec![None; missing],
        reports_per_s: vec![None; missing],
    };
    for (position, start) in samples.iter().enumerate() {
        let next = samples.get(position + 1);
        let end = next.unwrap_or(now);
        hour.asked.push(end.totals.asked_tokens.saturating_sub(start.totals.asked_tokens));
        hour.matched.push(end.totals.matched_tokens.saturating_sub(start.totals.matched_tokens));
        // The current interval may have just begun, and is then too short for a rate.
        let rates = if next.is_some() { start.rates_until(end) } else { last_minute(samples, now) };
        hour.lookups_per_s.push(Some(rates.lookups_per_s));
        hour.reports_per_s.push(Some(rates.reports_per_s));
    }
    hour
}

/// Returns the reasons whose count has increased, the most frequent first.
fn increases(before: &BTreeMap<&'static str, u64>, after: &BTreeMap<&'static str, u64>) -> Vec<ReasonCount> {
    let mut rows = Vec::new();
    for (reason, total) in after {
        let count = total.saturating_sub(before.get(reason).copied().unwrap_or(0));
        if count > 0 {
            rows.push(ReasonCount { reason: (*reason).to_owned(), count });
        }
    }
    sort_most_frequent_first(&mut rows);
    rows
}

fn sort_most_frequent_first(rows: &mut [ReasonCount]) {
    rows.sort_by_key(|row| std::cmp::Reverse(row.count));
}

impl LastMinute {
    /// Adds the traffic of another node.
    pub fn add(&mut self, other: &Self) {
        self.lookups_per_s += other.lookups_per_s;
        self.reports_per_s += other.reports_per_s;
        add_series(&mut self.latency, &other.latency, |own, more| own + more);
    }

    /// Estimates a quantile (0 to 1) of the latency in microseconds, by linear interpolation within its bucket, like
    /// `histogram_quantile` of Prometheus. The result is at most the last bound, and `None` without lookups.
    pub fn latency_quantile_us(&self, quantile: f64) -> Option<f64> {
        let total: f64 = self.latency.iter().sum();
        if total <= 0.0 {
            return None;
        }
        let mut rank = quantile * total;
        let mut lower_s = 0.0;
        for (upper_s, &rate) in LATENCY_BOUNDS.into_iter().zip(&self.latency) {
            if rate > 0.0 && rank <= rate {
                let latency_s = lower_s + (upper_s - lower_s) * rank / rate;
                return Some(MICROS_PER_SECOND * latency_s);
            }
            rank -= rate;
            lower_s = upper_s;
        }
        Some(MICROS_PER_SECOND * lower_s)
    }
}

impl LastHour {
    /// Adds the traffic of another node or of an extension. Their intervals may be shifted by up to one interval.
    pub fn add(&mut self, other: &Self) {
        // A sum starts from `Self::default()`, which has no interval.
        self.interval_s = INTERVAL.as_secs();
        add_series(&mut self.asked, &other.asked, u64::saturating_add);
        add_series(&mut self.matched, &other.matched, u64::saturating_add);
        add_series(&mut self.lookups_per_s, &other.lookups_per_s, add_known);
        add_series(&mut self.reports_per_s, &other.reports_per_s, add_known);
        // Every node reads the counters of all engines, so a sum would count them repeatedly.
        if other.engines_queried > self.engines_queried {
            self.engines_queried = other.engines_queried;
            self.engines_found = other.engines_found;
        }
        self.estimated = self.estimated.saturating_add(other.estimated);
        self.lookups = self.lookups.saturating_add(other.lookups);
        self.without_tokens = self.without_tokens.saturating_add(other.without_tokens);
        add_reasons(&mut self.without_hint, &other.without_hint);
        add_reasons(&mut self.reason_codes, &other.reason_codes);
    }
}

/// Adds the values at the same positions. `own` grows to the length of `other`.
fn add_series<T: Copy + Default>(own: &mut Vec<T>, other: &[T], add: impl Fn(T, T) -> T) {
    if own.len() < other.len() {
        own.resize(other.len(), T::default());
    }
    for (value, more) in own.iter_mut().zip(other) {
        *value = add(*value, *more);
    }
}

/// Adds two rates. The sum is unknown only if both are.
fn add_known(own: Option<f64>, other: Option<f64>) -> Option<f64> {
    match (own, other) {
        (Some(own), Some(other)) => Some(own + other),
        _ => own.or(other),
    }
}

fn add_reasons(own: &mut Vec<ReasonCount>, other: &[ReasonCount]) {
    for row in other {
        match own.iter_mut().find(|known| known.reason == row.reason) {
            Some(known) => known.count = known.count.saturating_add(row.count),
            None => own.push(row.clone()),
        }
    }
    sort_most_frequent_first(own);
}

impl Metrics {
    /// True if a gateway has called LookupRoute.
    pub fn has_lookups(&self) -> bool {
        self.lookups.traffic().lookups > 0
    }

    /// Traffic of the last 30 to 60 seconds.
    pub fn last_minute(&self) -> LastMinute {
        self.traffic.last_minute(self.traffic_totals())
    }

    /// Traffic of the last hour.
    pub fn last_hour(&self) -> LastHour {
        self.traffic.last_hour(self.traffic_totals())
    }

    /// Takes samples for [`Metrics::last_minute`] and [`Metrics::last_hour`]. Never ends.
    pub async fn record_traffic(&self) {
        self.traffic.keep_recording(|| self.traffic_totals()).await;
    }

    fn traffic_totals(&self) -> TrafficTotals {
        let engines = *self.engine_tokens.lock();
        TrafficTotals {
            engine_queried_tokens: engines.queried_tokens,
            engine_found_tokens: engines.found_tokens,
            reports: self.ingest.received(),
            ..self.lookups.traffic()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn totals(n: u64) -> TrafficTotals {
        let without_hint = [("rare", n / 2), ("common", n), ("never", 0)].into_iter().collect();
        TrafficTotals {
            asked_tokens: 100 * n,
            matched_tokens: 50 * n,
            lookups: 2 * n,
            without_hint,
            ..TrafficTotals::default()
        }
    }

    #[test]
    fn keeps_an_hour() {
        let history = TrafficHistory::default();
        history.record(Sample::now(totals(0)));
        history.record(Sample::now(totals(2)));
        let hour = history.last_hour(totals(3));
        assert_eq!(hour.asked.len(), 120);
        assert_eq!(hour.asked[117..], [0, 200, 100]);
        assert_eq!(hour.matched[118..], [100, 50]);
        let reasons: Vec<_> = hour.without_hint.iter().map(|row| (&*row.reason, row.count)).collect();
        assert_eq!(reasons, [("common", 3), ("rare", 1)]);
        assert_eq!(hour.lookups, 6);
        for n in 3..1_000 {
            history.record(Sample::now(totals(n)));
        }
        let hour = history.last_hour(totals(1_000));
        assert_eq!(hour.asked.len(), 120);
        assert_eq!(hour.asked.iter().sum::<u64>(), 12_000);
        assert_eq!(hour.lookups, 240);
    }

    #[test]
    fn a_total_that_shrinks_counts_as_0() {
        let history = TrafficHistory::default();
        history.record(Sample::now(totals(9)));
        let hour = history.last_hour(totals(1));
        assert_eq!(hour.asked.iter().sum::<u64>(), 0);
        assert_eq!(hour.lookups, 0);
        assert_eq!(hour.without_hint.len(), 0);
    }

    #[test]
    fn rates_are_unknown_before_the_start_and_add_up_over_nodes() {
        let start = Instant::now();
        let sample = |seconds, reports| Sample {
            at: start + Duration::from_secs(seconds),
            totals: TrafficTotals { reports, ..TrafficTotals::default() },
        };
        let samples = VecDeque::from([sample(0, 0), sample(30, 300), sample(60, 900)]);
        let mut hour = last_hour(&samples, &sample(70, 1_500));
        // The last rate includes the previous interval: 1,200 reports in 40 seconds.
        assert_eq!(hour.reports_per_s[116..], [None, Some(10.0), Some(20.0), Some(30.0)]);
        let newer_node = last_hour(&[sample(60, 0)].into(), &sample(70, 50));
        hour.add(&newer_node);
        assert_eq!(hour.reports_per_s[116..], [None, Some(10.0), Some(20.0), Some(35.0)]);
    }

    #[test]
    fn a_quantile_covers_the_lookups_of_all_nodes() {
        let node = |bucket: usize, rate| {
            let mut latency = vec![0.0; LATENCY_BOUNDS.len() + 1];
            latency[bucket] = rate;
            LastMinute { latency, ..LastMinute::default() }
        };
        let mut total = LastMinute::default();
        // From 5 to 10 µs, and above 100 ms.
        total.add(&node(3, 80.0));
        total.add(&node(LATENCY_BOUNDS.len(), 20.0));
        assert_eq!(total.latency_quantile_us(0.32).map(f64::round), Some(7.0));
        assert_eq!(total.latency_quantile_us(0.99).map(f64::round), Some(100_000.0));
    }
}
