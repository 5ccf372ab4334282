//! The measures of a comparison, and their sums over the requests of a period.

use crate::journal::histogram::Histogram;
use crate::journal::record::RequestRecord;
use serde::{Deserialize, Serialize};

/// A property of a set of requests. Lower is better, except for the cached share.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Measure {
    /// Mean milliseconds until the first token of a stream.
    FirstToken,
    /// The 95th percentile of the same time.
    FirstTokenP95,
    /// Mean milliseconds between the tokens of a complete stream.
    BetweenTokens,
    /// Mean milliseconds until the end of a complete response.
    EndToEnd,
    /// The 95th percentile of the same time.
    EndToEndP95,
    /// Percentage of the requests that failed through no fault of their client, or whose client left before an answer.
    Errors,
    /// Mean prompt tokens that the engine computed.
    ComputedTokens,
    /// Percentage of the prompt tokens that the engine didn't compute.
    CachedShare,
}

impl Measure {
    /// All measures.
    pub const ALL: [Self; 8] = [
        Self::FirstToken,
        Self::FirstTokenP95,
        Self::BetweenTokens,
        Self::EndToEnd,
        Self::EndToEndP95,
        Self::Errors,
        Self::ComputedTokens,
        Self::CachedShare,
    ];

    /// The name and the unit for people.
    pub(super) fn label(self) -> (&'static str, &'static str) {
        match self {
            Self::FirstToken => ("mean first token", "ms"),
            Self::FirstTokenP95 => ("p95 first token", "ms"),
            Self::BetweenTokens => ("mean time between tokens", "ms"),
            Self::EndToEnd => ("mean end-to-end time", "ms"),
            Self::EndToEndP95 => ("p95 end-to-end time", "ms"),
            Self::Errors => ("errors", "%"),
            Self::ComputedTokens => ("computed tokens", "per request"),
            Self::CachedShare => ("cached share", "%"),
        }
    }

    /// What the measure is a percentage of; `None` if it is no percentage.
    pub(super) fn share_of(self) -> Option<&'static str> {
        match self {
            Self::Errors => Some("requests"),
            Self::CachedShare => Some("prompt tokens"),
            _ => None,
        }
    }
}

/// The values of one measure.
#[derive(Copy, Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Sum {
    pub(super) total: f64,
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
}

/// The measures of some requests.
#[derive(Copy, Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Sums {
    /// First token, time between tokens, end-to-end time, errors and computed tokens.
    measures: [Sum; 5],
    /// Requests whose cached tokens neither the response nor KV events confirm.
    pub(super) unconfirmed: u64,
    pub(super) output_tokens: Sum,
    /// One value for each prompt token: 100 if it was cached, and otherwise 0.
    cached: Sum,
}

impl Sums {
    pub(super) fn add(&mut self, record: &RequestRecord) {
        let [first_token, between_tokens, end_to_end, errors, computed_tokens] = &mut self.measures;
        if let Some(first_token_us) = record.first_token_us {
            first_token.add(first_token_us as f64 / 1e3);
        }
        if record.error.is_none() {
            end_to_end.add(record.duration_us as f64 / 1e3);
            let gaps = record.output_tokens.unwrap_or(0).saturating_sub(1);
            if gaps > 0 && record.first_token_us.is_some() {
                between_tokens.add(record.output_us as f64 / 1e3 / f64::from(gaps));
            }
        }
        let is_error = record.failure_cause().is_some() || record.is_abandoned();
        errors.add(if is_error { 100.0 } else { 0.0 });
        if !record.computed.is_empty() {
            computed_tokens.add(record.computed_tokens().into());
            let prompt_tokens = record.prompt_tokens.unwrap_or(0);
            self.cached.total += 100.0 * f64::from(prompt_tokens.saturating_sub(record.computed_tokens()));
            self.cached.count += u64::from(prompt_tokens);
        }
        if let Some(tokens) = record.output_tokens {
            self.output_tokens.add(tokens.into());
        }
        let is_guessed = record.cached_tokens.is_none() && record.is_prediction_estimated;
        self.unconfirmed += u64::from(is_guessed && record.error.is_none());
    }

    /// The values from which a measure is computed.
    pub(super) fn get(&self, measure: Measure) -> Sum {
        let [first_token, between_tokens, end_to_end, errors, computed_tokens] = self.measures;
        match measure {
            Measure::FirstToken | Measure::FirstTokenP95 => first_token,
            Measure::BetweenTokens => between_tokens,
            Measure::EndToEnd | Measure::EndToEndP95 => end_to_end,
            Measure::Errors => errors,
            Measure::ComputedTokens => computed_tokens,
            Measure::CachedShare => self.cached,
        }
    }

    pub(super) fn requests(&self) -> u64 {
        self.get(Measure::Errors).count
    }

    pub(super) fn mean_prompt_tokens(&self) -> Option<f64> {
        let prompts = self.get(Measure::ComputedTokens).count;
        (prompts > 0 && self.cached.count > 0).then(|| self.cached.count as f64 / prompts as f64)
    }

    /// Halves the weight of the requests so far, and keeps the means.
    pub(super) fn halve(&mut self) {
        for sum in self.measures.iter_mut().chain([&mut self.output_tokens, &mut self.cached]) {
            let mean = sum.mean().unwrap_or(0.0);
            sum.count = sum.count.div_ceil(2);
            sum.total = mean * sum.count as f64;
        }
    }
}

/// The measured requests of a period.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Sample {
    pub(super) sums: Sums,
    first_token: Histogram,
    end_to_end: Histogram,
}

impl Sample {
    pub(super) fn add(&mut self, record: &RequestRecord) {
        self.sums.add(record);
        if let Some(first_token_us) = record.first_token_us {
            self.first_token.add(first_token_us);
        }
        if record.error.is_none() {
            self.end_to_end.add(record.duration_us);
        }
    }

    /// The histogram of a percentile; `None` for other measures.
    pub(super) fn histogram(&self, measure: Measure) -> Option<&Histogram> {
        match measure {
            Measure::FirstTokenP95 => Some(&self.first_token),
            Measure::EndToEndP95 => Some(&self.end_to_end),
            _ => None,
        }
    }

    /// Takes over the sample of another node, if that node has seen more requests.
    pub(super) fn merge(&mut self, other: Self) {
        if other.sums.requests() > self.sums.requests() {
            *self = other;
        }
    }
}
