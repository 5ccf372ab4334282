//! Error message for an operator while the cluster has no leader: the last known leader, and what to do.

use crate::context::Context;
use std::fmt;

/// The last leader that a node knew.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum LastLeader {
    /// None since its start.
    Unknown,
    /// The node itself. It no longer has a quorum.
    ThisNode,
    /// Another member.
    Other {
        /// Name and id.
        member: String,
        /// Address of its node port.
        addr: String,
        /// Time since the last contact.
        last_contact_ms: u64,
    },
}

/// The message.
#[derive(Debug)]
pub(crate) struct NoLeaderMessage<'a> {
    pub(crate) node_name: &'a str,
    pub(crate) term: u64,
    pub(crate) last: LastLeader,
}

impl fmt::Display for NoLeaderMessage<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { node_name, term, last } = self;
        write!(f, "there is no leader now (term {term}), so nothing can be changed: ")?;
        match last {
            LastLeader::Unknown => write!(f, "{node_name} has had no contact with a leader since it started"),
            LastLeader::ThisNode => write!(f, "{node_name} itself was the last leader, and no quorum answers it"),
            LastLeader::Other { member, addr, last_contact_ms } => {
                let silent = *last_contact_ms as f64 / 1_000.0;
                write!(
                    f,
                    "{member} at {addr} was the last leader, and {node_name} has not heard from it for {silent:.1} s"
                )
            }
        }?;
        f.write_str(
            ". A quorum of the voters elects a leader automatically: `prefixd ctl status` shows what prevents the \
             election. If the quorum is permanently lost, stop the remaining nodes and run `prefixd recover \
             --data-dir DIR --lost NAMES` on the node with the longest log",
        )
    }
}

/// The message; `None` if this node belongs to no cluster.
pub(crate) fn no_leader_message(context: &Context) -> Option<String> {
    let metrics = context.metrics()?;
    let last = match context.last_known_leader() {
        None => LastLeader::Unknown,
        Some(id) if id == metrics.id => LastLeader::ThisNode,
        Some(id) => {
            let node = metrics.membership_config.membership().get_node(&id);
            let name = node.map_or("a former member", |node| node.name.as_str());
            let addr = context.addr_of(&metrics, id).filter(|addr| !addr.is_empty());
            LastLeader::Other {
                member: format!("{name} ({id:016x})"),
                addr: addr.unwrap_or_else(|| "an unknown address".into()),
                last_contact_ms: context.stale_ms(),
            }
        }
    };
    Some(NoLeaderMessage { node_name: &context.config.node_name, term: metrics.current_term, last }.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_the_last_leader_and_what_to_do() {
        let other = LastLeader::Other {
            member: "n1 (000000000000000b)".into(),
            addr: "n1:9091".into(),
            last_contact_ms: 12_340,
        };
        let rows = [
            (LastLeader::Unknown, "n0 has had no contact with a leader since it started."),
            (LastLeader::ThisNode, "n0 itself was the last leader, and no quorum answers it."),
            (other, "n1 (000000000000000b) at n1:9091 was the last leader, and n0 has not heard from it for 12.3 s."),
        ];
        for (last, part) in rows {
            let said = NoLeaderMessage { node_name: "n0", term: 7, last }.to_string();
            assert!(said.starts_with("there is no leader now (term 7), so nothing can be changed: "), "{said}");
            for part in [part, "prefixd ctl status", "prefixd recover"] {
                assert!(said.contains(part), "{part}: {said}");
            }
        }
    }
}
