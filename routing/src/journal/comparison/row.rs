//! The finding of a comparison in one measure.

use crate::journal::comparison::estimate::{Estimate, Pair};
use crate::journal::comparison::measures::Measure;
use crate::journal::comparison::plan::MIN_PAIRS;
use serde::{Deserialize, Serialize};

pub(super) const BETTER: &str = "better";
pub(super) const WORSE: &str = "worse";
pub(super) const SAME: &str = "the same";
pub(super) const UNDECIDED: &str = "can't tell yet";

/// The values of one measure over the pairs in which both policies have values.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Row {
    /// The measure, which determines the unit.
    pub measure: Measure,
    /// Its name and unit for people.
    pub label: String,
    /// The value with prefixd's routing.
    pub prefixd: Option<f64>,
    /// The value with the other policy.
    pub baseline: Option<f64>,
    /// The confidence interval of `prefixd` minus `baseline`; `None` if the data don't suffice.
    pub difference: Option<[f64; 2]>,
    /// True if the values are percentages themselves, so that their change is in percentage points.
    pub is_share: bool,
    /// `prefixd` minus `baseline`, in percent of `baseline` or in percentage points.
    pub change_percent: Option<f64>,
    /// `difference` in the unit of `change_percent`.
    pub interval_percent: Option<[f64; 2]>,
    /// `better`, `worse`, `the same within 4%` or `can't tell yet`, from the view of prefixd's routing.
    pub finding: String,
    /// An estimate of the further seconds after which an undecided row has a finding.
    pub seconds_needed: Option<u64>,
}

