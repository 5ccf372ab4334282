//! The result of a comparison. It consists of sums, and has nothing of a single request or client.

use crate::journal::comparison::measures::{Measure, Sum, Sums, interval};
use crate::journal::comparison::plan::{MIN_PAIRS, Plan};
use crate::pick::Policy;
use serde::{Deserialize, Serialize};
use std::ops::Range;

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
    /// One row for each measure.
    pub rows: Vec<Row>,
    /// The periods of all complete pairs.
    pub periods: Vec<Period>,
}

/// The means of one measure over the pairs in which both policies have values.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Row {
    /// The measure, which determines the unit.
    pub measure: Measure,
    /// Its name and unit for people.
    pub label: String,
    /// The mean with prefixd's routing.
    pub prefixd: Option<f64>,
    /// The mean with the other policy.
    pub baseline: Option<f64>,
    /// The 99% confidence interval of `prefixd` minus `baseline`; `None` if the data don't suffice.
    pub difference: Option<[f64; 2]>,
    /// `better`, `worse`, `no difference` or `too few data`.
    pub finding: String,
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
    pub(super) fn new(now_us: u64, plan: &Plan, sums: &[Sums], harm: Option<String>) -> Self {
        let has_ended = |pair: &usize| plan.measured_us(2 * pair + 1).end <= now_us.min(plan.end_us);
        let complete = &sums[..2 * (0..plan.pairs).filter(has_ended).count()];
        let period = |(at, sums): (usize, &Sums)| Period {
            is_baseline: plan.is_baseline(at),
            arrivals_us: plan.measured_us(at),
            requests: sums.requests(),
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
            rows: Measure::ALL.into_iter().map(|measure| Row::new(measure, plan, complete)).collect(),
            periods: complete.iter().enumerate().map(period).collect(),
        };
        let mut sentences = vec![report.progress(plan), report.findings()];
        if complete.iter().any(|sums| sums.unconfirmed > 0) {
            sentences
                .push("Computed tokens are estimates, because the responses don't state their cached tokens.".into());
        }
        report.conclusion = sentences.join(" ");
        report
    }

    fn progress(&self, plan: &Plan) -> String {
        let requests: u64 = self.periods.iter().map(|period| period.requests).sum();
        let amount = format!("{} of {} periods, with {requests} measured requests", self.periods.len(), 2 * plan.pairs);
        match &self.harm {
            Some(harm) => format!("Ended early after {amount}, because {harm}."),
            None if self.seconds_left > 0 => format!("Provisional result after {amount}."),
            None => format!("Ended after {amount}."),
        }
    }

    fn findings(&self) -> String {
        let baseline = self.baseline.as_str();
        if self.rows.iter().all(|row| row.difference.is_none()) {
            return format!(
                "The data don't suffice: both policies need requests in at least {MIN_PAIRS} pairs of periods."
            );
        }
        let mut sentences = Vec::new();
        for finding in ["better", "worse"] {
            let rows = self.rows.iter().filter(|row| row.finding == finding);
            let names: Vec<&str> = rows.map(|row| row.measure.label().0).collect();
            if !names.is_empty() {
                sentences.push(format!("prefixd is {finding} than {baseline} in: {}.", names.join(", ")));
            }
        }
        if sentences.is_empty() {
            return format!(
                "The data show no difference from {baseline}. A longer comparison can find smaller differences."
            );
        }
        sentences.join(" ")
    }
}

impl Row {
    fn new(measure: Measure, plan: &Plan, periods: &[Sums]) -> Self {
        let mut pairs = Vec::new();
        for (number, periods) in periods.chunks_exact(2).enumerate() {
            let mut pair = [periods[0].get(measure), periods[1].get(measure)];
            if plan.is_baseline(2 * number) {
                pair.reverse();
            }
            if pair.iter().all(|sum| sum.count > 0) {
                pairs.push(pair);
            }
        }
        let [prefixd, baseline] = [0, 1].map(|side| Sum::of_all(pairs.iter().map(|pair| pair[side])).mean());
        let difference = interval(&pairs);
        let finding = match difference {
            Some([_, high]) if high < 0.0 => "better",
            Some([low, _]) if low > 0.0 => "worse",
            Some(_) => "no difference",
            None => "too few data",
        };
        let (name, unit) = measure.label();
        Self { measure, label: format!("{name}, {unit}"), prefixd, baseline, difference, finding: finding.to_owned() }
    }
}
