//! Arithmetic of the scores, in f32 like on the wire. Pure functions; `search` combines them.

use crate::lookup::config::RankConfig;

/// Freshness of entries at one point in time, for one TTL.
#[derive(Copy, Clone, Debug)]
pub(crate) struct Freshness {
    now_us: u64,
    ttl_us: u64,
    /// TTL, but at least 1: with a TTL of 0, only entries with an age of 0 are fresh.
    nonzero_ttl_us: u64,
    /// `nonzero_ttl_us` as a float, converted once for all matches.
    divisor: f32,
}

impl Freshness {
    pub(crate) fn new(now_us: u64, ttl_us: u64) -> Self {
        let nonzero_ttl_us = ttl_us.max(1);
        Self { now_us, ttl_us, nonzero_ttl_us, divisor: nonzero_ttl_us as f32 }
    }

    /// TTL in microseconds.
    pub(crate) fn ttl_us(&self) -> u64 {
        self.ttl_us
    }

    /// Freshness of an entry: 1 if it was seen just now, falling linearly to 0 at the TTL. Always above 0 below the
    /// TTL.
    #[inline]
    pub(crate) fn of(&self, seen_us: u64) -> f32 {
        if seen_us >= self.now_us {
            return 1.0;
        }
        let age_us = self.now_us - seen_us;
        if age_us >= self.ttl_us { 0.0 } else { (self.ttl_us - age_us) as f32 / self.divisor }
    }

    /// Microseconds since an entry expired; `None` if it hasn't.
    pub(crate) fn time_since_expiry_us(&self, seen_us: u64) -> Option<u64> {
        (self.of(seen_us) == 0.0).then(|| self.now_us.saturating_sub(seen_us).saturating_sub(self.ttl_us))
    }

    /// Same as [`Freshness::of`], but faster and only for entries seen at [`Freshness::oldest_us`] or later.
    #[inline]
    pub(crate) fn of_unexpired(&self, seen_us: u64) -> f32 {
        // Both subtractions wrap if the TTL exceeds the current time, and then cancel out.
        let expiry_cutoff_us = self.now_us.wrapping_sub(self.nonzero_ttl_us);
        let remaining_us = seen_us.min(self.now_us).wrapping_sub(expiry_cutoff_us);
        remaining_us as f32 / self.divisor
    }

    /// Oldest last-seen time with a freshness above 0.
    pub(crate) fn oldest_us(&self) -> u64 {
        self.now_us.saturating_sub(self.ttl_us.saturating_sub(1))
    }
}

/// Factor for a replica's pressure, from 0 (overloaded) to 1.
pub(crate) fn pressure_factor(weight: f32, pressure: f32) -> f32 {
    let factor = 1.0 - weight * pressure;
    if factor.is_nan() { 1.0 } else { factor.clamp(0.0, 1.0) }
}

/// Weight of freshness for a time-to-first-token objective; 0 unless it is tight.
pub(crate) fn slo_weight(config: &RankConfig, ttft_ms: i32) -> f32 {
    let has_objective = ttft_ms > 0;
    if has_objective && ttft_ms < config.slo_tight_ttft_ms { config.slo_tight_bias } else { 0.0 }
}

/// Factor that favours fresh matches or recent stats. `weight` comes from [`slo_weight`].
pub(crate) fn slo_factor(weight: f32, freshness: f32) -> f32 {
    1.0 + freshness * weight
}

/// Factor for how much a match distinguishes its replica: 0 if all `total` replicas match equally well, close to 1 if
/// few do.
pub(crate) fn distinguishing_power(matching: usize, total: usize) -> f32 {
    if total <= 1 {
        1.0
    } else if matching >= total {
        0.0
    } else {
        1.0 - matching as f32 / total as f32
    }
}