impl Row {
    /// The rows for the complete pairs, each of which took `pair_seconds`. See [`Estimate::new`] for `risk`.
    pub(super) fn all(pairs: &[Pair<'_>], pair_seconds: f64, risk: f64) -> Vec<Self> {
        let has_values = |measure| pairs.iter().flatten().any(|sample| sample.sums.get(measure).count > 0);
        let has_requests = has_values(Measure::Errors);
        let mut rows = Vec::new();
        for measure in Measure::ALL {
            // For example, traffic without streams has no first token, however long the comparison runs.
            if has_values(measure) || !has_requests {
                rows.push(Self::new(measure, pairs, pair_seconds, risk));
            }
        }
        rows
    }

    fn new(measure: Measure, pairs: &[Pair<'_>], pair_seconds: f64, risk: f64) -> Self {
        let (name, unit) = measure.label();
        let mut row = Self {
            measure,
            label: format!("{name}, {unit}"),
            prefixd: None,
            baseline: None,
            difference: None,
            is_share: measure.share_of().is_some(),
            change_percent: None,
            interval_percent: None,
            finding: UNDECIDED.to_owned(),
            seconds_needed: pairs.is_empty().then_some((MIN_PAIRS as f64 * pair_seconds) as u64),
        };
        let Some(estimate) = Estimate::new(measure, pairs, risk) else { return row };
        row.prefixd = Some(estimate.prefixd);
        row.baseline = Some(estimate.baseline);
        row.difference = estimate.interval();

        let one_percent = if row.is_share { 1.0 } else { estimate.baseline / 100.0 };
        if one_percent > 0.0 {
            // No value can fall by more than 100%.
            let in_percent = |difference: f64| (difference / one_percent).max(-100.0);
            row.change_percent = Some(in_percent(estimate.difference()));
            row.interval_percent = row.difference.map(|ends| ends.map(in_percent));
        }
        if let Some(finding) = row.decide() {
            row.finding = finding;
        } else if one_percent > 0.0 {
            let growth = estimate.growth_to_decide(tolerance_percent(measure) * one_percent);
            let further_pairs = (pairs.len() as f64 * (growth - 1.0)).round().max(1.0);
            row.seconds_needed = Some((further_pairs * pair_seconds) as u64);
        }
        row
    }

    /// The finding; `None` if the interval allows both no difference and a large difference.
    fn decide(&self) -> Option<String> {
        let [low, high] = self.difference?;
        if low > 0.0 || high < 0.0 {
            let is_higher = low > 0.0;
            let is_higher_better = self.measure == Measure::CachedShare;
            let finding = if is_higher == is_higher_better { BETTER } else { WORSE };
            return Some(finding.to_owned());
        }
        let [low_percent, high_percent] = self.interval_percent?;
        let bound = high_percent.max(-low_percent).ceil().max(1.0);
        if bound > tolerance_percent(self.measure) {
            return None;
        }
        match self.measure.share_of() {
            Some(whole) => Some(format!("{SAME} within {bound}% of the {whole}")),
            None => Some(format!("{SAME} within {bound}%")),
        }
    }

    /// The change for people, such as `-34.0%` or `+2.5 points`.
    pub fn change_text(&self) -> Option<String> {
        Some(format!("{:+.1}{}", self.change_percent?, self.change_unit()))
    }

    /// The confidence interval of the change for people.
    pub fn interval_text(&self) -> Option<String> {
        let [low, high] = self.interval_percent?;
        Some(format!("{low:+.1} to {high:+.1}{}", self.change_unit()))
    }

    fn change_unit(&self) -> &'static str {
        if self.is_share { " points" } else { "%" }
    }
}

/// The largest change that counts as the same, in the unit of [`Row::change_percent`].
fn tolerance_percent(measure: Measure) -> f64 {
    match measure {
        Measure::Errors => 1.0,
        Measure::CachedShare => 5.0,
        _ => 10.0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::comparison::measures::Sample;
    use crate::journal::record::{Cause, Computed, RequestRecord};

    /// Twenty responses without streams. Each takes `amount` milliseconds, and computes `amount` of 1,000 tokens.
    fn sample(amount: u32) -> Sample {
        let record = RequestRecord {
            duration_us: u64::from(amount) * 1_000,
            prompt_tokens: Some(1_000),
            computed: vec![Computed { cause: Cause::New, tokens: amount, pattern: None, detail: String::new() }],
            ..RequestRecord::default()
        };
        let mut sample = Sample::default();
        for _ in 0..20 {
            sample.add(&record);
        }
        sample
    }

    /// A row for pairs of a minute, in which prefixd's amount alternates and the baseline's amount is 100.
    fn row(measure: Measure, amounts: [u32; 2], pair_count: usize) -> Option<Row> {
        let own = amounts.map(sample);
        let baseline = sample(100);
        let pairs: Vec<Pair<'_>> = (0..pair_count).map(|pair| [&own[pair % 2], &baseline]).collect();
        Row::all(&pairs, 60.0, 0.01).into_iter().find(|row| row.measure == measure)
    }

    #[test]
    fn a_finding_says_no_more_than_its_interval() {
        for (measure, amounts, pair_count, expected) in [
            (Measure::EndToEnd, [50, 60], 10, "better"),
            (Measure::EndToEnd, [150, 160], 10, "worse"),
            (Measure::EndToEnd, [97, 103], 10, "the same within 4%"),
            (Measure::EndToEnd, [10, 190], 10, "can't tell yet"),
            (Measure::EndToEnd, [50, 50], 4, "can't tell yet"),
            (Measure::EndToEndP95, [10, 190], 10, "worse"),
            (Measure::EndToEndP95, [100, 100], 10, "the same within 5%"),
            (Measure::CachedShare, [50, 60], 10, "better"),
            (Measure::Errors, [100, 100], 10, "can't tell yet"),
            (Measure::Errors, [100, 100], 24, "the same within 1% of the requests"),
        ] {
            let row = row(measure, amounts, pair_count).unwrap();
            assert_eq!(row.finding, expected, "{row:?}");
            assert_eq!(row.seconds_needed.is_some(), expected == UNDECIDED, "{row:?}");
        }
        assert!(row(Measure::FirstToken, [100, 100], 10).is_none());
    }

    #[test]
    fn the_estimated_time_suffices_for_a_finding() {
        let undecided = row(Measure::EndToEnd, [80, 120], 10).unwrap();
        let further_pairs = undecided.seconds_needed.unwrap() as usize / 60;
        assert_eq!(further_pairs, 37);
        assert!(row(Measure::EndToEnd, [80, 120], 10 + further_pairs).unwrap().finding.starts_with(SAME));
    }
}
