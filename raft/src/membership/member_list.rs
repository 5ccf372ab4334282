//! Lists the members from openraft's metrics, without calling them.

use crate::membership::raft_metrics::matched;
use crate::transport::channels::Dialer;
use crate::types::{TypeConfig, current_members};
use openraft::{Instant as _, RaftMetrics, ServerState};
use prefixd_proto::admin::MemberStatus;

/// Lists all members, sorted by name. The fields that only a member itself knows keep their defaults.
pub(crate) fn list_members(metrics: &RaftMetrics<TypeConfig>, dialer: &Dialer) -> Vec<MemberStatus> {
    let members = current_members(metrics).into_iter().map(|member| MemberStatus {
        lag: lag(metrics, member.node_id),
        heard_ms: heard_ms(metrics, member.node_id),
        node_id: member.node_id,
        node_addr: dialer.addr(&member.name, &member.addr),
        name: member.name,
        voter: member.voter,
        ..MemberStatus::default()
    });
    members.collect()
}

/// Number of log entries that a member lacks. Only the leader knows it.
fn lag(metrics: &RaftMetrics<TypeConfig>, id: u64) -> Option<u64> {
    if metrics.state != ServerState::Leader {
        return None;
    }
    if id == metrics.id {
        return Some(0);
    }
    if !metrics.replication.as_ref()?.contains_key(&id) {
        return None;
    }
    let matched = matched(metrics, id).unwrap_or(0);
    Some(metrics.last_log_index.unwrap_or(0).saturating_sub(matched))
}

/// Milliseconds since the leader's last contact with a member; 0 for the leader itself. Only the leader knows it.
fn heard_ms(metrics: &RaftMetrics<TypeConfig>, id: u64) -> Option<u64> {
    if id == metrics.id && metrics.state == ServerState::Leader {
        return Some(0);
    }
    let at = metrics.heartbeat.as_ref()?.get(&id)?.as_ref()?;
    Some(u64::try_from(at.elapsed().as_millis()).unwrap_or(u64::MAX))
}
