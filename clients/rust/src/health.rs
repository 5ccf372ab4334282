//! The health of the nodes as a client sees it, for one kind of call. The rules are in `docs/contributing/client-failover.md`.
//!
//! - A node is *avoided* after it has failed, was silent or gave a stale answer, until it gives a fresh answer.
//! - A *probe* is a call that tries an avoided node first, after that node's backoff.
//! - The *delay* is the time for which a call waits for a silent node before it tries the next node.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// Shortest delay of a read, and the delay after a probe.
pub(crate) const MIN_HEDGE_DELAY: Duration = Duration::from_millis(50);
const MAX_DELAY: Duration = Duration::from_secs(10);
const FIRST_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// Time for which a repeated failure of a node is assumed to last.
const RECHECK_AFTER: Duration = Duration::from_secs(1);

/// Kind of a call, with its own deadline and health of nodes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallKind {
    /// Call that needs no commit.
    Read,
    /// Write without a sequence number. A copy could be applied after a later write, so one attempt runs at a time.
    Write,
    /// Write that the cluster applies once and in order, however often it is sent.
    EngineReport,
}

impl CallKind {
    fn min_delay(self) -> Duration {
        match self {
            Self::Read => MIN_HEDGE_DELAY,
            Self::EngineReport => Duration::from_millis(250),
            Self::Write => Duration::from_millis(2_500),
        }
    }
}

/// Health of all nodes.
pub(crate) struct NodeHealth {
    pub(crate) kind: CallKind,
    state: Mutex<State>,
}

struct State {
    /// Health by the id of the node.
    nodes: BTreeMap<usize, NodeState>,
    /// Changes with the set of nodes.
    version: u64,
    /// The next call begins at the first node with at least this id.
    turn: usize,
    delay: Duration,
}

/// Health of one node. The default is a healthy node.
#[derive(Clone, Copy, Default)]
struct NodeState {
    /// Number of backoff periods since the last fresh answer.
    failures: u32,
    failed_at: Option<Instant>,
    /// End of the current backoff.
    probe_at: Option<Instant>,
    /// Time at which a stale node was last current; `None` for a node without an answer.
    current_at: Option<Instant>,
}

impl NodeState {
    fn is_avoided(&self) -> bool {
        self.failures > 0
    }

    fn is_backing_off(&self, now: Instant) -> bool {
        self.probe_at.is_some_and(|probe_at| now < probe_at)
    }

    fn back_off(&mut self, now: Instant) {
        let backoff = FIRST_BACKOFF.saturating_mul(2_u32.saturating_pow(self.failures));
        self.probe_at = Some(now + backoff.min(MAX_BACKOFF));
        self.failures = self.failures.saturating_add(1);
    }
}

impl State {
    /// Returns the health of a node. An unknown node counts as healthy.
    fn node(&self, id: usize) -> NodeState {
        self.nodes.get(&id).copied().unwrap_or_default()
    }
}

impl NodeHealth {
    /// Returns healthy nodes with the ids `0..count`. There must be at least one. `first` is the first one to be tried.
    pub(crate) fn new(kind: CallKind, count: usize, first: usize) -> Self {
        let nodes = (0..count).map(|id| (id, NodeState::default())).collect();
        let state = State { nodes, version: 0, turn: first, delay: kind.min_delay() };
        Self { kind, state: Mutex::new(state) }
    }

    /// Replaces the nodes, of which there must be at least one. A node that remains keeps its health and its turn.
    /// Otherwise the turn passes to `first`.
    pub(crate) fn set_nodes(&self, ids: &[usize], first: usize) {
        let mut state = self.lock();
        let nodes: BTreeMap<usize, NodeState> = ids.iter().map(|&id| (id, state.node(id))).collect();
        if nodes.keys().eq(state.nodes.keys()) {
            return;
        }
        if !nodes.contains_key(&state.turn) {
            state.turn = first;
        }
        state.nodes = nodes;
        state.version += 1;
    }

    /// Returns a number that changes with the set of nodes.
    pub(crate) fn version(&self) -> u64 {
        self.lock().version
    }

    /// Returns the nodes in the order of a call: healthy nodes, stale nodes by freshness, failed nodes. The
    /// healthy nodes begin with `preferred`, which doesn't use up a turn.
    pub(crate) fn order(&self, preferred: Option<usize>) -> Vec<usize> {
        let mut state = self.lock();
        let mut order: Vec<usize> =
            state.nodes.range(state.turn..).chain(state.nodes.range(..state.turn)).map(|(id, _)| *id).collect();
        order.sort_by_key(|&id| {
            let node = state.node(id);
            (node.is_avoided(), Reverse(node.current_at), node.failed_at)
        });
        if let Some(at) = order.iter().position(|id| Some(*id) == preferred && !state.node(*id).is_avoided()) {
            order[..=at].rotate_right(1);
            return order;
        }
        // Writes stay on one node, and other calls take turns.
        state.turn = if self.kind == CallKind::Write { order[0] } else { order[0] + 1 };
        order
    }

