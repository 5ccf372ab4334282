//! The result of a comparison. It names keys, so only operators may see it. It has nothing of a single request.

use crate::journal::comparison::estimate::Pair;
use crate::journal::comparison::key_samples::KeySamples;
use crate::journal::comparison::measures::Sample;
use crate::journal::comparison::plan::{MAX_DURATION, MIN_PAIRS, Plan};
use crate::journal::comparison::row::{BETTER, Row, SAME, UNDECIDED, WORSE};
use crate::pick::Policy;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::ops::Range;

/// The confidence level of the intervals over all requests.
pub const CONFIDENCE_PERCENT: f64 = 99.0;
const RISK: f64 = 1.0 - CONFIDENCE_PERCENT / 100.0;
/// Fewest measured requests of a listed key. Fewer requests can't give an interval.
const MIN_KEY_REQUESTS: u64 = 2 * MIN_PAIRS as u64;

/// The state and the figures of a comparison.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Report {
    /// The compared pool.
    pub pool: String,
    /// The policy with which prefixd's routing is compared.
    pub baseline: Policy,
    /// The start, in microseconds since the Unix epoch.
    pub start_us: u64,
    /// Seconds until the report is final; 0 once it is.
    pub seconds_left: u64,
    /// Why the comparison has ended itself before its deadline.
    pub harm: Option<String>,
    /// The result in whole sentences.
    pub conclusion: String,
    /// One row for each measure that the traffic has, over all requests.
    pub rows: Vec<Row>,
    /// The results of the busiest keys, the busiest first. Empty unless several keys have sent requests.
    pub keys: Vec<KeyReport>,
    /// The periods of all complete pairs.
    pub periods: Vec<Period>,
}

/// The figures for the requests of one key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct KeyReport {
    /// Name of the key in the token file.
    pub key: String,
    /// Number of its measured requests.
    pub requests: u64,
    /// The confidence level of its intervals. The keys share the risk of a wrong finding (Bonferroni).
    pub confidence_percent: f64,
    /// One row for each measure that its traffic has.
    pub rows: Vec<Row>,
}

/// The measured part of a period.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Period {
    /// False if prefixd's routing was used.
    pub is_baseline: bool,
    /// The arrival times of its requests, in microseconds since the Unix epoch.
    pub arrivals_us: Range<u64>,
    /// Number of the requests.
    pub requests: u64,
}

impl Report {
    pub(super) fn new(now_us: u64, plan: &Plan, samples: &[Sample], keys: &KeySamples, harm: Option<String>) -> Self {
        let has_ended = |pair: &usize| plan.measured_us(2 * pair + 1).end <= now_us.min(plan.end_us);
        let complete = &samples[..2 * (0..plan.pairs).filter(has_ended).count()];
        let period = |(at, sample): (usize, &Sample)| Period {
            is_baseline: plan.is_baseline(at),
            arrivals_us: plan.measured_us(at),
            requests: sample.sums.requests(),
        };
        // The last requests of the last period need time to end.
        let has_ended_early = plan.end_us < plan.measured_us(2 * plan.pairs - 1).end;
        let final_us = if has_ended_early { 0 } else { plan.end_us + plan.period_us / 2 };
        let mut report = Self {
            pool: plan.pool.clone(),
            baseline: plan.baseline,
            start_us: plan.start_us,
            seconds_left: final_us.saturating_sub(now_us).div_ceil(1_000_000),
            harm,
            conclusion: String::new(),
            rows: rows(plan, complete, RISK),
            keys: key_reports(plan, keys, complete.len()),
            periods: complete.iter().enumerate().map(period).collect(),
        };
        if report.harm.is_some() {
            report.remove_advice_to_run_longer();
        }
        let mut sentences = vec![report.progress(plan)];
        sentences.extend(report.findings());
        sentences.extend(report.needed_time(plan));
        sentences.extend(report.findings_of_keys());
        if complete.iter().any(|sample| sample.sums.unconfirmed > 0) {
            let caveat = "Computed tokens and the cached share are estimates, because the responses don't state their \
                          cached tokens.";
            sentences.push(caveat.to_owned());
        }
        report.conclusion = sentences.join(" ");
        report
    }

    fn remove_advice_to_run_longer(&mut self) {
        let of_keys = self.keys.iter_mut().flat_map(|key| &mut key.rows);
        for row in self.rows.iter_mut().chain(of_keys) {
            row.seconds_needed = None;
        }
    }

    fn progress(&self, plan: &Plan) -> String {
        let requests: u64 = self.periods.iter().map(|period| period.requests).sum();
        let amount = format!(
            "{} of {} periods of {}, with {requests} measured requests",
            self.periods.len(),
            2 * plan.pairs,
            format_seconds(plan.period_us / 1_000_000)
        );
        match &self.harm {
            Some(harm) => format!("Ended early after {amount}, because {harm}."),
            None if self.seconds_left > 0 => format!("Provisional result after {amount}."),
            None => format!("Ended after {amount}."),
        }
    }

