//! Notices that the index has dropped entries of a registered engine. It does no IO and takes the time as an argument.

use std::time::{Duration, Instant};

/// Time without a further loss after which a producer reports again. While an index keeps evicting, repeated entries
/// would only displace other entries.
const QUIET_TIME: Duration = Duration::from_secs(2);

/// Compares the entries that a producer has reported with `ReportResponse.entries`.
#[derive(Debug, Default)]
pub struct DroppedEntries {
    /// Number of reported entries that the index lacked in its latest response.
    missing: u64,
    /// Time at which `missing` last grew, unless the producer has reported again since.
    grown_at: Option<Instant>,
}

impl DroppedEntries {
    /// Records the response to a report, after which the index should have had `expected` entries.
    pub fn record(&mut self, expected: u64, indexed: u64, now: Instant) {
        let missing = expected.saturating_sub(indexed);
        if missing > self.missing {
            self.grown_at = Some(now);
        }
        self.missing = missing;
    }

    /// Returns true, once after each loss, when the producer should report the prompts in use again.
    pub fn take_repeat(&mut self, now: Instant) -> bool {
        self.grown_at.take_if(|at| *at + QUIET_TIME <= now).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeat_follows_the_end_of_each_loss() {
        let mut dropped = DroppedEntries::default();
        let start = Instant::now();
        let first_loss = [(0, 9, false), (3, 8, false), (5, 7, false), (7, 7, true), (20, 7, false)];
        let smaller_loss = [(21, 9, false), (22, 8, false), (24, 8, true)];
        for (second, indexed, expected) in first_loss.into_iter().chain(smaller_loss) {
            let now = start + Duration::from_secs(second);
            dropped.record(9, indexed, now);
            assert_eq!(dropped.take_repeat(now), expected, "at {second} s");
        }
    }
}
