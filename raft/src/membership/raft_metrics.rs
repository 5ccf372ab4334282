//! Membership as shown by the metrics of openraft.

use crate::types::{TypeConfig, members_to_wire};
use openraft::{Instant as _, RaftMetrics};
use prefixd_proto::node as wire;
use std::time::Duration;

/// True while the effective membership is joint or not committed.
pub(crate) fn is_changing(metrics: &RaftMetrics<TypeConfig>) -> bool {
    let effective = &metrics.membership_config;
    effective.membership().get_joint_config().len() > 1
        || effective.log_id() != metrics.committed_membership_config.log_id()
}

/// True until the leader has applied an entry of its own term. Until then, its state may lack committed entries, such
/// as a higher feature level.
pub(crate) fn is_newly_elected(metrics: &RaftMetrics<TypeConfig>) -> bool {
    metrics.last_applied.as_ref().is_none_or(|id| id.committed_leader_id().term != metrics.current_term)
}

/// The members that this node lists in its status for peers. A learner is omitted until its addition is committed,
/// because a listed node considers itself a member, and the next leader could undo the addition.
pub(crate) fn announced_members(metrics: &RaftMetrics<TypeConfig>) -> Vec<wire::Member> {
    let committed = metrics.committed_membership_config.membership();
    let mut members = members_to_wire(metrics.membership_config.membership());
    members.retain(|member| member.voter || committed.get_node(&member.node_id).is_some());
    members
}

/// Ids of this node and of the members that answered a heartbeat within `max_silence`.
pub(crate) fn reachable_ids(metrics: &RaftMetrics<TypeConfig>, max_silence: Duration) -> Vec<u64> {
    let heartbeats = metrics.heartbeat.iter().flatten();
    heartbeats
        .filter(|(_, at)| at.as_ref().is_some_and(|at| at.elapsed() <= max_silence))
        .map(|(id, _)| *id)
        .chain([metrics.id])
        .collect()
}

/// Last log index known to be on a member's disk.
pub(crate) fn matched(metrics: &RaftMetrics<TypeConfig>, id: u64) -> Option<u64> {
    metrics.replication.as_ref()?.get(&id)?.as_ref().map(|pos| pos.index())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{MemberNode, Membership, StoredMembership, TypeConfig};
    use std::collections::{BTreeMap, BTreeSet};
    use std::sync::Arc;

    /// A membership of the nodes 1 to `nodes`, of which 1 to `voters` are voters.
    fn stored(voters: u64, nodes: u64) -> Arc<StoredMembership> {
        let named: BTreeMap<u64, MemberNode> =
            (1..=nodes).map(|id| (id, MemberNode { name: format!("n{id}"), addr: String::new() })).collect();
        let voters: BTreeSet<u64> = (1..=voters).collect();
        Arc::new(StoredMembership::new(None, Membership::new(vec![voters], named).unwrap()))
    }

    #[test]
    fn announces_learners_once_they_are_committed() {
        let mut metrics = RaftMetrics::<TypeConfig>::new_initial(1);
        let empty = Arc::<StoredMembership>::default;
        for (committed, effective, announced) in [
            (empty(), empty(), vec![]),
            // The founders must find themselves in the list before anything can be committed.
            (empty(), stored(3, 3), vec![1, 2, 3]),
            (stored(3, 3), stored(3, 4), vec![1, 2, 3]),
            (stored(3, 4), stored(3, 4), vec![1, 2, 3, 4]),
            (stored(3, 4), stored(4, 4), vec![1, 2, 3, 4]),
        ] {
            metrics.committed_membership_config = committed;
            metrics.membership_config = effective;
            let ids: Vec<u64> = announced_members(&metrics).iter().map(|member| member.node_id).collect();
            assert_eq!(ids, announced, "{metrics}");
        }
    }
}
