//! Builds the list of `prefixd ctl member list`: Raft's view of each member, and the member's own status.

use crate::member::Member;
use crate::membership::admin_forwarding::{Leader, with_timeout};
use crate::membership::state::MembershipState;
use crate::runtime::resident_bytes;
use crate::types::current_members;
use prefixd_proto::admin as wire;
use prefixd_proto::node::{PeerStatusResponse, Progress};
use tokio::time::Instant;

impl MembershipState {
    /// The members as the leader sees them, else as this node does.
    pub(crate) async fn list_members(&self, forwarded: bool) -> wire::ListMembersResponse {
        let context = &self.context;
        if let (Leader::Other(_, addr), false) = (self.leader(), forwarded)
            && let Ok(mut client) = self.admin_client(&addr)
        {
            let limit = context.config.timing.election_max * 2;
            let request = with_timeout(wire::ListMembersRequest { forwarded: true }, limit);
            if let Ok(Ok(answer)) = tokio::time::timeout(limit, client.list_members(request)).await
                && answer.get_ref().from_leader
            {
                return self.with_own_polls(answer.into_inner());
            }
        }
        let statuses = match context.metrics() {
            Some(metrics) => self.ask_members(&metrics).await,
            None => Vec::new(),
        };
        self.describe_members(&statuses)
    }

    /// Adds the staleness and the cut links of the members that answer this node, but not the leader.
    fn with_own_polls(&self, mut list: wire::ListMembersResponse) -> wire::ListMembersResponse {
        for polled in self.polled_members().members {
            if let Some(row) = list.members.iter_mut().find(|row| row.node_id == polled.node_id && row.ready.is_none())
            {
                row.stale_ms = polled.stale_ms;
                row.cannot_call = polled.cannot_call;
            }
        }
        list
    }

    /// The members with their answers to this node's periodic polls.
    pub(crate) fn polled_members(&self) -> wire::ListMembersResponse {
        let context = &self.context;
        let addrs = context.peer_addrs();
        let members = context.metrics().map(|metrics| current_members(&metrics)).unwrap_or_default();
        let mut statuses = Vec::new();
        for member in members {
            let Some(addr) = addrs.get(&member.name) else { continue };
            let sample = context.peer_statuses.recent(addr).filter(|sample| sample.status.node_id == member.node_id);
            statuses.push((member, sample.map(|sample| PeerStatusResponse::clone(&sample.status))));
        }
        self.describe_members(&statuses)
    }

    /// Describes all members, given the answers of the other members.
    fn describe_members(&self, statuses: &[(Member, Option<PeerStatusResponse>)]) -> wire::ListMembersResponse {
        let context = &self.context;
        let cluster_id =
            self.bootstrap_state.state().cluster_id.map(|id| id.to_be_bytes().to_vec()).unwrap_or_default();
        let mut members = self.members();
        if let Some(metrics) = context.metrics() {
            for row in &mut members {
                if row.node_id == metrics.id {
                    row.release = env!("CARGO_PKG_VERSION").into();
                    row.feature_max = Some(context.config.feature_max);
                    row.ready = Some(context.readiness().0);
                    row.resident_bytes = resident_bytes();
                    row.low_disk_space = context.disk_space.problem().is_some();
                    row.cannot_call = context.running_peers.not_answering(Instant::now());
                    add_progress(row, &context.progress());
                }
                let status = statuses.iter().find(|(member, _)| member.node_id == row.node_id);
                if let Some((_, None)) = status
                    && let Some(other) = context.peer_statuses.recent(&row.node_addr)
                    && other.status.node_id != row.node_id
                {
                    row.wrong_disk = wrong_disk(&other.status, &cluster_id).into();
                }
                if let Some((_, None)) = status {
                    row.unreachable = row.wrong_disk.is_empty() && !context.peer_statuses.is_refusing(&row.node_addr);
                }
                if let Some((_, Some(status))) = status {
                    row.low_disk_space = status.low_disk_space;
                    row.release.clone_from(&status.release);
                    row.feature_max = Some(status.feature_max);
                    row.ready = Some(status.ready);
                    row.resident_bytes = Some(status.resident_bytes).filter(|bytes| *bytes > 0);
                    row.cannot_call.clone_from(&status.cannot_call);
                    if let Some(progress) = &status.progress {
                        add_progress(row, progress);
                    }
                }
            }
        }
        wire::ListMembersResponse {
            members,
            leader: context.reachable_leader(),
            term: context.term(),
            cluster_id,
            seen_by: context.config.node_name.clone(),
            from_leader: context.is_leader(),
            feature_level: context.state.published.summary().meta.feature_level,
        }
    }
}

fn add_progress(member: &mut wire::MemberStatus, progress: &Progress) {
    member.stale_ms = Some(progress.stale_ms);
    member.write_time_us = progress.write_time_us;
    member.write_pending_us = progress.write_pending_us;
}

/// Reason why the node that answers at a member's address isn't the member.
fn wrong_disk(other: &PeerStatusResponse, cluster_id: &[u8]) -> &'static str {
    match other.cluster_id.as_ref() {
        [] => "runs with an empty disk",
        id if id == cluster_id => "runs with another disk",
        _ => "belongs to another cluster",
    }
}
