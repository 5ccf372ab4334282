//! Timestamps of commands, in cluster time. After an election the leader first reads the wall clocks of the other
//! voters, so that a slow clock, or a cluster that was stopped for an hour, catches up at once, and a fast clock
//! doesn't move the cluster ahead.

use crate::runtime::Runtime;
use crate::state::cluster_clock::ClusterTimeSource;
use crate::state::published::Published;
use crate::write::submitter::BACKOFF;
use tokio::sync::Mutex;

/// Clocks that the timestamps are computed from.
pub(crate) trait Clocks: Runtime {
    /// Current term.
    fn term(&self) -> u64;
    /// Source of the cluster time and the monotonic clock.
    fn published(&self) -> &Published;
    /// Wall clock towards which the cluster time is slewed.
    fn wall_us(&self) -> u64;
    /// Median wall clock of the voters that answer, including this node; `None` if fewer than a quorum answer.
    fn median_wall_clock(&self) -> impl Future<Output = Option<u64>> + Send;
}

/// Creates timestamps. The lock is held while the voters are asked, so that no timestamp precedes their answer.
#[derive(Default)]
pub(crate) struct Timestamps {
    leader_term: Mutex<LeaderTerm>,
}

/// The clock of the latest term in which this node has proposed a command.
#[derive(Default)]
struct LeaderTerm {
    /// Term that `time_source` was created in. Raft's initial term, 0, has no leader.
    term: u64,
    time_source: ClusterTimeSource,
}

impl Timestamps {
    /// Returns the timestamp for a command that is proposed now.
    pub(crate) async fn next(&self, node: &impl Clocks) -> u64 {
        let mut leader_term = self.leader_term.lock().await;
        let term = node.term();
        if leader_term.term != term {
            let published = node.published();
            let time_source = ClusterTimeSource::new(published.now_us(), published.mono_us());
            *leader_term = LeaderTerm { term, time_source };
        }
        leader_term.catch_up(node).await;
        leader_term.time_source.stamp(node.wall_us(), node.published().mono_us())
    }
}

impl LeaderTerm {
    /// Steps the clock forward to the median of the voters, once in a term.
    async fn catch_up(&mut self, node: &impl Clocks) {
        let mut backoff = BACKOFF;
        while self.time_source.wants_median() && node.term() == self.term {
            if let Some(median_us) = node.median_wall_clock().await {
                self.time_source.set_median(median_us, node.published().mono_us());
                return;
            }
            let has_cluster_time = node.published().now_us() > 0;
            if has_cluster_time {
                // Cluster time continues without the step; the next command tries again.
                return;
            }
            // A new cluster must not start at the Unix epoch. Waiting costs nothing: a commit needs a quorum too.
            node.sleep(backoff.pause(node.random_fraction())).await;
        }
    }
}
