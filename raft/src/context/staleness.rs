//! Measures the *staleness* of this node: the time since its applied index was the leader's commit index.
//!
//! A [`CommitPoint`] pairs a moment with the commit index at that moment. Once the node has applied that index, the
//! node is *current* as of that moment. The leader creates a commit point when a quorum acknowledges it. Other nodes
//! receive commit points in the answers to their own calls, and count the age from the start of the call. The staleness
//! is therefore an upper bound, whatever delays the answer.
//!
//! Appends carry the commit index too, but no time. They may have waited in a socket, or come from a deposed leader.

use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// Staleness in milliseconds of a node that hasn't been current since its start. It is the largest value, and fits a
/// signed 32-bit integer.
pub const UNKNOWN_STALE_MS: u64 = 2_147_483_647;

/// Maximum number of commit points that wait for their index to be applied.
const MAX_PENDING: usize = 1_024;
/// Value of [`Staleness::current_at_us`] before the node was current.
const NEVER: i64 = i64::MIN;
/// Value of [`Staleness::current_at_us`] while no other node can be ahead.
const ALWAYS: i64 = i64::MAX;

/// Every entry that was committed before `at` has a log index of at most `index`.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) struct CommitPoint {
    pub(crate) at: Instant,
    pub(crate) index: u64,
}

/// The staleness of a node.
pub(crate) struct Staleness {
    origin: Instant,
    /// Latest moment at which the node was current, in microseconds since `origin`, or [`NEVER`] or [`ALWAYS`]. It is
    /// one atomic so that reading the staleness takes no lock.
    current_at_us: AtomicI64,
    points: Mutex<CommitPoints>,
}

#[derive(Default)]
struct CommitPoints {
    /// The latest commit point whose index is applied.
    reached: Option<CommitPoint>,
    /// Later commit points, ascending in time and in index.
    pending: VecDeque<CommitPoint>,
}

impl CommitPoints {
    fn latest(&self) -> Option<CommitPoint> {
        self.pending.back().copied().or(self.reached)
    }
}

impl Staleness {
    pub(crate) fn new(now: Instant) -> Self {
        Self { origin: now, current_at_us: AtomicI64::new(NEVER), points: Mutex::default() }
    }

    /// Returns the staleness in milliseconds, at most [`UNKNOWN_STALE_MS`]. Takes no lock.
    pub(crate) fn millis(&self, now: Instant) -> u64 {
        // The result saturates: `NEVER` yields the maximum, and `ALWAYS` a negative time, which becomes 0.
        let stale_us = self.offset_us(now).saturating_sub(self.current_at_us.load(Ordering::Acquire));
        u64::try_from(stale_us / 1_000).unwrap_or(0).min(UNKNOWN_STALE_MS)
    }

    /// The latest commit point, whether or not its index is applied.
    pub(crate) fn latest(&self) -> Option<CommitPoint> {
        self.points.lock().latest()
    }

    /// Remembers a commit point, unless a later one is known.
    pub(crate) fn record(&self, point: CommitPoint) {
        let mut points = self.points.lock();
        if points.latest().is_some_and(|latest| latest.at >= point.at) {
            return;
        }
        let pending = &mut points.pending;
        // An earlier point with the same or a higher index is redundant, because the new point is reached no later.
        while pending.back().is_some_and(|last| last.index >= point.index) {
            pending.pop_back();
        }
        if pending.len() >= MAX_PENDING {
            pending.pop_back();
        }
        pending.push_back(point);
    }

    /// Updates the staleness with the applied log index.
    pub(crate) fn advance(&self, applied: u64) {
        let mut points = self.points.lock();
        while points.pending.front().is_some_and(|next| next.index <= applied) {
            points.reached = points.pending.pop_front();
        }
        let current_at_us = points.reached.map_or(NEVER, |reached| self.offset_us(reached.at));
        self.current_at_us.store(current_at_us, Ordering::Release);
    }

    /// Holds the staleness at 0 until the next [`Staleness::advance`].
    pub(crate) fn hold_at_zero(&self) {
        self.current_at_us.store(ALWAYS, Ordering::Release);
    }

    /// Microseconds from the origin to a moment; negative for an earlier moment.
    fn offset_us(&self, at: Instant) -> i64 {
        let micros = |duration: Duration| i64::try_from(duration.as_micros()).unwrap_or(i64::MAX);
        match at.checked_duration_since(self.origin) {
            Some(after) => micros(after),
            None => -micros(self.origin - at),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn is_unknown_until_a_commit_point_is_applied() {
        let start = Instant::now();
        let staleness = Staleness::new(start + ms(500));
        staleness.advance(7);
        assert_eq!(staleness.millis(start + ms(500)), UNKNOWN_STALE_MS);
        staleness.record(CommitPoint { at: start, index: 100 });
        staleness.record(CommitPoint { at: start + ms(30_000), index: 200 });
        staleness.advance(99);
        assert_eq!(staleness.millis(start + ms(30_000)), UNKNOWN_STALE_MS);
        staleness.advance(100);
        assert_eq!(staleness.millis(start + ms(39_000)), 39_000);
        staleness.advance(200);
        assert_eq!(staleness.millis(start + ms(39_000)), 9_000);
        // An answer that was delayed changes nothing.
        staleness.record(CommitPoint { at: start + ms(1_000), index: 100 });
        staleness.advance(200);
        assert_eq!(staleness.millis(start + ms(39_000)), 9_000);
    }

    #[test]
    fn stays_small_on_a_node_that_is_always_one_entry_behind() {
        let start = Instant::now();
        let staleness = Staleness::new(start);
        staleness.record(CommitPoint { at: start, index: 0 });
        for index in 1..100 {
            let now = start + ms(index * 250);
            staleness.record(CommitPoint { at: now, index });
            staleness.advance(index - 1);
            assert_eq!(staleness.millis(now), 250);
        }
    }

    #[test]
    fn keeps_the_latest_of_too_many_commit_points() {
        let start = Instant::now();
        let staleness = Staleness::new(start);
        for index in 1..=5_000 {
            staleness.record(CommitPoint { at: start + ms(index), index });
        }
        assert_eq!(staleness.points.lock().pending.len(), MAX_PENDING);
        staleness.advance(5_000);
        assert_eq!(staleness.millis(start + ms(5_000)), 0);
    }
}
