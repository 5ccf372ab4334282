//! Timestamps of commands, in cluster time. After an election the leader first reads the wall clocks of the other
//! voters, so that a slow clock, or a cluster that was stopped for an hour, catches up at once, and a fast clock
//! doesn't move the cluster ahead.

use crate::state::cluster_clock::ClusterTimeSource;
use crate::state::published::Published;
use tokio::sync::Mutex;

/// Clocks that the timestamps are computed from.
pub(crate) trait Clocks {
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
        // Without a quorum of clocks, cluster time continues without the step, and the next command tries again.
        if leader_term.time_source.wants_median()
            && let Some(median_us) = node.median_wall_clock().await
        {
            leader_term.time_source.set_median(median_us, node.published().mono_us());
        }
        leader_term.time_source.stamp(node.wall_us(), node.published().mono_us())
    }
}
