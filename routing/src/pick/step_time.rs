//! The time of a replica's steps, learned from the counters in its metrics.
//!
//! ```text
//! busy time = pace × (step × steps + token × prompt and output tokens + read × tokens of context read)
//! ```
//!
//! The replicas of a pool share the three times, and each replica has its own pace. Both are least-squares fits.

use std::array;

/// Assumed microseconds of a step, of a computed token, and of reading one token of context.
const PRIOR_US: [f64; PARTS] = [15_000.0, 100.0, 0.1];
/// Number of these parts of the work.
const PARTS: usize = 3;
/// Time constant with which samples are forgotten, in microseconds.
const MEMORY_US: f64 = 60e6;
/// Weight of the prior ratios between the three times, in seconds of samples. The prior decides when the samples can't
/// separate the times, as when all requests have the same shape.
const PROPORTION_WEIGHT_S: f64 = 0.1;
/// Largest factor by which the fit may move one time away from the prior ratios.
const MAX_DEVIATION: f64 = 20.0;
/// Largest factor by which a sample can be faster than the earlier samples, so that a jump of a counter does no harm.
const MAX_SURPRISE: f64 = 3.0;
/// Rounds of coordinate descent.
const ROUNDS: usize = 64;
/// Weight of the assumption that a replica is typical, in seconds of samples.
const PACE_WEIGHT_S: f64 = 1.0;
/// A pace within this factor of 1 is always treated as noise.
const NOISE: f64 = 1.1;
/// Cap on the pace and on its inverse.
const MAX_PACE: f64 = 8.0;

/// The times of a typical replica, each as a multiple of its prior.
#[derive(Copy, Clone, Debug)]
pub(super) struct StepTime([f64; PARTS]);

/// Decaying sums over the periods in which one replica was busy. A *share* is the time that one part of the work would
/// take according to the prior, divided by the length of the period. Periods are weighted by their length.
#[derive(Copy, Clone, Debug, Default)]
pub(super) struct Samples {
    at_us: u64,
    /// Total length of the periods.
    seconds: f64,
    /// Variance of the error of `seconds`.
    variance: f64,
    /// Weighted sums of the shares and of their pairwise products: the normal equations of the least-squares fit.
    shares: [f64; PARTS],
    products: [[f64; PARTS]; PARTS],
}

impl Samples {
    /// Adds a period with these numbers of steps, of prompt and output tokens, and of tokens of context that were read.
    /// It must have at least one step.
    pub(super) fn add(&mut self, duration_us: f64, work: [f64; PARTS]) {
        let mut shares: [f64; PARTS] = array::from_fn(|part| work[part] * PRIOR_US[part] / duration_us);
        if self.seconds >= PACE_WEIGHT_S {
            let limit = MAX_SURPRISE * self.shares.iter().sum::<f64>() / self.seconds;
            let factor = (limit / shares.iter().sum::<f64>()).min(1.0);
            shares = shares.map(|share| share * factor);
        }
        let products = shares.map(|row| shares.map(|column| row * column));
        self.merge(&Self { at_us: 0, seconds: 1.0, variance: 0.0, shares, products }, duration_us / 1e6, 1.0);
    }

    /// Records the possible error of a measured busy time, in microseconds.
    pub(super) fn add_error(&mut self, error_us: f64) {
        self.variance += (error_us / 1e6).powi(2);
    }

    /// Lets the samples age, so that a replica that has become faster is tried again.
    pub(super) fn decay(&mut self, now_us: u64) {
        let elapsed_us = now_us.saturating_sub(self.at_us) as f64;
        let kept = (-elapsed_us / MEMORY_US).exp();
        let earlier = std::mem::replace(self, Self { at_us: now_us, ..Self::default() });
        self.merge(&earlier, kept, 1.0);
    }

    /// The replica's time for any work, relative to a typical replica; `None` without enough samples.
    pub(super) fn pace(&self, typical: StepTime) -> Option<f64> {
        if self.seconds < PACE_WEIGHT_S {
            return None;
        }
        let typical_seconds = dot(self.shares, typical.0);
        let pace = ((self.seconds + PACE_WEIGHT_S) / (typical_seconds + PACE_WEIGHT_S)).clamp(1.0 / MAX_PACE, MAX_PACE);
        // The pace is moved towards 1 by the factor that noise could explain.
        let noise = NOISE + self.variance.sqrt() / self.seconds;
        Some(pace / pace.clamp(1.0 / noise, noise))
    }

