//! Detects and logs stalls of this node, and tells slow disks from a paused process; to its peers both look like a
//! node that doesn't answer. It takes no action: Raft continues with the nodes that answer.

use crate::disk::storage::Storage;
use crate::runtime::Ticker;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// Pause between two checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Stall that began or ended.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum StallEvent {
    /// A log write has been in progress for this long.
    DiskStalled(Duration),
    /// The slow writes have ended; the longest took at least this long.
    DiskRecovered(Duration),
    /// The whole process didn't run for this long.
    ProcessStalled(Duration),
}

/// State of the detection. It reads no clock.
struct StallDetector {
    /// Shortest stall that is reported: the shortest election timeout, after which other nodes may hold an election.
    limit: Duration,
    last_check: Instant,
    /// Longest write of the current disk stall; `None` outside a stall.
    disk_stalled_for: Option<Duration>,
}

impl StallDetector {
    fn new(limit: Duration, now: Instant) -> Self {
        Self { limit, last_check: now, disk_stalled_for: None }
    }

    /// Must be called every [`CHECK_INTERVAL`]. `writing_for` is the duration of the log write in progress.
    fn check(&mut self, now: Instant, writing_for: Option<Duration>) -> Option<StallEvent> {
        let paused_for = now.saturating_duration_since(self.last_check).saturating_sub(CHECK_INTERVAL);
        self.last_check = now;
        if paused_for > self.limit {
            // The log's thread was paused too, so the duration of its write says nothing about the disk.
            return Some(StallEvent::ProcessStalled(paused_for));
        }
        let Some(stalled_for) = over_limit(writing_for, self.limit) else {
            return self.disk_stalled_for.take().map(StallEvent::DiskRecovered);
        };
        let is_new_stall = self.disk_stalled_for.is_none();
        self.disk_stalled_for = self.disk_stalled_for.max(Some(stalled_for));
        is_new_stall.then_some(StallEvent::DiskStalled(stalled_for))
    }
}

/// Duration of the current write, if it is too long.
fn over_limit(writing_for: Option<Duration>, limit: Duration) -> Option<Duration> {
    writing_for.filter(|writing_for| *writing_for > limit)
}

/// Describes a slow disk for operators; `None` if there is no problem.
pub(crate) fn describe_disk_stall(writing_for: Option<Duration>, limit: Duration) -> Option<String> {
    let stalled_for = over_limit(writing_for, limit)?;
    Some(format!("the disk is stalled: a write of the log has taken {:.1} s so far", stalled_for.as_secs_f64()))
}

/// Checks for stalls until the node stops.
pub(crate) async fn run(storage: Arc<Storage>) {
    let context = &storage.context;
    let mut ticker = Ticker::new(CHECK_INTERVAL, &context.stopping);
    let mut detector = StallDetector::new(context.config.timing.election_min, Instant::now());
    while ticker.tick().await {
        match detector.check(Instant::now(), storage.log.store().stats().writing_for) {
            None => {}
            Some(StallEvent::DiskStalled(so_far)) => tracing::warn!(
                ?so_far,
                "log write stalled: this node can't vote or accept entries until it is done; lookups continue"
            ),
            Some(StallEvent::DiskRecovered(longest)) => tracing::info!(?longest, "the stalled log write is done"),
            Some(StallEvent::ProcessStalled(paused_for)) => {
                storage.process_stalls.fetch_add(1, Ordering::Relaxed);
                tracing::warn!(?paused_for, "this process was paused or starved of CPU");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(1);

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn reports_a_stalled_disk_once_and_its_recovery() {
        let start = Instant::now();
        let mut detector = StallDetector::new(LIMIT, start);
        let writing = [
            (None, None),
            (Some(ms(900)), None),
            (Some(ms(1001)), Some(StallEvent::DiskStalled(ms(1001)))),
            (Some(ms(1100)), None),
            (Some(ms(9000)), None),
            (Some(ms(3)), Some(StallEvent::DiskRecovered(ms(9000)))),
            (Some(ms(1002)), Some(StallEvent::DiskStalled(ms(1002)))),
            (Some(ms(2002)), None),
            // The next write is slow as well, which counts as the same stall.
            (Some(ms(1500)), None),
            (None, Some(StallEvent::DiskRecovered(ms(2002)))),
            (None, None),
        ];
        for (n, (writing_for, found)) in (1u32..).zip(writing) {
            assert_eq!(detector.check(start + CHECK_INTERVAL * n, writing_for), found, "check {n}");
        }
    }

    #[test]
    fn reports_only_writes_over_the_limit() {
        assert_eq!(describe_disk_stall(None, LIMIT), None);
        assert_eq!(describe_disk_stall(Some(LIMIT), LIMIT), None);
        let message = describe_disk_stall(Some(ms(2_340)), LIMIT);
        assert_eq!(message.as_deref(), Some("the disk is stalled: a write of the log has taken 2.3 s so far"));
    }

    #[test]
    fn attributes_late_checks_to_the_process() {
        let start = Instant::now();
        let mut detector = StallDetector::new(LIMIT, start);
        let late = start + CHECK_INTERVAL + LIMIT;
        assert_eq!(detector.check(late, None), None, "a pause as long as the limit is not a stall");
        let later = late + CHECK_INTERVAL + ms(1200);
        assert_eq!(detector.check(later, Some(ms(1200))), Some(StallEvent::ProcessStalled(ms(1200))));
        // If the same write is still in progress, the disk is slow after all.
        let next = later + CHECK_INTERVAL;
        assert_eq!(detector.check(next, Some(ms(1300))), Some(StallEvent::DiskStalled(ms(1300))));
    }
}
