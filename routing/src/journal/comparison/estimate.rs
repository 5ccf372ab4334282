//! Estimates the difference between two policies in one measure, with its confidence interval.
//!
//! The requests of a period share caches and queues, so only the pairs of periods count as independent observations.

use crate::journal::comparison::measures::{Measure, Sample, Sum};
use crate::journal::comparison::plan::MIN_PAIRS;
use crate::journal::histogram::{Histogram, RESOLUTION};
use std::f64::consts::FRAC_PI_2;

const PERCENTILE: f64 = 0.95;
/// Fewest values of each policy for the interval of a percentile, so that five values exceed the percentile.
const MIN_PERCENTILE_VALUES: f64 = 100.0;
/// Degrees of freedom at which Student's distribution is close to the normal distribution.
const MANY_DEGREES: usize = 120;
const BISECTION_STEPS: usize = 32;

/// The samples of a pair of periods: first with prefixd's routing, then with the baseline.
pub(super) type Pair<'a> = [&'a Sample; 2];

/// The values of one measure over the pairs in which both policies have values.
pub(super) struct Estimate {
    pub(super) prefixd: f64,
    pub(super) baseline: f64,
    /// The factor by which the data must grow for an interval; at most 1 if they suffice.
    shortfall: f64,
    /// The half-width of the interval that follows from the variation between the pairs.
    sampling_margin: f64,
    /// The half-width that remains even if the pairs don't vary.
    min_margin: f64,
}

