//! Detects that the peers of this node form another cluster. Does no IO.
//!
//! This happens when a node is restored from a backup while its old cluster is still running. Both would accept writes
//! that the other doesn't know.

use crate::finding_codes as codes;
use crate::membership::removal::PeerView;
use prefixd_proto::finding::{Finding, Severity};
use std::collections::BTreeMap;

/// Returns an explanation for the operator if this member of `cluster_id` must not serve, because the largest other
/// cluster has a leader and more nodes of `--peers` than this node's cluster. `views` must exclude this node.
pub fn detect_other_cluster(cluster_id: u128, views: &[PeerView]) -> Option<String> {
    let mut clusters: BTreeMap<u128, Vec<&PeerView>> = BTreeMap::new();
    for view in views {
        if let Some(id) = view.cluster_id {
            clusters.entry(id).or_default().push(view);
        }
    }
    let own_size = 1 + clusters.remove(&cluster_id).map_or(0, |peers| peers.len());
    let (other_id, peers) = clusters.into_iter().max_by_key(|(_, peers)| peers.len())?;
    let has_leader = peers.iter().any(|peer| peer.leader.is_some());
    if !has_leader || peers.len() <= own_size {
        return None;
    }
    let names: Vec<&str> = peers.iter().map(|peer| peer.name.as_str()).collect();
    Some(format!(
        "{} of --peers are running as cluster {other_id:032x}, but this node belongs to cluster \
         {cluster_id:032x}. To keep their cluster, move this node's data directory away and start it empty with \
         --bootstrap=never. To keep this node's cluster, stop those nodes or remove them from --peers",
        names.join(" and ")
    ))
}

/// Returns a finding if any node in --peers belongs to another cluster, as after a restore on every node.
pub fn split_finding(cluster_id: u128, views: &[PeerView]) -> Option<Finding> {
    let others = views.iter().filter(|view| view.cluster_id.is_some_and(|id| id != cluster_id));
    let names: Vec<&str> = others.map(|view| view.name.as_str()).collect();
    if names.is_empty() {
        return None;
    }
    let problem = "the nodes in --peers belong to different clusters, which share no changes";
    let fix = format!(
        "to keep this node's cluster, stop {}, move the data directory of each away, and start each with \
         --bootstrap=never",
        names.join(" and ")
    );
    Some(Finding::new(Severity::Degraded, codes::SPLIT_CLUSTER, problem, fix))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One view for each word: a name, the digit of a cluster, and `*` if it knows a leader.
    fn views(text: &str) -> Vec<PeerView> {
        let view = |word: &str| PeerView {
            name: word[..1].into(),
            node_id: 0,
            cluster_id: word.get(1..2).and_then(|digit| digit.parse().ok()),
            leader: word.ends_with('*').then_some(1),
            members: Vec::new(),
        };
        text.split_whitespace().map(view).collect()
    }

    #[test]
    fn warns_of_every_peer_in_another_cluster() {
        assert_eq!(split_finding(7, &views("b c7*")), None);
        let fix = split_finding(7, &views("b8* c9* d7")).map(|finding| finding.fix).unwrap_or_default();
        assert!(fix.contains("stop b and c,"), "{fix}");
    }

    #[test]
    fn serves_unless_more_peers_form_another_cluster() {
        for text in ["", "b", "b7* c7*", "b8* c7", "b8*", "b8 c8", "b8* c9*", "b8* c8* d7 e7"] {
            assert_eq!(detect_other_cluster(7, &views(text)), None, "{text}");
        }
        for text in ["b8* c8*", "b8* c8", "b8* c8* d8 e7", "b8* c8* d9"] {
            let reason = detect_other_cluster(7, &views(text)).unwrap_or_default();
            assert!(reason.starts_with("b and c"), "{text}: {reason}");
            assert!(reason.contains("--bootstrap=never"), "{text}: {reason}");
        }
    }
}
