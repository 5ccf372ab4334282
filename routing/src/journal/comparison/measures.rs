//! The measures of a comparison, and their confidence intervals.

use crate::journal::comparison::plan::MIN_PAIRS;
use crate::journal::record::RequestRecord;
use serde::{Deserialize, Serialize};

/// The normal quantile for intervals of 99%. All five intervals then hold together with at least 95% (Bonferroni).
const Z: f64 = 2.5758;

/// A property of a request. Lower is better.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Measure {
    /// Milliseconds until the first token of a stream.
    FirstToken,
    /// Mean milliseconds between the tokens of a complete stream.
    BetweenTokens,
    /// Milliseconds until the end of a complete response.
    EndToEnd,
    /// 100 if the request failed through no fault of its client, or its client left before an answer. Otherwise 0.
    Errors,
    /// Prompt tokens that the engine computed.
    ComputedTokens,
}

impl Measure {
    /// All measures.
    pub const ALL: [Self; 5] =
        [Self::FirstToken, Self::BetweenTokens, Self::EndToEnd, Self::Errors, Self::ComputedTokens];

    /// The name and the unit for people.
    pub(super) fn label(self) -> (&'static str, &'static str) {
        match self {
            Self::FirstToken => ("first token", "ms"),
            Self::BetweenTokens => ("time between tokens", "ms"),
            Self::EndToEnd => ("end-to-end time", "ms"),
            Self::Errors => ("errors", "%"),
            Self::ComputedTokens => ("computed tokens", "per request"),
        }
    }

    pub(super) fn of(self, record: &RequestRecord) -> Option<f64> {
        let is_complete = record.error.is_none();
        match self {
            Self::FirstToken => Some(record.first_token_us? as f64 / 1e3),
            Self::BetweenTokens => {
                let tokens = record.output_tokens.filter(|tokens| is_complete && *tokens > 1)?;
                record.first_token_us.map(|_| record.output_us as f64 / 1e3 / f64::from(tokens - 1))
            }
            Self::EndToEnd => is_complete.then_some(record.duration_us as f64 / 1e3),
            Self::Errors => Some(if record.failure_cause().is_some() || record.is_abandoned() { 100.0 } else { 0.0 }),
            Self::ComputedTokens => (!record.computed.is_empty()).then(|| record.computed_tokens().into()),
        }
    }
}

/// The values of one measure.
#[derive(Copy, Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Sum {
    total: f64,
    pub(super) count: u64,
}

impl Sum {
    fn add(&mut self, value: f64) {
        self.total += value;
        self.count += 1;
    }

    pub(super) fn mean(self) -> Option<f64> {
        (self.count > 0).then(|| self.total / self.count as f64)
    }

    pub(super) fn of_all(sums: impl Iterator<Item = Self>) -> Self {
        sums.fold(Self::default(), |all, one| Self { total: all.total + one.total, count: all.count + one.count })
    }

    /// The part of the error of the mean of `all` that comes from these values.
    fn influence_on(self, all: Self) -> f64 {
        (self.total - all.mean().unwrap_or(0.0) * self.count as f64) / all.count as f64
    }
}

/// The measures of some requests.
#[derive(Copy, Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Sums {
    measures: [Sum; Measure::ALL.len()],
    /// Requests whose cached tokens neither the response nor KV events confirm.
    pub(super) unconfirmed: u64,
    pub(super) output_tokens: Sum,
}

impl Sums {
    pub(super) fn add(&mut self, record: &RequestRecord) {
        for (measure, sum) in Measure::ALL.into_iter().zip(&mut self.measures) {
            if let Some(value) = measure.of(record) {
                sum.add(value);
            }
        }
        if let Some(tokens) = record.output_tokens {
            self.output_tokens.add(tokens.into());
        }
        let is_guessed = record.cached_tokens.is_none() && record.is_prediction_estimated;
        self.unconfirmed += u64::from(is_guessed && record.error.is_none());
    }

    pub(super) fn get(&self, measure: Measure) -> Sum {
        self.measures[measure as usize]
    }

    pub(super) fn requests(&self) -> u64 {
        self.get(Measure::Errors).count
    }
}

/// The confidence interval for the mean of the first sides minus the mean of the second sides; `None` for too few pairs.
///
/// The requests of a period share caches and queues, so only the pairs are independent. The variance is that of a
/// ratio estimator (Cochran, "Sampling Techniques", chapter 6).
pub(super) fn interval(pairs: &[[Sum; 2]]) -> Option<[f64; 2]> {
    if pairs.len() < MIN_PAIRS {
        return None;
    }
    let [first, second] = [0, 1].map(|side| Sum::of_all(pairs.iter().map(|pair| pair[side])));
    let difference = first.mean()? - second.mean()?;
    let squares: f64 =
        pairs.iter().map(|pair| (pair[0].influence_on(first) - pair[1].influence_on(second)).powi(2)).sum();
    let count = pairs.len() as f64;
    let margin = t_quantile(count - 1.0) * (squares * count / (count - 1.0)).sqrt();
    Some([difference - margin, difference + margin])
}

/// The quantile of Student's distribution that corresponds to [`Z`] (Abramowitz and Stegun, formula 26.7.5).
fn t_quantile(degrees: f64) -> f64 {
    let first = (Z.powi(3) + Z) / 4.0;
    let second = (5.0 * Z.powi(5) + 16.0 * Z.powi(3) + 3.0 * Z) / 96.0;
    let third = (3.0 * Z.powi(7) + 19.0 * Z.powi(5) + 17.0 * Z.powi(3) - 15.0 * Z) / 384.0;
    Z + first / degrees + second / degrees.powi(2) + third / degrees.powi(3)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn periods_of_equal_size_give_the_paired_t_interval_whatever_the_drift() {
        let sum = |mean: u32| Sum { total: f64::from(7 * mean), count: 7 };
        let pairs: Vec<_> = (1..=10).map(|pair| [sum(100 * pair + pair), sum(100 * pair)]).collect();
        // The differences 1 to 10 have the standard error 0.9574, and the tabulated quantile is 3.250.
        let [low, high] = interval(&pairs).unwrap();
        assert!((low - 2.388).abs() < 0.01 && (high - 8.612).abs() < 0.01, "{low} to {high}");
        assert_eq!(interval(&pairs[..4]), None);
    }
}
