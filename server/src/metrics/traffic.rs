//! Prompt tokens and lookups of the last hour, for the overview. Keeps a sample of the counters every [`INTERVAL`], a few KiB in total.

use crate::metrics::Metrics;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Time between two samples.
const INTERVAL: Duration = Duration::from_secs(30);
/// Number of intervals in an hour.
const INTERVALS: usize = 120;

/// Totals since the start of the node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrafficTotals {
    /// Prompt tokens that gateways asked about.
    pub asked: u64,
    /// Those of them that a recommended engine was expected to have cached.
    pub matched: u64,
    /// Prompt tokens that the engines in the pools have looked for in their caches.
    pub engines_queried: u64,
    /// Those of them that they have found.
    pub engines_found: u64,
    /// Lookups.
    pub lookups: u64,
    /// Lookups without a match by reason, in words for people.
    pub without_hint: BTreeMap<&'static str, u64>,
}

/// Traffic of the last hour.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastHour {
    /// Length of an interval in seconds.
    pub interval_s: u64,
    /// Prompt tokens that gateways asked about, by interval. The last one isn't over.
    pub asked: Vec<u64>,
    /// Those of them that a recommended engine was expected to have cached.
    pub matched: Vec<u64>,
    /// Prompt tokens that the engines in the pools have looked for in their caches in the whole hour.
    #[serde(default)]
    pub engines_queried: u64,
    /// Those of them that they have found.
    #[serde(default)]
    pub engines_found: u64,
    /// Lookups in the whole hour.
    pub lookups: u64,
    /// Lookups without a match by reason, the most frequent first.
    pub without_hint: Vec<ReasonCount>,
}

/// Number of lookups without a match.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReasonCount {
    /// Reason for people.
    pub reason: String,
    /// Number of lookups.
    pub count: u64,
}

/// Samples of the last hour, the oldest first.
#[derive(Debug, Default)]
pub struct TrafficHistory(Mutex<VecDeque<TrafficTotals>>);

impl TrafficHistory {
    /// Takes a sample of the `totals` in every interval. Never ends.
    pub async fn keep_recording(&self, totals: impl Fn() -> TrafficTotals) {
        let mut ticks = tokio::time::interval(INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            self.record(totals());
        }
    }

    /// Adds a sample.
    fn record(&self, totals: TrafficTotals) {
        let mut samples = self.0.lock();
        if samples.len() == INTERVALS {
            samples.pop_front();
        }
        samples.push_back(totals);
    }

    /// Traffic since the oldest sample.
    pub fn until(&self, now: &TrafficTotals) -> LastHour {
        let samples = self.0.lock();
        let ends = samples.iter().skip(1).chain([now]);
        let missing = INTERVALS.saturating_sub(samples.len());
        let intervals = |total: fn(&TrafficTotals) -> u64| {
            // Counters of models that the index no longer has are dropped, so totals may shrink.
            let counts = samples.iter().zip(ends.clone()).map(|(start, end)| total(end).saturating_sub(total(start)));
            std::iter::repeat_n(0, missing).chain(counts).collect()
        };
        let first = samples.front().cloned().unwrap_or_default();
        let mut without_hint: Vec<ReasonCount> = now
            .without_hint
            .iter()
            .map(|(reason, count)| {
                let count = count.saturating_sub(first.without_hint.get(reason).copied().unwrap_or(0));
                ReasonCount { reason: (*reason).to_owned(), count }
            })
            .filter(|row| row.count > 0)
            .collect();
        without_hint.sort_by_key(|row| std::cmp::Reverse(row.count));
        LastHour {
            interval_s: INTERVAL.as_secs(),
            asked: intervals(|totals| totals.asked),
            matched: intervals(|totals| totals.matched),
            engines_queried: now.engines_queried.saturating_sub(first.engines_queried),
            engines_found: now.engines_found.saturating_sub(first.engines_found),
            lookups: now.lookups.saturating_sub(first.lookups),
            without_hint,
        }
    }
}

impl LastHour {
    /// Adds the traffic of another source, whose samples were taken at about the same times.
    pub fn add(&mut self, other: Self) {
        for (own, more) in self.asked.iter_mut().zip(other.asked) {
            *own += more;
        }
        for (own, more) in self.matched.iter_mut().zip(other.matched) {
            *own += more;
        }
        self.engines_queried += other.engines_queried;
        self.engines_found += other.engines_found;
        self.lookups += other.lookups;
        for row in other.without_hint {
            match self.without_hint.iter_mut().find(|own| own.reason == row.reason) {
                Some(own) => own.count += row.count,
                None => self.without_hint.push(row),
            }
        }
        self.without_hint.sort_by_key(|row| std::cmp::Reverse(row.count));
    }
}

impl Metrics {
    /// True if a gateway has called LookupRoute.
    pub fn has_lookups(&self) -> bool {
        self.lookups.traffic().lookups > 0
    }

    /// Traffic of the last hour.
    pub fn last_hour(&self) -> LastHour {
        self.traffic.until(&self.lookups.traffic())
    }

    /// Takes samples for [`Metrics::last_hour`]. Never ends.
    pub async fn record_traffic(&self) {
        self.traffic.keep_recording(|| self.lookups.traffic()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn totals(n: u64) -> TrafficTotals {
        let without_hint = [("rare", n / 2), ("common", n), ("never", 0)].into_iter().collect();
        TrafficTotals { asked: 100 * n, matched: 50 * n, lookups: 2 * n, without_hint, ..TrafficTotals::default() }
    }

    #[test]
    fn keeps_an_hour() {
        let history = TrafficHistory::default();
        history.record(totals(0));
        history.record(totals(2));
        let hour = history.until(&totals(3));
        assert_eq!(
            (hour.asked.len(), &hour.asked[117..], &hour.matched[118..]),
            (120, &[0, 200, 100][..], &[100, 50][..])
        );
        let reasons: Vec<_> = hour.without_hint.iter().map(|row| (&*row.reason, row.count)).collect();
        assert_eq!((hour.lookups, reasons), (6, vec![("common", 3), ("rare", 1)]));
        for n in 3..1_000 {
            history.record(totals(n));
        }
        let hour = history.until(&totals(1_000));
        assert_eq!((hour.asked.len(), hour.asked.iter().sum::<u64>(), hour.lookups), (120, 12_000, 240));
    }

    #[test]
    fn a_total_that_shrinks_counts_as_0() {
        let history = TrafficHistory::default();
        history.record(totals(9));
        let hour = history.until(&totals(1));
        assert_eq!((hour.asked.iter().sum::<u64>(), hour.lookups, hour.without_hint.len()), (0, 0, 0));
    }
}
