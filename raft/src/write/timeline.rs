//! The times at which a write passes its stages, for traces. The leader measures each log entry and returns durations.
//! The node that received the write converts them to times on its own clock.
//!
//! The stages are `queue` (waiting on this node), `leader` (reaching the leader and waiting there), `commit` and
//! `apply`.

use parking_lot::Mutex;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Durations on the leader.
#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct LeaderTimes {
    /// From the proposal of the log entry until a quorum has stored it.
    pub(crate) commit: Duration,
    /// From then until the leader has applied it.
    pub(crate) apply: Duration,
}

/// The beginning of a stage, which ends when the next stage begins.
#[derive(Copy, Clone, Debug)]
struct Stage {
    name: &'static str,
    start: Instant,
}

/// The progress of one write, shared by all clones. If the write is split into several batches, the timeline shows the
/// batch that made progress last.
#[derive(Clone, Debug, Default)]
pub struct Timeline(Arc<Mutex<Vec<Stage>>>);

impl Timeline {
    /// Records that the write has left the queue of this node.
    pub(super) fn sent(&self, at: Instant) {
        *self.0.lock() = vec![Stage { name: "leader", start: at }];
    }

    /// Records the answer of the leader. Its durations are counted back from the end of the `call`, at most to its
    /// start. The time on the network therefore counts toward the `leader` stage.
    pub(super) fn committed(&self, call: Range<Instant>, times: LeaderTimes) {
        let count_back = |end: Instant, duration: Duration| end - duration.min(end.duration_since(call.start));
        let committed_at = count_back(call.end, times.apply);
        let proposed_at = count_back(committed_at, times.commit);
        *self.0.lock() = vec![
            Stage { name: "leader", start: call.start },
            Stage { name: "commit", start: proposed_at },
            Stage { name: "apply", start: committed_at },
        ];
    }

    /// Divides the time of the `whole` write into the stages that it has reached, with their names.
    pub fn stages(&self, whole: Range<Instant>) -> Vec<(&'static str, Range<Instant>)> {
        let mut stages = Vec::new();
        let mut current = Stage { name: "queue", start: whole.start };
        for &next in self.0.lock().iter() {
            stages.push((current.name, current.start..next.start));
            current = next;
        }
        stages.push((current.name, current.start..whole.end));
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
