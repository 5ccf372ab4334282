//! Raises the feature level of the cluster once all members support a higher level.

use crate::membership::feature_level::{MemberSupport, UpgradeBlocked, level_to_propose};
use crate::membership::raft_metrics::is_newly_elected;
use crate::membership::state::MembershipState;
use openraft::ServerState;
use prefixd_index::command::{ClusterMeta, Command};
use std::sync::atomic::Ordering;

impl MembershipState {
    /// Returns the feature level that a joining node must support. A level that this node has proposed counts too,
    /// because it may still be committed.
    pub(crate) fn required_level(&self) -> u32 {
        let current = self.context.state.published.summary().meta.feature_level;
        current.max(self.min_join_level.load(Ordering::Relaxed))
    }

    /// Proposes a higher feature level if every member supports it. Must be called periodically on the leader.
    ///
    /// `Ok` doesn't mean that the level has risen: if this node can't propose now, or the proposal fails, the next
    /// call tries again. The result of `propose` is therefore ignored.
    pub(crate) async fn raise_feature_level<T>(
        &self,
        propose: impl AsyncFnOnce(Command) -> T,
    ) -> Result<(), UpgradeBlocked> {
        let meta = self.context.state.published.summary().meta;
        let own_max = self.context.config.feature_max;
        if own_max <= meta.feature_level {
            return Ok(());
        }
        // No node may join between the answers of the members and the commit.
        let Ok(_one_at_a_time) = self.change_lock.try_lock() else { return Ok(()) };
        let Some(metrics) = self.context.metrics() else { return Ok(()) };
        if metrics.state != ServerState::Leader || is_newly_elected(&metrics) {
            return Ok(());
        }
        let mut others = Vec::new();
        for answer in self.ask_members(&metrics).await {
            let feature_max = answer.status.map(|status| status.feature_max);
            others.push(MemberSupport { name: answer.member.name, feature_max });
        }
        if let Some(level) = level_to_propose(meta.feature_level, own_max, &others)? {
            if self.min_join_level.fetch_max(level, Ordering::Relaxed) < level {
                tracing::info!(level, from = meta.feature_level, "raising the feature level");
            }
            propose(Command::ClusterMeta(ClusterMeta { feature_level: level, ..meta })).await;
        }
        Ok(())
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "a test that cannot go on panics")]
mod tests;
