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
        current.max(self.level_proposed.load(Ordering::Relaxed))
    }

    /// Proposes a higher feature level if every member supports it. Must be called periodically on the leader.
    /// `logged_blocker` keeps the last warning between the calls, so that each warning is logged once.
    pub(crate) async fn raise_feature_level<T>(
        &self,
        logged_blocker: &mut Option<UpgradeBlocked>,
        propose: impl AsyncFnOnce(Command) -> T,
    ) {
        let meta = self.context.state.published.summary().meta;
        let own_max = self.context.config.feature_max;
        if own_max <= meta.feature_level {
            return;
        }
        // No node may join between the answers of the members and the commit.
        let Ok(_one_at_a_time) = self.change_lock.try_lock() else { return };
        let Some(metrics) = self.context.metrics() else { return };
        if metrics.state != ServerState::Leader || is_newly_elected(&metrics) {
            return;
        }
        let mut others = Vec::new();
        for answer in self.ask_members(&metrics).await {
            let feature_max = answer.status.map(|status| status.feature_max);
            others.push(MemberSupport { name: answer.member.name, feature_max });
        }
        match level_to_propose(meta.feature_level, own_max, &others) {
            Ok(None) => {}
            Ok(Some(level)) => {
                if self.level_proposed.fetch_max(level, Ordering::Relaxed) < level {
                    tracing::info!(level, from = meta.feature_level, "raising the feature level");
                }
                propose(Command::ClusterMeta(ClusterMeta { feature_level: level, ..meta })).await;
            }
            Err(blocked) if logged_blocker.as_ref() != Some(&blocked) => {
                tracing::warn!("{blocked}");
                *logged_blocker = Some(blocked);
            }
            Err(_) => {}
        }
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "a test that cannot go on panics")]
mod tests;
