//! The time that a replica takes for a prompt token, learned from how long its prefills took.

use crate::pick::decaying::DecayingSum;

/// Assumed microseconds per token before any prefill is timed.
const USUAL_US_PER_TOKEN: f64 = 100.0;
/// Hardly any GPU computes a token in fewer microseconds. A faster prompt was cached without the router's knowledge.
const MIN_US_PER_TOKEN: f64 = 2.0;
/// The prior has the weight of one sample of this many tokens.
const PRIOR_TOKENS: f64 = 8_000.0;
/// The time per token counts as measured once the samples have the weight of one prefill of this many tokens.
const MEASURED_TOKENS: f64 = 1_000.0;
/// Cap on the weight of a sample, in tokens, so that no single request dominates.
const MAX_SAMPLE_TOKENS: f64 = 16_000.0;
/// Largest factor by which a sample may differ from the current estimate. An outlier is clamped to it.
const MAX_SURPRISE: f64 = 4.0;
/// A ratio between a replica's time and its pool's within this factor of 1 is treated as noise.
const NOISE: f64 = 1.2;
/// Cap on that ratio and on its inverse.
const MAX_RATIO: f64 = 8.0;

/// Least-squares fit of `time = token_time × tokens`. Long prefills count most, because the delays of the network and
/// of the index hardly affect them. Old samples decay, so a replica that has become faster is tried again.
#[derive(Copy, Clone, Debug, Default)]
pub(super) struct TokenTime {
    /// Sum of the squared tokens.
    pub(super) weight: DecayingSum<60>,
    /// Sum of tokens × microseconds.
    pub(super) product: DecayingSum<60>,
}

impl TokenTime {
    /// Records that computing `tokens` took `took_us`, unless that is too fast for a prefill. `expected` is the current
    /// estimate in microseconds per token.
    pub(super) fn add(&mut self, now_us: u64, tokens: f64, took_us: u64, expected: f64) {
        if (took_us as f64) < MIN_US_PER_TOKEN * tokens {
            return;
        }
        let token_time = (took_us as f64 / tokens.max(1.0)).clamp(expected / MAX_SURPRISE, expected * MAX_SURPRISE);
        let weight = tokens.min(MAX_SAMPLE_TOKENS).powi(2);
        self.weight.add(now_us, weight);
        self.product.add(now_us, weight * token_time);
    }

    /// True if enough recent prefills have been timed.
    pub(super) fn is_measured(&self, now_us: u64) -> bool {
        self.weight.at(now_us) >= MEASURED_TOKENS.powi(2)
    }

    /// Microseconds per token. With few samples, the result stays close to `typical`, the value of the pool.
    pub(super) fn us_per_token(&self, now_us: u64, typical: f64) -> f64 {
        fit(self.weight.at(now_us), self.product.at(now_us), typical)
    }

    /// Time per token, relative to a typical replica.
    pub(super) fn relative(&self, now_us: u64, typical: f64) -> f64 {
        let ratio = (self.us_per_token(now_us, typical) / typical).clamp(1.0 / MAX_RATIO, MAX_RATIO);
        ratio / ratio.clamp(1.0 / NOISE, NOISE)
    }

    /// Typical time per token of the given replicas, in microseconds.
    pub(super) fn typical<'p>(now_us: u64, all: impl Iterator<Item = &'p Self>) -> f64 {
        let mut weight = 0.0;
        let mut product = 0.0;
        for replica in all {
            weight += replica.weight.at(now_us);
            product += replica.product.at(now_us);
        }
        fit(weight, product, USUAL_US_PER_TOKEN)
    }
}

/// The weighted mean of the samples and of an `assumed` time per token, which has the weight of [`PRIOR_TOKENS`].
fn fit(weight: f64, product: f64, assumed: f64) -> f64 {
    let prior = PRIOR_TOKENS.powi(2);
    (product + prior * assumed) / (weight + prior)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prompts_that_were_not_computed_do_not_make_a_replica_look_fast() {
        for (took_us, looks_fast) in [(1_000, false), (100_000, true)] {
            let mut time = TokenTime::default();
            for _ in 0..100 {
                time.add(0, 4_000.0, took_us, time.us_per_token(0, USUAL_US_PER_TOKEN));
            }
            assert_eq!(time.relative(0, USUAL_US_PER_TOKEN) < 1.0, looks_fast);
        }
    }
}
