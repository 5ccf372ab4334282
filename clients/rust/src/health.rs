//! Order in which the nodes are tried: healthy ones round-robin, then those that failed recently, the earliest failure
//! first.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// Recent failures of all nodes. Times are in milliseconds since any fixed moment.
pub(crate) struct NodeHealth {
    penalty_ends_ms: Vec<AtomicU64>,
    turn: AtomicUsize,
}

impl NodeHealth {
    /// Returns healthy nodes. `first` is the first one to be tried.
    pub(crate) fn new(nodes: usize, first: usize) -> Self {
        Self { penalty_ends_ms: (0..nodes).map(|_| AtomicU64::new(0)).collect(), turn: AtomicUsize::new(first) }
    }

    /// Returns the order in which the next call tries the nodes.
    pub(crate) fn order(&self, now_ms: u64) -> Vec<usize> {
        let nodes = self.penalty_ends_ms.len();
        let start = self.turn.fetch_add(1, Ordering::Relaxed) % nodes.max(1);
        let mut order: Vec<usize> = (start..nodes).chain(0..start).collect();
        order.sort_by_key(|&node| {
            let ends_ms = self.penalty_ends_ms[node].load(Ordering::Relaxed);
            if ends_ms > now_ms { ends_ms } else { 0 }
        });
        order
    }

    /// Records a failure of a node, which is tried after healthy ones until `penalty_ends_ms`.
    pub(crate) fn failed(&self, node: usize, penalty_ends_ms: u64) {
        self.penalty_ends_ms[node].store(penalty_ends_ms, Ordering::Relaxed);
    }

    /// Records a response of a node.
    pub(crate) fn answered(&self, node: usize) {
        self.penalty_ends_ms[node].store(0, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::NodeHealth;

    #[test]
    fn healthy_nodes_take_turns() {
        let health = NodeHealth::new(3, 1);
        assert_eq!(health.order(0), [1, 2, 0]);
        assert_eq!(health.order(0), [2, 0, 1]);
        assert_eq!(health.order(0), [0, 1, 2]);
    }

    #[test]
    fn a_failed_node_is_last_until_its_penalty_ends() {
        let health = NodeHealth::new(3, 0);
        health.failed(1, 100);
        assert_eq!(health.order(99), [0, 2, 1]);
        assert_eq!(health.order(99), [2, 0, 1]);
        assert_eq!(health.order(99), [2, 0, 1]);
        assert_eq!(health.order(100), [0, 1, 2]);
    }

    #[test]
    fn tries_the_earliest_failed_node_first() {
        let health = NodeHealth::new(3, 0);
        health.failed(0, 300);
        health.failed(1, 200);
        health.failed(2, 100);
        assert_eq!(health.order(0), [2, 1, 0]);
        health.answered(0);
        assert_eq!(health.order(0), [0, 2, 1]);
    }

    #[test]
    fn continues_after_the_counter_overflows() {
        let health = NodeHealth::new(3, usize::MAX);
        for _ in 0..3 {
            let mut order = health.order(0);
            order.sort_unstable();
            assert_eq!(order, [0, 1, 2], "every node, once");
        }
    }
}
