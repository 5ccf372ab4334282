//! Detects and logs stalls of this node, and tells slow disks from a paused process; to its peers both look like a
//! node that doesn't answer. The process was *paused* if a check comes more than `--election-min` late.

use std::time::Duration;
use tokio::time::Instant;

/// State of the detection. It reads no clock.
pub(crate) struct StallDetector {
    /// Planned time between two checks.
    interval: Duration,
    /// Shortest stall that is reported: the shortest election timeout, after which other nodes may hold an election.
    limit: Duration,
    last_check: Instant,
    /// Longest write of the current disk stall; `None` outside a stall.
    disk_stalled_for: Option<Duration>,
}

impl StallDetector {
    pub(crate) fn new(interval: Duration, limit: Duration, now: Instant) -> Self {
        Self { interval, limit, last_check: now, disk_stalled_for: None }
    }

    /// True if several checks were missed. Even a pause that is too short to report can make the peers look silent.
    pub(super) fn has_missed_checks(&self, now: Instant) -> bool {
        const MAX_INTERVALS: u32 = 5;
        now > self.last_check + self.interval * MAX_INTERVALS
    }

    /// Returns true if the process was paused since the last check. `writing_for` is the duration of the log write in
    /// progress.
    pub(super) fn check(&mut self, now: Instant, writing_for: Option<Duration>) -> bool {
        let paused_for = now.saturating_duration_since(self.last_check + self.interval);
        self.last_check = now;
        if paused_for > self.limit {
            tracing::warn!(?paused_for, "this process was paused or starved of CPU");
            // The log's thread was paused too, so the duration of its write says nothing about the disk.
            return true;
        }
        if let Some(so_far) = writing_for.filter(|so_far| *so_far > self.limit) {
            if self.disk_stalled_for.is_none() {
                tracing::warn!(
                    ?so_far,
                    "log write stalled: this node can't vote or accept entries until it is done; lookups continue"
                );
            }
            self.disk_stalled_for = self.disk_stalled_for.max(Some(so_far));
        } else if let Some(longest) = self.disk_stalled_for.take() {
            tracing::info!(?longest, "the stalled log write is done");
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tells_a_stalled_disk_from_a_paused_process() {
        let ms = Duration::from_millis;
        let mut now = Instant::now();
        let mut detector = StallDetector::new(ms(100), ms(1_000), now);
        for (gap_ms, writing_ms, was_paused, stalled_ms) in [
            (100, Some(1_000), false, None),
            (100, Some(1_001), false, Some(1_001)),
            (100, Some(2_002), false, Some(2_002)),
            // The next write is slow as well, which counts as the same stall.
            (100, Some(1_500), false, Some(2_002)),
            (100, Some(3), false, None),
            (1_100, None, false, None),
            (1_300, Some(1_200), true, None),
            // If the same write is still in progress, the disk is slow after all.
            (100, Some(1_300), false, Some(1_300)),
            (100, None, false, None),
        ] {
            now += ms(gap_ms);
            assert_eq!(detector.has_missed_checks(now), gap_ms > 100);
            assert_eq!(detector.check(now, writing_ms.map(ms)), was_paused, "{gap_ms} {writing_ms:?}");
            assert_eq!(detector.disk_stalled_for, stalled_ms.map(ms), "{gap_ms} {writing_ms:?}");
        }
    }
}