impl Estimate {
    /// The interval misses the true difference with the probability `risk`. `None` if no pair has values.
    pub(super) fn new(measure: Measure, pairs: &[Pair<'_>], risk: f64) -> Option<Self> {
        let mut histograms = Vec::new();
        let mut sums = Vec::new();
        for [first, second] in pairs {
            if let Some((first, second)) = first.histogram(measure).zip(second.histogram(measure)) {
                histograms.push([first, second]);
            } else {
                sums.push([first.sums.get(measure), second.sums.get(measure)]);
            }
        }
        if !histograms.is_empty() {
            histograms.retain(|pair| pair.iter().all(|histogram| histogram.count() > 0));
            return Self::of_percentiles(&histograms, risk);
        }
        sums.retain(|pair| pair.iter().all(|sum| sum.count > 0));
        Self::of_means(measure, &sums, risk)
    }

    /// The variance is that of a ratio estimator (Cochran, "Sampling Techniques", chapter 6).
    fn of_means(measure: Measure, pairs: &[[Sum; 2]], risk: f64) -> Option<Self> {
        let first = Sum::of_all(pairs.iter().map(|pair| pair[0]));
        let second = Sum::of_all(pairs.iter().map(|pair| pair[1]));
        let prefixd = first.mean()?;
        let baseline = second.mean()?;
        let mut squares = 0.0;
        for [own, other] in pairs {
            let own_influence = (own.total - prefixd * own.count as f64) / first.count as f64;
            let other_influence = (other.total - baseline * other.count as f64) / second.count as f64;
            squares += (own_influence - other_influence).powi(2);
        }
        let count = pairs.len() as f64;
        let variance = squares * count / (count - 1.0).max(1.0);
        // The highest error rate at which this many requests may all succeed, as in the "rule of three".
        let unseen_errors = -100.0 * risk.ln() / first.count.min(second.count) as f64;
        Some(Self {
            prefixd,
            baseline,
            shortfall: MIN_PAIRS as f64 / count,
            sampling_margin: t_quantile(pairs.len() - 1, risk) * variance.sqrt(),
            min_margin: if measure == Measure::Errors { unseen_errors } else { 0.0 },
        })
    }

    /// The variance is that of a jackknife that leaves out one pair at a time (Wolter, "Introduction to Variance
    /// Estimation", chapter 4). A jackknife misses a gap in the times near the percentile, so the margin is at least
    /// that of independent requests.
    fn of_percentiles(pairs: &[[&Histogram; 2]], risk: f64) -> Option<Self> {
        let mut first = Histogram::default();
        let mut second = Histogram::default();
        for [own, other] in pairs {
            first.add_all(own);
            second.add_all(other);
        }
        let prefixd = percentile_ms(&first)?;
        let baseline = percentile_ms(&second)?;
        let mut squares = 0.0;
        for [own, other] in pairs {
            let own_shift = percentile_ms(&first.without(own)).unwrap_or(prefixd) - prefixd;
            let other_shift = percentile_ms(&second.without(other)).unwrap_or(baseline) - baseline;
            squares += (own_shift - other_shift).powi(2);
        }
        let count = pairs.len() as f64;
        let variance = squares * (count - 1.0) / count;
        let paired_margin = t_quantile(pairs.len() - 1, risk) * variance.sqrt();
        let independent_margin = rank_margin_ms(&first, risk)?.hypot(rank_margin_ms(&second, risk)?);
        let values = first.count().min(second.count()) as f64;
        Some(Self {
            prefixd,
            baseline,
            shortfall: f64::max(MIN_PAIRS as f64 / count, MIN_PERCENTILE_VALUES / values),
            sampling_margin: paired_margin.max(independent_margin),
            min_margin: RESOLUTION * prefixd.midpoint(baseline),
        })
    }

    pub(super) fn difference(&self) -> f64 {
        self.prefixd - self.baseline
    }

    /// The confidence interval of the difference; `None` if the data don't suffice.
    pub(super) fn interval(&self) -> Option<[f64; 2]> {
        let margin = self.sampling_margin.max(self.min_margin);
        (self.shortfall <= 1.0).then(|| [self.difference() - margin, self.difference() + margin])
    }

    /// The factor by which the data must grow until the interval either excludes zero or lies within `tolerance`, if
    /// the difference and the variation stay the same. Without an interval, the factor that gives the first interval.
    pub(super) fn growth_to_decide(&self, tolerance: f64) -> f64 {
        if self.shortfall > 1.0 {
            return self.shortfall;
        }
        let distance = self.difference().abs();
        let wanted_margin = distance.max(tolerance - distance);
        f64::max((self.sampling_margin / wanted_margin).powi(2), self.min_margin / wanted_margin)
    }
}

fn percentile_ms(histogram: &Histogram) -> Option<f64> {
    Some(histogram.quantile_us(PERCENTILE)? / 1e3)
}

/// How far the true percentile of independent values may be from the measured percentile (Woodruff, "Confidence
/// Intervals for Medians and Other Position Measures", 1952). `None` without values.
fn rank_margin_ms(histogram: &Histogram, risk: f64) -> Option<f64> {
    let measured_us = histogram.quantile_us(PERCENTILE)?;
    let share_error = (PERCENTILE * (1.0 - PERCENTILE) / histogram.count() as f64).sqrt();
    let share_margin = t_quantile(MANY_DEGREES, risk) * share_error;
    let low_us = histogram.quantile_us((PERCENTILE - share_margin).max(0.0))?;
    let high_us = histogram.quantile_us((PERCENTILE + share_margin).min(1.0))?;
    Some(f64::max(measured_us - low_us, high_us - measured_us) / 1e3)
}

/// The value that Student's distribution exceeds in either direction with the probability `risk`.
fn t_quantile(degrees: usize, risk: f64) -> f64 {
    let mut low = 0.0;
    let mut high = FRAC_PI_2;
    for _ in 0..BISECTION_STEPS {
        let angle = f64::midpoint(low, high);
        if t_probability(degrees, angle) < 1.0 - risk {
            low = angle;
        } else {
            high = angle;
        }
    }
    (degrees as f64).sqrt() * high.tan()
}

/// The probability that Student's distribution lies within ±√degrees × tan(angle) (Abramowitz and Stegun, formulas
/// 26.7.3 and 26.7.4).
fn t_probability(degrees: usize, angle: f64) -> f64 {
    let is_even = degrees.is_multiple_of(2);
    let cosine = angle.cos();
    let mut term = if is_even { 1.0 } else { cosine };
    let mut series = 0.0;
    for power in (degrees % 2..degrees.saturating_sub(1)).step_by(2) {
        series += term;
        term *= cosine * cosine * (power + 1) as f64 / (power + 2) as f64;
    }
    if is_even { angle.sin() * series } else { (angle + angle.sin() * series) / FRAC_PI_2 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_match_the_table_of_students_distribution() {
        for (degrees, risk, expected) in [(4, 0.01, 4.604), (4, 0.001, 8.610), (9, 0.01, 3.250), (120, 0.01, 2.617)] {
            let quantile = t_quantile(degrees, risk);
            assert!((quantile - expected).abs() < 0.001, "{degrees} degrees: {quantile}");
        }
    }

    #[test]
    fn a_few_more_slow_requests_prove_no_difference_in_the_percentile() {
        let period = |slow_requests: u32| {
            let mut histogram = Histogram::default();
            for number in 0..100 {
                histogram.add(if number < slow_requests { 10_000_000 } else { 100_000 });
            }
            histogram
        };
        for (own_slow, other_slow, is_proven) in [(4, 6, false), (1, 20, true)] {
            let own = period(own_slow);
            let other = period(other_slow);
            let [_, high] = Estimate::of_percentiles(&[[&own, &other]; 5], 0.01).unwrap().interval().unwrap();
            assert_eq!(high < 0.0, is_proven, "{own_slow} and {other_slow} slow requests: {high}");
        }
    }

    #[test]
    fn periods_of_equal_size_give_the_paired_t_interval_whatever_the_drift() {
        let sum = |mean: u32| Sum { total: f64::from(7 * mean), count: 7 };
        let pairs: Vec<_> = (1..=10).map(|pair| [sum(100 * pair + pair), sum(100 * pair)]).collect();
        let interval = |pairs: &[[Sum; 2]]| Estimate::of_means(Measure::FirstToken, pairs, 0.01).unwrap().interval();
        // The differences 1 to 10 have the standard error 0.9574, and the tabulated quantile is 3.250.
        let [low, high] = interval(&pairs).unwrap();
        assert!((low - 2.388).abs() < 0.01 && (high - 8.612).abs() < 0.01, "{low} to {high}");
        assert_eq!(interval(&pairs[..4]), None);
    }
}
