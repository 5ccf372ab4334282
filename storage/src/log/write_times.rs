//! Measures how long the log usually takes for a commit or a sync.

use std::time::{Duration, Instant};

/// Idle time after which the last writes say nothing about the disk.
const MAX_IDLE: Duration = Duration::from_secs(10);

/// The durations of the last two writes.
#[derive(Default)]
pub(super) struct WriteTimes {
    latest: Option<Duration>,
    previous: Option<Duration>,
    /// End of the latest write.
    ended: Option<Instant>,
}

impl WriteTimes {
    pub fn record(&mut self, began: Instant, ended: Instant) {
        self.previous = self.latest;
        self.latest = Some(ended.saturating_duration_since(began));
        self.ended = Some(ended);
    }

    /// Returns the shorter of the two durations, so that one stall doesn't make a disk look slow. The result is
    /// `None` before the second write and after [`MAX_IDLE`] without a write.
    ///
    /// `idle_until` is the start of the running write, or the current time if there is none.
    pub fn usual(&self, idle_until: Instant) -> Option<Duration> {
        let idle_for = idle_until.saturating_duration_since(self.ended?);
        let shorter = self.latest?.min(self.previous?);
        (idle_for < MAX_IDLE).then_some(shorter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_slow_after_two_slow_writes_and_until_the_log_is_idle() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut times = WriteTimes::default();
        times.record(at(0), at(30));
        assert_eq!(times.usual(at(30)), None);
        times.record(at(30), at(32));
        assert_eq!(times.usual(at(33)), Some(Duration::from_secs(2)));
        assert_eq!(times.usual(at(32) + MAX_IDLE), None);
    }
}
