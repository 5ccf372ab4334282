//! Decides which nodes a call tries, and when. It does no IO. The rules are in `docs/contributing/client-failover.md`.
//!
//! A call tries the nodes in *rounds*. It starts the next attempt when a node fails, gives a stale answer, or is silent
//! for the current delay. Nodes are identified by their ids.

use crate::health::{CallKind, MIN_HEDGE_DELAY, NodeHealth};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// Highest staleness of a fresh answer. All nodes come close to it during an election.
const MAX_FRESH: Duration = Duration::from_millis(1_500);

/// Attempts of one call. The caller starts those that [`Attempts::next_node`] names, and reports their outcomes.
pub(crate) struct Attempts<'a> {
    health: &'a NodeHealth,
    started: Instant,
    /// The deadline. It is shortened when the call has an answer, or no node is left to try.
    ends_at: Instant,
    /// Time to wait for a silent node. It doubles with each silent node.
    delay: Duration,
    count: u32,
    max_count: u32,
    /// Earliest start of the next attempt.
    next_at: Instant,
    /// Nodes that this round hasn't called yet.
    queue: Vec<usize>,
    /// The [`NodeHealth::version`] from which the queue was built.
    nodes_version: u64,
    /// An unhealthy node that this call tries first, to find out whether it has recovered.
    probe: Option<usize>,
    /// Start of each running attempt, by node.
    running: BTreeMap<usize, Instant>,
    /// Node whose delay ends at `next_at`.
    awaited: Option<usize>,
    /// The freshest answer so far.
    best: Option<Answer>,
}

#[derive(Clone, Copy)]
struct Answer {
    node: usize,
    staleness: Duration,
}

impl<'a> Attempts<'a> {
    pub(crate) fn new(
        health: &'a NodeHealth,
        preferred: Option<usize>,
        now: Instant,
        deadline: Instant,
        max_count: u32,
    ) -> Self {
        let nodes_version = health.version();
        let mut queue = health.order(preferred);
        let probe = health.take_probe(now);
        if let Some(probe) = probe {
            queue.retain(|node| *node != probe);
            queue.insert(0, probe);
        }
        Self {
            health,
            started: now,
            ends_at: deadline,
            delay: health.delay(),
            count: 0,
            max_count: max_count.max(1),
            next_at: now,
            queue,
            nodes_version,
            probe,
            running: BTreeMap::new(),
            awaited: None,
            best: None,
        }
    }

    /// Number of attempts so far.
    pub(crate) fn count(&self) -> u32 {
        self.count
    }

    /// Returns true if the latest attempt follows one that is still running, or that has been answered.
    pub(crate) fn is_repeat(&self) -> bool {
        self.running.len() > 1 || self.best.is_some()
    }

    /// Returns true if the call must end, with its best answer or with an error.
    pub(crate) fn is_over(&self, now: Instant) -> bool {
        now >= self.ends_at
    }

    /// Time until which the caller waits for an outcome before it calls [`Attempts::next_node`] again.
    pub(crate) fn wake_at(&self) -> Instant {
        self.next_at.min(self.ends_at)
    }

    /// Returns the node to call now, if any. The caller cancels the previous attempt of a [`CallKind::Write`].
    pub(crate) fn next_node(&mut self, now: Instant) -> Option<usize> {
        if now < self.next_at {
            return None;
        }
        if let Some(silent) = self.awaited.take() {
            self.health.avoid(silent, now, None);
            if self.probe != Some(silent) {
                self.delay = self.delay.saturating_mul(2);
            }
        }
        self.update_queue(now);
        if self.queue.is_empty() || self.count >= self.max_count {
            // A name may resolve to another node in the meantime.
            self.next_at = now + MIN_HEDGE_DELAY;
            if !self.running.keys().any(|node| self.may_improve(*node, now)) {
                self.ends_at = now;
            }
            return None;
        }
        let time_per_node = (self.ends_at - now) / u32::try_from(self.queue.len()).unwrap_or(u32::MAX);
        let node = self.queue.remove(0);
        let mut delay = if self.probe == Some(node) { MIN_HEDGE_DELAY } else { self.delay };
        if self.health.kind == CallKind::Write {
            self.running.clear();
        } else {
            delay = delay.min(time_per_node);
        }
        self.running.insert(node, now);
        self.awaited = Some(node);
        self.next_at = now + delay;
        self.count += 1;
        Some(node)
    }

