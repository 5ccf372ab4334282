//! Explains to an operator that the cluster has no leader.

use crate::context::Context;

/// Describes the last known leader and what to do. Returns `None` if this node belongs to no cluster.
pub(crate) fn no_leader_message(context: &Context) -> Option<String> {
    let metrics = context.metrics()?;
    let node_name = &context.config.node_name;
    let last_leader = match context.leader_contact().id {
        None => format!("{node_name} has had no contact with a leader since it started"),
        Some(id) if id == metrics.id => format!("{node_name} itself was the last leader, and no quorum answers it"),
        Some(id) => {
            let node = metrics.membership_config.membership().get_node(&id);
            let name = node.map_or("a former member", |node| node.name.as_str());
            // The address of a founder is empty until a leader has recorded it.
            let addr = context.addr_of(&metrics, id).filter(|addr| !addr.is_empty());
            let addr = addr.as_deref().unwrap_or("an unknown address");
            let silent_seconds = context.leader_silence().as_secs_f64();
            format!(
                "{name} ({id:016x}) at {addr} was the last leader, and {node_name} has not heard from it for \
                 {silent_seconds:.1} s"
            )
        }
    };
    Some(format!(
        "there is no leader now (term {}), so nothing can be changed: {last_leader}. A quorum of the voters elects a \
         leader automatically: `prefixd ctl status` shows what prevents the election. If the quorum is permanently \
         lost, run `prefixd ctl recover --yes` on a surviving node",
        metrics.current_term
    ))
}
