//! Results of a benchmark: counts and latencies, as a table and as JSON.

use crate::commands::bench::Schedule;
use crate::table;
use hdrhistogram::Histogram;
use prefixd_client::Error;
use prefixd_net::error_chain;
use serde_json::{Value, json};
use std::fmt::Write;
use std::time::Duration;

/// Reported quantiles of the latency, with their names.
const QUANTILES: [(&str, f64); 4] = [("p50", 0.5), ("p99", 0.99), ("p99.9", 0.999), ("max", 1.0)];

/// Counts and latencies of calls.
pub struct CallStats {
    latency_us: Histogram<u64>,
    /// Sum of the calls' return values.
    done: u64,
    failed: u64,
    first_error: Option<anyhow::Error>,
}

impl Default for CallStats {
    fn default() -> Self {
        // `new` fails only above 5 digits.
        let mut latency_us = Histogram::new(3).expect("3 digits are allowed");
        latency_us.auto(true);
        Self { latency_us, done: 0, failed: 0, first_error: None }
    }
}

impl CallStats {
    /// Counts a call. Failed calls count even outside the measured time.
    pub fn record(&mut self, is_measured: bool, latency: Duration, result: Result<u64, Error>) {
        match result {
            Ok(done) if is_measured => {
                self.done += done;
                // The histogram resizes itself, so that every value fits.
                let _ = self.latency_us.record(u64::try_from(latency.as_micros()).unwrap_or(u64::MAX));
            }
            Ok(_) => {}
            Err(error) => self.record_error(error.into()),
        }
    }

    /// Counts a failed call.
    pub fn record_error(&mut self, error: anyhow::Error) {
        self.failed += 1;
        self.first_error.get_or_insert(error);
    }

    /// Adds the calls of another connection.
    pub fn add(&mut self, other: Self) {
        // The histogram resizes itself, so that every value fits.
        let _ = self.latency_us.add(&other.latency_us);
        self.done += other.done;
        self.failed += other.failed;
        self.first_error = self.first_error.take().or(other.first_error);
    }
}

/// Results of one kind of call.
pub struct CallResults {
    /// Counts and latencies.
    pub stats: CallStats,
    /// The schedule of the calls.
    pub schedule: Schedule,
    /// Maximum delay of the thread that starts calls, in microseconds; only with a rate.
    pub max_delay_us: Option<u64>,
}

impl CallResults {
    fn per_second(&self, n: u64) -> f64 {
        n as f64 / self.schedule.duration.as_secs_f64()
    }

    fn quantiles_us(&self) -> [(&'static str, u64); QUANTILES.len()] {
        QUANTILES.map(|(name, quantile)| (name, self.stats.latency_us.value_at_quantile(quantile)))
    }

    fn json(&self) -> Value {
        let calls = self.stats.latency_us.len();
        let latency_us: serde_json::Map<_, _> =
            self.quantiles_us().map(|(name, us)| (name.to_owned(), json!(us))).into_iter().collect();
        json!({
            "calls": calls,
            "calls_per_s": self.per_second(calls),
            "failed": self.stats.failed,
            "asked_per_s": self.schedule.rate,
            "in_flight_per_connection": self.schedule.in_flight,
            "seconds": self.schedule.duration.as_secs_f64(),
            "latency_us": latency_us,
            "clock_late_us_max": self.max_delay_us,
        })
    }
}

/// Results of a benchmark.
pub struct Results {
    /// Lookups, if there were any. `done` is the number of lookups with a match.
    pub lookups: Option<CallResults>,
    /// Reports, if there were any. `done` is the number of blocks.
    pub reports: Option<CallResults>,
    /// Events, if there were any. `done` is their number.
    pub events: Option<CallResults>,
    /// Blocks per chain.
    pub blocks: u64,
}

impl Results {
    /// True if every call was answered.
    pub fn has_no_failures(&self) -> bool {
        self.kinds().all(|(_, results)| results.stats.failed == 0)
    }

    fn kinds(&self) -> impl Iterator<Item = (&'static str, &CallResults)> {
        let kinds = [("lookup", &self.lookups), ("report", &self.reports), ("event", &self.events)];
        kinds.into_iter().filter_map(|(name, results)| Some((name, results.as_ref()?)))
    }

    /// Formats the results as JSON.
    pub fn json(&self) -> Value {
        let mut all = json!({"blocks_per_chain": self.blocks});
        for (name, results) in self.kinds() {
            let mut value = results.json();
            match name {
                "lookup" => value["matched"] = json!(results.stats.done),
                "event" => {}
                _ => value["blocks_per_s"] = json!(results.per_second(results.stats.done)),
            }
            all[name] = value;
        }
        all
    }

    /// Formats the results as a table with notes below.
    pub fn table(&self) -> String {
        let header = ["", "target/s", "calls/s", "p50 us", "p99 us", "p99.9 us", "max us", "failed"];
        let mut rows = vec![header.map(str::to_owned)];
        for (name, results) in self.kinds() {
            let [p50, p99, p999, max] = results.quantiles_us().map(|(_, us)| us.to_string());
            let target = results.schedule.rate.map_or_else(|| "max".into(), |rate| format!("{rate:.0}"));
            let calls = format!("{:.0}", results.per_second(results.stats.latency_us.len()));
            rows.push([name.into(), target, calls, p50, p99, p999, max, results.stats.failed.to_string()]);
        }
        let mut text = table::render(&rows);
        for (name, results) in self.kinds() {
            // Writing to a string can't fail.
            let _ = match name {
                "lookup" => {
                    let calls = results.stats.latency_us.len().max(1);
                    let percent = 100.0 * results.stats.done as f64 / calls as f64;
                    writeln!(text, "lookups of {} blocks, {percent:.1}% with a match", self.blocks)
                }
                "event" => writeln!(text, "{:.0} events/s acknowledged", results.per_second(results.stats.done)),
                _ => writeln!(text, "{:.0} blocks/s acknowledged", results.per_second(results.stats.done)),
            };
            if let Some(delay_us) = results.max_delay_us {
                let _ = writeln!(text, "{name} calls started up to {delay_us} us late; this is part of the latencies");
            }
            if let Some(error) = &results.stats.first_error {
                let _ = writeln!(text, "a {name} failed: {}", error_chain(&**error));
            }
        }
        text
    }
}