    /// Returns an avoided node whose backoff has ended, and starts its next backoff.
    pub(crate) fn take_probe(&self, now: Instant) -> Option<usize> {
        if self.kind == CallKind::Write {
            return None;
        }
        let mut state = self.lock();
        let (id, node) = state.nodes.iter_mut().find(|(_, node)| node.is_avoided() && !node.is_backing_off(now))?;
        node.back_off(now);
        Some(*id)
    }

    /// Marks a node as avoided. `staleness` is that of the node's answer, or `None` if it has failed or is silent.
    pub(crate) fn avoid(&self, id: usize, now: Instant, staleness: Option<Duration>) {
        let mut state = self.lock();
        let Some(node) = state.nodes.get_mut(&id) else { return };
        node.failed_at = Some(now);
        node.current_at = staleness.and_then(|staleness| now.checked_sub(staleness));
        if !node.is_backing_off(now) {
            node.back_off(now);
        }
    }

    /// Records a fresh answer.
    pub(crate) fn restore(&self, id: usize) {
        if let Some(node) = self.lock().nodes.get_mut(&id) {
            *node = NodeState::default();
        }
    }

    /// Returns false if the node `id` keeps failing, and is known to be no fresher than the node `than`.
    pub(crate) fn may_be_fresher(&self, id: usize, than: usize, now: Instant) -> bool {
        let state = self.lock();
        let node = state.node(id);
        let keeps_failing = node.failures > 1 && node.failed_at.is_some_and(|at| now < at + RECHECK_AFTER);
        !keeps_failing || node.current_at > state.node(than).current_at
    }

    /// Time for which a call waits for a node before it calls the next one.
    pub(crate) fn delay(&self) -> Duration {
        self.lock().delay
    }

    /// Moves the delay toward twice the duration of a call. One call at most doubles the delay, or lowers it by an
    /// eighth.
    pub(crate) fn adapt_delay(&self, duration: Duration) {
        let mut state = self.lock();
        let delay = duration.saturating_mul(2).clamp(state.delay * 7 / 8, state.delay * 2);
        state.delay = delay.clamp(self.kind.min_delay(), MAX_DELAY);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn healthy_nodes_take_turns_except_for_writes() {
        let reads = NodeHealth::new(CallKind::Read, 3, 1);
        assert_eq!([reads.order(None), reads.order(None), reads.order(None)], [[1, 2, 0], [2, 0, 1], [0, 1, 2]]);
        let writes = NodeHealth::new(CallKind::Write, 3, 1);
        assert_eq!([writes.order(None), writes.order(None)], [[1, 2, 0], [1, 2, 0]]);
    }

    #[test]
    fn stale_nodes_follow_healthy_nodes_and_precede_failed_nodes() {
        let health = NodeHealth::new(CallKind::Read, 4, 0);
        let now = Instant::now();
        health.avoid(0, now, None);
        health.avoid(1, now, Some(Duration::from_secs(9)));
        health.avoid(2, now, Some(Duration::from_secs(5)));
        assert_eq!(health.order(None), [3, 2, 1, 0]);
        health.restore(0);
        assert_eq!(health.order(None), [0, 3, 2, 1]);
    }

    #[test]
    fn the_backoff_of_a_node_doubles() {
        let health = NodeHealth::new(CallKind::Read, 2, 0);
        let start = Instant::now();
        health.avoid(1, start, None);
        let has_probe = |second: &u64| health.take_probe(start + Duration::from_secs(*second)) == Some(1);
        assert_eq!((0..100).filter(has_probe).collect::<Vec<u64>>(), [1, 3, 7, 15, 31, 61, 91]);
    }

    #[test]
    fn the_delay_follows_slow_calls_gradually() {
        let health = NodeHealth::new(CallKind::EngineReport, 2, 0);
        health.adapt_delay(Duration::from_secs(5));
        assert_eq!(health.delay(), Duration::from_millis(500));
        for _ in 0..5 {
            health.adapt_delay(Duration::from_secs(5));
        }
        assert_eq!(health.delay(), MAX_DELAY);
        for _ in 0..30 {
            health.adapt_delay(Duration::ZERO);
        }
        assert_eq!(health.delay(), Duration::from_millis(250));
    }
}
