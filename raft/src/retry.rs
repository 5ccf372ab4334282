//! Exponential back-off with jitter.

use std::time::Duration;

/// Exponential back-off: each pause is twice as long as the one before, up to a maximum.
#[derive(Clone, Debug)]
pub(crate) struct Backoff {
    first: Duration,
    max: Duration,
    next: Duration,
}

impl Backoff {
    /// Starts with pauses of `first`, which double up to `max`.
    pub(crate) const fn new(first: Duration, max: Duration) -> Self {
        Self { first, max, next: first }
    }

    /// Starts again with the first pause.
    pub(crate) fn reset(&mut self) {
        self.next = self.first;
    }

    /// Returns the next pause. `random`, from 0 to 1, selects between 50% and 100% of the current step.
    pub(crate) fn pause(&mut self, random: f64) -> Duration {
        let step = self.next;
        self.next = (step * 2).min(self.max);
        step.mul_f64(0.5 + random / 2.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doubles_pauses_up_to_the_maximum_and_resets() {
        let ms = Duration::from_millis;
        let mut backoff = Backoff::new(ms(50), ms(300));
        assert_eq!(
            [1.0, 0.5, 0.0, 1.0, 1.0].map(|random| backoff.pause(random)),
            [ms(50), ms(75), ms(100), ms(300), ms(300)]
        );
        backoff.reset();
        assert_eq!(backoff.pause(1.0), ms(50));
    }
}
