//! Exponentially decaying sums.

/// Sum whose amounts decay exponentially, with a time constant of `SECONDS`.
#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct DecayingSum<const SECONDS: u64> {
    sum: f64,
    at_us: u64,
}

impl<const SECONDS: u64> DecayingSum<SECONDS> {
    /// The decayed sum at a time.
    pub(crate) fn at(&self, now_us: u64) -> f64 {
        if self.sum == 0.0 {
            return 0.0;
        }
        let elapsed_us = now_us.saturating_sub(self.at_us) as f64;
        self.sum * (-elapsed_us / (SECONDS as f64 * 1e6)).exp()
    }

    /// The recent amount per second.
    pub(crate) fn rate(&self, now_us: u64) -> f64 {
        self.at(now_us) / SECONDS as f64
    }

    pub(crate) fn add(&mut self, now_us: u64, amount: f64) {
        *self = Self { sum: self.at(now_us) + amount, at_us: now_us };
    }

    /// Subtracts the decayed remainder of an amount that was added at `added_us`.
    pub(crate) fn remove(&mut self, now_us: u64, added_us: u64, amount: f64) {
        let remaining = Self { sum: amount, at_us: added_us }.at(now_us);
        *self = Self { sum: (self.at(now_us) - remaining).max(0.0), at_us: now_us };
    }

    /// Raises the sum to a peer's value, if that value is larger.
    pub(super) fn raise(&mut self, now_us: u64, sum: f64) {
        if sum.is_finite() {
            *self = Self { sum: self.at(now_us).max(sum), at_us: now_us };
        }
    }
}