    fn has_intervals(&self) -> bool {
        self.rows.iter().any(|row| row.difference.is_some())
    }

    fn findings(&self) -> Vec<String> {
        let baseline = self.baseline.as_str();
        if !self.has_intervals() {
            let need = format!("both policies need requests in at least {MIN_PAIRS} pairs of periods");
            return vec![format!("The data {UNDECIDED}: {need}.")];
        }
        let mut sentences = Vec::new();
        for (finding, opening) in [
            (BETTER, format!("prefixd is {BETTER} than {baseline} in")),
            (WORSE, format!("prefixd is {WORSE} than {baseline} in")),
            (SAME, format!("prefixd is {SAME} as {baseline} in")),
            (UNDECIDED, format!("The data {UNDECIDED} whether prefixd differs from {baseline} in")),
        ] {
            let rows = self.rows.iter().filter(|row| row.finding.starts_with(finding));
            let names: Vec<String> = rows.map(name_with_amount).collect();
            if !names.is_empty() {
                sentences.push(format!("{opening}: {}.", names.join(", ")));
            }
        }
        sentences
    }

    fn findings_of_keys(&self) -> Vec<String> {
        let mut sentences = Vec::new();
        for finding in [BETTER, WORSE] {
            let keys = self.keys.iter().filter(|key| key.rows.iter().any(|row| row.finding == finding));
            let names: Vec<&str> = keys.map(|key| key.key.as_str()).collect();
            if !names.is_empty() {
                let names = names.join(", ");
                sentences.push(format!("prefixd is {finding} in at least one measure for these keys: {names}."));
            }
        }
        sentences
    }

    /// Says how much longer the undecided rows need.
    fn needed_time(&self, plan: &Plan) -> Option<String> {
        let needed = self.rows.iter().filter_map(|row| row.seconds_needed);
        let shortest = needed.clone().min()?;
        if !self.has_intervals() {
            return Some(format!("Run at least {} longer.", format_seconds(shortest)));
        }
        let measured = self.periods.len() as u64 * plan.period_us / 1_000_000;
        let is_possible = |seconds: &u64| seconds.saturating_add(measured) <= MAX_DURATION.as_secs();
        let Some(longest) = needed.clone().filter(is_possible).max() else {
            return Some(
                "With this traffic, even the longest comparison is unlikely to decide these measures.".to_owned(),
            );
        };
        let decided = if needed.max() == Some(longest) { "these measures" } else { "some of these measures" };
        Some(format!(
            "To decide {decided}, run about {} longer, which is a --duration of {}.",
            format_seconds(longest),
            format_seconds(measured + longest)
        ))
    }
}

/// The rows for the samples of the complete pairs.
fn rows(plan: &Plan, samples: &[Sample], risk: f64) -> Vec<Row> {
    let mut pairs: Vec<Pair<'_>> = Vec::new();
    for (number, [first, second]) in samples.as_chunks().0.iter().enumerate() {
        let mut pair = [first, second];
        if plan.is_baseline(2 * number) {
            pair.reverse();
        }
        pairs.push(pair);
    }
    Row::all(&pairs, 2.0 * plan.period_us as f64 / 1e6, risk)
}

fn key_reports(plan: &Plan, keys: &KeySamples, complete_periods: usize) -> Vec<KeyReport> {
    // The rows of a single key would repeat the rows of all requests.
    if keys.iter().count() < 2 {
        return Vec::new();
    }
    let mut listed = Vec::new();
    for (key, samples) in keys.iter() {
        let complete = &samples[..complete_periods];
        let requests: u64 = complete.iter().map(|sample| sample.sums.requests()).sum();
        if requests >= MIN_KEY_REQUESTS {
            listed.push((key, requests, complete));
        }
    }
    listed.sort_by_key(|(_, requests, _)| Reverse(*requests));
    let risk = RISK / listed.len() as f64;
    let confidence_percent = (1e4 * (1.0 - risk)).round() / 100.0;
    let mut reports = Vec::new();
    for (key, requests, complete) in listed {
        reports.push(KeyReport { key: key.to_owned(), requests, confidence_percent, rows: rows(plan, complete, risk) });
    }
    reports
}

/// The name of a row's measure, with the change or its bound if the row has a finding.
fn name_with_amount(row: &Row) -> String {
    let (name, _) = row.measure.label();
    if let Some(bound) = row.finding.strip_prefix(SAME) {
        return format!("{name} ({})", bound.trim_start());
    }
    match row.change_text() {
        Some(change) if row.finding != UNDECIDED => format!("{name} ({change})"),
        _ => name.to_owned(),
    }
}

/// A duration of a comparison for people, rounded up.
pub fn format_seconds(seconds: u64) -> String {
    match seconds {
        ..120 => format!("{seconds} s"),
        120..7_200 => format!("{} min", seconds.div_ceil(60)),
        _ if seconds <= MAX_DURATION.as_secs() => format!("{} h", seconds.div_ceil(3_600)),
        _ => "over 7 days".to_owned(),
    }
}