    /// Binary logarithm of the replica's busy time divided by the time that `times` predict; `None` without enough
    /// samples.
    fn log_ratio(&self, times: StepTime) -> Option<f64> {
        (self.seconds >= PACE_WEIGHT_S).then(|| (self.seconds / dot(self.shares, times.0)).log2())
    }

    /// Adds other samples with a weight. Their shares are multiplied by `pace`, which converts them to a typical
    /// replica.
    fn merge(&mut self, other: &Self, weight: f64, pace: f64) {
        self.seconds += weight * other.seconds;
        self.variance += weight * other.variance;
        for row in 0..PARTS {
            self.shares[row] += weight * pace * other.shares[row];
            for column in 0..PARTS {
                self.products[row][column] += weight * pace * pace * other.products[row][column];
            }
        }
    }
}

impl Default for StepTime {
    fn default() -> Self {
        Self([1.0; PARTS])
    }
}

impl StepTime {
    /// Fits the times to the samples of a pool's replicas. Each replica's pace is held at the value that the current
    /// times imply, so repeated calls alternate between fitting the paces and fitting the times.
    pub(super) fn refit(self, replicas: &[&Samples]) -> Self {
        let mut pool = Samples::default();
        for replica in replicas {
            if let Some(log_ratio) = replica.log_ratio(self) {
                pool.merge(replica, 1.0, log_ratio.exp2());
            }
        }
        if pool.seconds == 0.0 {
            return self;
        }
        // `scale` is the best common factor of the prior times. Each time is pulled towards it with the weight `prior`.
        let scale = pool.seconds / pool.shares.iter().sum::<f64>();
        let prior = PROPORTION_WEIGHT_S / scale.powi(2);
        let mut times = self.0;
        for part in (0..PARTS).cycle().take(ROUNDS * PARTS) {
            let gradient = pool.shares[part] - dot(pool.products[part], times) + prior * (scale - times[part]);
            let best = times[part] + gradient / (pool.products[part][part] + prior);
            times[part] = best.max(scale / MAX_DEVIATION).min(scale * MAX_DEVIATION);
        }
        // The median replica is typical, so that no single replica can shift the paces of the others.
        let mut ratios: Vec<f64> = replicas.iter().filter_map(|replica| replica.log_ratio(Self(times))).collect();
        ratios.sort_by(f64::total_cmp);
        let median = ratios[(ratios.len() - 1) / 2].midpoint(ratios[ratios.len() / 2]).exp2();
        Self(times.map(|time| time * median))
    }

    /// Microseconds of a computed token.
    pub(super) fn token_us(self) -> f64 {
        self.0[1] * PRIOR_US[1]
    }

    /// The fixed time of a step, in computed tokens.
    pub(super) fn fixed(self) -> f64 {
        self.0[0] * PRIOR_US[0] / self.token_us()
    }

    /// The time that a number of answers add to each step, in computed tokens. `context` is the sum of their lengths,
    /// including their prompts.
    pub(super) fn of_answers(self, answers: f64, context: f64) -> f64 {
        answers + context * self.0[2] * PRIOR_US[2] / self.token_us()
    }
}

fn dot(a: [f64; PARTS], b: [f64; PARTS]) -> f64 {
    (0..PARTS).map(|part| a[part] * b[part]).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_jump_of_a_counter_does_not_change_the_pace() {
        let mut samples = Samples::default();
        for tokens in [5e3; 30].into_iter().chain([9e6]) {
            samples.add(2e6, [100.0, tokens, 0.0]);
        }
        assert_eq!(samples.pace(StepTime::default()), Some(1.0));
    }

    #[test]
    fn finds_times_that_differ_from_the_prior_and_a_slow_replica() {
        for times_us in [[6_000.0, 200.0, 0.05], [400_000.0, 1_000.0, 4.0]] {
            let replicas = [1.0, 1.0, 3.0].map(|pace| {
                let mut samples = Samples::default();
                for number in 0..300 {
                    let work = [40.0, f64::from(number % 7) * 1_000.0, f64::from(number % 11) * 1e6];
                    samples.add(pace * dot(work, times_us), work);
                }
                samples
            });
            let typical = (0..5).fold(StepTime::default(), |typical, _| typical.refit(&replicas.each_ref()));
            for (part, expected_us) in times_us.into_iter().enumerate() {
                assert!((0.9..1.1).contains(&(typical.0[part] * PRIOR_US[part] / expected_us)), "{typical:?}");
            }
            assert_eq!(replicas[0].pace(typical), Some(1.0));
            assert!((2.6..3.0).contains(&replicas[2].pace(typical).unwrap()));
        }
    }
}
