//! The times at which a write passes its stages, for traces. Writes share batches and log entries, so the leader returns
//! durations, and the node of the client describes each write afterwards.

use parking_lot::Mutex;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Durations on the leader. They are zero if its release doesn't measure them.
#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct LeaderTimes {
    /// From the proposal of the log entry until a quorum has stored it.
    pub(crate) commit: Duration,
    /// From then until the leader has applied it.
    pub(crate) apply: Duration,
}

/// The progress of one write. Clones share it. Of a write in several batches, it has the one that was changed last.
#[derive(Clone, Debug, Default)]
pub struct Timeline(Arc<Mutex<Vec<(&'static str, Instant)>>>);

impl Timeline {
    /// Records that the write has left the queue of this node.
    pub(super) fn sent(&self, at: Instant) {
        *self.0.lock() = vec![("leader", at)];
    }

    /// Records the answer of the leader.
    pub(super) fn committed(&self, call: Range<Instant>, times: LeaderTimes) {
        let before = |end: Instant, duration| end.checked_sub(duration).unwrap_or(call.start).max(call.start);
        let committed_at = before(call.end, times.apply);
        let proposed_at = before(committed_at, times.commit);
        *self.0.lock() = vec![("leader", call.start), ("commit", proposed_at), ("apply", committed_at)];
    }

    /// Divides the time of the whole write into the stages that it has reached: `queue`, `leader`, `commit` and `apply`.
    pub fn stages(&self, whole: Range<Instant>) -> Vec<(&'static str, Range<Instant>)> {
        let mut stages = Vec::new();
        let mut current = ("queue", whole.start);
        for &(name, start) in self.0.lock().iter() {
            stages.push((current.0, current.1..start));
            current = (name, start);
        }
        stages.push((current.0, current.1..whole.end));
        stages
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stages_divide_the_time_of_a_write() {
        let ms = Duration::from_millis;
        let start = Instant::now();
        let timeline = Timeline::default();
        let durations = || {
            let stages = timeline.stages(start..start + ms(100)).into_iter();
            Vec::from_iter(stages.map(|(name, time)| (name, (time.end - time.start).as_millis())))
        };
        timeline.sent(start + ms(10));
        assert_eq!(durations(), [("queue", 10), ("leader", 90)]);
        timeline.committed(start + ms(10)..start + ms(95), LeaderTimes { commit: ms(80), apply: ms(2) });
        assert_eq!(durations(), [("queue", 10), ("leader", 3), ("commit", 80), ("apply", 7)]);
    }
}