    /// Records an answer. Returns true if it is the freshest one so far.
    pub(crate) fn answered(&mut self, node: usize, staleness: Duration, now: Instant) -> bool {
        if staleness <= MAX_FRESH {
            self.health.restore(node);
            if let Some(started) = self.running.get(&node) {
                self.health.adapt_delay(now - *started);
            }
            self.ends_at = now;
        } else {
            self.health.avoid(node, now, Some(staleness));
            if self.best.is_none() {
                // The caller must still have time to use the stale answer.
                self.ends_at = now + self.ends_at.saturating_duration_since(now) / 2;
            }
        }
        self.end_attempt(node, now);
        if self.best.is_some_and(|best| best.staleness <= staleness) {
            return false;
        }
        self.best = Some(Answer { node, staleness });
        true
    }

    /// Records a failure after which another node may answer. The next attempt starts after `pause`.
    pub(crate) fn failed(&mut self, node: usize, now: Instant, pause: Duration) {
        self.health.avoid(node, now, None);
        self.end_attempt(node, now + pause);
        let has_next = self.next_at < self.ends_at && self.count < self.max_count;
        if self.running.is_empty() && !has_next {
            self.ends_at = now;
        }
    }

    /// Ends a call without an answer. Returns a node that was still silent.
    pub(crate) fn give_up(&self, now: Instant) -> Option<usize> {
        let silent = *self.running.keys().next()?;
        for node in self.running.keys() {
            self.health.avoid(*node, now, None);
        }
        self.health.adapt_delay(now - self.started);
        Some(silent)
    }

    /// Removes a running attempt, and schedules the next attempt unless the call is waiting for another node.
    fn end_attempt(&mut self, node: usize, next_at: Instant) {
        self.running.remove(&node);
        if self.awaited.is_none_or(|awaited| awaited == node) {
            self.awaited = None;
            self.next_at = next_at;
        }
    }

    /// Begins another round if the nodes have changed, or if a round has ended without an answer. If the call has a
    /// stale answer, drops the nodes without a better one.
    fn update_queue(&mut self, now: Instant) {
        let nodes_version = self.health.version();
        let best = self.best.map(|best| best.node);
        if nodes_version != self.nodes_version || (self.queue.is_empty() && best.is_none()) {
            self.nodes_version = nodes_version;
            self.queue = self.health.order(None);
            self.queue.retain(|node| !self.running.contains_key(node) && Some(*node) != best);
        }
        if best.is_some() {
            self.queue = self.queue.iter().copied().filter(|node| self.may_improve(*node, now)).collect();
        }
    }

    /// Returns true if the call has no answer yet, or `node` may give a fresher answer.
    fn may_improve(&self, node: usize, now: Instant) -> bool {
        self.best.is_none_or(|best| self.health.may_be_fresher(node, best.node, now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(milliseconds: u64) -> Duration {
        Duration::from_millis(milliseconds)
    }

    #[test]
    fn a_short_deadline_leaves_time_for_each_node() {
        let health = NodeHealth::new(CallKind::Read, 3, 0);
        let start = Instant::now();
        let mut attempts = Attempts::new(&health, None, start, start + ms(30), 100);
        for (node, at) in [(0, 0), (1, 10), (2, 20)] {
            assert_eq!(attempts.wake_at(), start + ms(at));
            assert_eq!(attempts.next_node(start + ms(at)), Some(node));
        }
    }

    #[test]
    fn a_stale_answer_does_not_wait_for_a_node_that_keeps_failing() {
        let health = NodeHealth::new(CallKind::Read, 2, 0);
        let start = Instant::now();
        let now = start + ms(1_000);
        health.avoid(1, start, None);
        health.avoid(1, now, None);
        let mut attempts = Attempts::new(&health, None, now, now + ms(2_000), 100);
        assert_eq!(attempts.next_node(now), Some(0));
        assert!(attempts.answered(0, ms(5_000), now));
        assert_eq!(attempts.next_node(now), None);
        assert!(attempts.is_over(now));
    }
}