/// Recency of a replica's stats: 1 if they were just reported, falling to 0 at `max_age_us`. With a maximum age of 0,
/// no stats are recent.
pub(crate) fn recency(now_us: u64, reported_us: u64, max_age_us: u64) -> f32 {
    if max_age_us == 0 { 0.0 } else { Freshness::new(now_us, max_age_us).of(reported_us) }
}

/// Score of a match. `slo_weight` comes from [`slo_weight`], and `power` from [`distinguishing_power`].
#[inline]
pub(crate) fn match_score(tokens: i32, freshness: f32, pressure_factor: f32, slo_weight: f32, power: f32) -> f32 {
    sortable(tokens as f32 * freshness * pressure_factor * slo_factor(slo_weight, freshness) * power)
}

/// Replaces NaN by 0 and negative zero by zero, so that scores can be sorted.
pub(crate) fn sortable(score: f32) -> f32 {
    if score.is_nan() { 0.0 } else { score + 0.0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn freshness_falls_to_zero_at_the_ttl() {
        // (now, seen, ttl, freshness)
        let rows = [
            (100, 100, 10, 1.0),
            (100, 200, 10, 1.0),
            (100, 95, 10, 0.5),
            (100, 90, 10, 0.0),
            (100, 0, 10, 0.0),
            (100, 99, 0, 0.0),
            (100, 100, 0, 1.0),
            (9, 0, 10, 0.1),
            (u64::MAX, u64::MAX - 10, 10, 0.0),
            (0, 0, u64::MAX, 1.0),
        ];
        for (now, seen, ttl, expected) in rows {
            let freshness = Freshness::new(now, ttl);
            assert_eq!(freshness.of(seen), expected, "{now} {seen} {ttl}");
            assert_eq!(seen >= freshness.oldest_us(), expected > 0.0, "{now} {seen} {ttl}");
            if expected > 0.0 {
                assert_eq!(freshness.of_unexpired(seen), expected, "{now} {seen} {ttl}");
            }
        }
        let ttl = 1_800_000_000;
        assert!(Freshness::new(ttl, ttl).of(1) > 0.0, "one microsecond below the TTL is not stale");
    }

    #[test]
    fn pressure_factor_stays_between_0_and_1() {
        let rows =
            [(1.0, 0.9, 0.1), (1.0, 2.0, 0.0), (1.0, -0.5, 1.0), (0.0, 1.0, 1.0), (2.0, 0.25, 0.5), (1.0, 0.0, 1.0)];
        for (weight, pressure, expected) in rows {
            assert!((pressure_factor(weight, pressure) - expected).abs() < 1e-6, "{weight} {pressure}");
        }
        assert_eq!(pressure_factor(f32::INFINITY, 0.0), 1.0);
    }

    #[test]
    fn slo_factor_needs_a_tight_objective() {
        let config = RankConfig::default();
        let rows = [(0, 1.0, 1.0), (-1, 1.0, 1.0), (1, 1.0, 2.0), (199, 0.5, 1.5), (200, 1.0, 1.0), (500, 1.0, 1.0)];
        for (ttft, freshness, expected) in rows {
            assert_eq!(slo_factor(slo_weight(&config, ttft), freshness), expected, "{ttft}");
        }
    }

    #[test]
    fn distinguishing_power_falls_with_the_number_of_matches() {
        let rows = [(0, 0, 1.0), (1, 1, 1.0), (1, 2, 0.5), (2, 2, 0.0), (3, 2, 0.0), (1, 4, 0.75)];
        for (matching, total, expected) in rows {
            assert_eq!(distinguishing_power(matching, total), expected, "{matching} of {total}");
        }
    }

    #[test]
    fn recency_is_0_without_a_maximum_age() {
        for (now, reported, max, expected) in [(10, 10, 0, 0.0), (10, 10, 5, 1.0), (10, 5, 5, 0.0), (12, 10, 4, 0.5)] {
            assert_eq!(recency(now, reported, max), expected, "{now} {reported} {max}");
        }
    }
}
