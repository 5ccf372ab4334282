//! The rule for a disk that can't be trusted.
//!
//! A node whose files are damaged, outdated or of a [replaced](crate::cluster_id) cluster takes no part in Raft. Once
//! its peers have a quorum without it, it moves the files aside and joins empty, as a new member. Until then it changes
//! nothing, and says what to do. It believes only the answers to its own calls.

use crate::cluster_id::{is_recovered, replaces};
use crate::config::Peer;
use crate::context::untrusted_disk::UntrustedDisk;
use crate::member::{Member, quorum};
use crate::membership::bootstrap_loop::Bootstrapper;
use crate::membership::bootstrap_state::Disk;
use crate::membership::peers::Peers;
use crate::membership::removal::PeerView;

/// Returns the reason to stop using a disk of `cluster_id` that knows `members`, if a recovery has replaced that
/// cluster.
pub(crate) fn detect_replacement(cluster_id: u128, members: &[Member], views: &[PeerView]) -> Option<UntrustedDisk> {
    // A removed node must not displace its former cluster. A recovery drops all other members without removing them.
    let knows_all_members = !members.is_empty() && !is_recovered(cluster_id);
    for view in views {
        if knows_all_members && members.iter().all(|member| member.name != view.name) {
            continue;
        }
        if let Some(recovered) = view.cluster_id
            && replaces(recovered, cluster_id)
        {
            let reason = format!(
                "a recovery has replaced cluster {cluster_id:032x} by cluster {recovered:032x}, to which {0} belongs. \
                 Make sure that --peers or --members lists {0}. If that cluster is lost too, restart this node and \
                 recover it",
                view.name
            );
            return Some(UntrustedDisk { reason, cluster_id: Some(recovered) });
        }
    }
    None
}

/// True if `views` show a leader with a quorum in `cluster_id`, or in the latest cluster that replaces it. Without a
/// `cluster_id`, any cluster counts.
fn has_quorum(cluster_id: Option<u128>, views: &[PeerView]) -> bool {
    let is_own_or_later = |id: &u128| cluster_id.is_none_or(|own| *id == own || replaces(*id, own));
    let Some(latest) = views.iter().filter_map(|view| view.cluster_id).filter(is_own_or_later).max() else {
        return false;
    };
    let peers: Vec<&PeerView> = views.iter().filter(|view| view.cluster_id == Some(latest)).collect();
    for leader in peers.iter().filter(|peer| peer.is_leader()) {
        let voters: Vec<u64> = leader.members.iter().filter(|member| member.voter).map(|voter| voter.node_id).collect();
        let following = peers.iter().filter(|peer| voters.contains(&peer.node_id) && peer.leader == leader.leader);
        if following.count() >= quorum(voters.len()) {
            return true;
        }
    }
    false
}

impl<P: Peers, D: Disk> Bootstrapper<P, D> {
    /// Asks the peers once whether they have a quorum without this node, whose disk belongs to `cluster_id`.
    pub(crate) async fn may_rejoin(&self, cluster_id: Option<u128>) -> bool {
        let mut nodes = self.other_nodes();
        let listed_count = nodes.len();
        let mut views = self.ask_for_views(&nodes).await;
        // The quorum may need members that the settings of this node don't list.
        for member in views.iter().flat_map(|view| &view.members) {
            if member.name != self.identity.name && nodes.iter().all(|node| node.name != member.name) {
                nodes.push(Peer { name: member.name.clone(), addr: member.addr.clone() });
            }
        }
        views.extend(self.ask_for_views(&nodes[listed_count..]).await);
        has_quorum(cluster_id, &views)
    }

    /// Returns the views of those `nodes` that answer.
    pub(crate) async fn ask_for_views(&self, nodes: &[Peer]) -> Vec<PeerView> {
        self.ask_all(nodes).await.into_values().flatten().map(PeerView::from).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: u128 = 1 << 120;
    const RECOVERED: u128 = FIRST | 1 << 40;
    const FOREIGN: u128 = RECOVERED << 1;

    fn voters(ids: &[u64]) -> Vec<Member> {
        let voter = |id: &u64| Member { node_id: *id, name: format!("n{id}"), addr: String::new(), voter: true };
        ids.iter().map(voter).collect()
    }

    /// A peer in a cluster of the voters 1 to 3.
    fn view(node_id: u64, cluster_id: u128, leader: u64) -> PeerView {
        let members = voters(&[1, 2, 3]);
        PeerView { name: format!("n{node_id}"), node_id, cluster_id: Some(cluster_id), leader: Some(leader), members }
    }

    #[test]
    fn rejoins_only_a_quorum_of_its_own_or_a_recovered_cluster() {
        let cases = [
            ("a quorum", vec![view(2, FIRST, 2), view(3, FIRST, 2)], true),
            ("a recovered quorum", vec![view(2, RECOVERED, 2), view(3, RECOVERED, 2)], true),
            ("a leader alone", vec![view(2, FIRST, 2)], false),
            ("followers of this node", vec![view(2, FIRST, 1), view(3, FIRST, 1)], false),
            ("a leader and a learner", vec![view(2, FIRST, 2), view(4, FIRST, 2)], false),
            ("a foreign quorum", vec![view(2, FOREIGN, 2), view(3, FOREIGN, 2)], false),
            ("a replaced quorum", vec![view(2, FIRST, 2), view(3, FIRST, 2), view(4, RECOVERED, 5)], false),
        ];
        for (case, views, expected) in cases {
            assert_eq!(has_quorum(Some(FIRST), &views), expected, "{case}");
        }
    }

    #[test]
    fn only_a_recovered_member_replaces_a_cluster() {
        let is_replaced = |own, view| detect_replacement(own, &voters(&[1, 2]), &[view]).is_some();
        assert!(is_replaced(FIRST, view(2, RECOVERED, 2)));
        assert!(!is_replaced(FIRST, view(3, RECOVERED, 3)));
        assert!(!is_replaced(FIRST, view(2, FOREIGN, 2)));
        assert!(!is_replaced(RECOVERED, view(2, FIRST, 2)));
        // A recovery has dropped the other members, so a later recovery of one of them wins.
        assert!(is_replaced(RECOVERED, view(3, RECOVERED | 1 << 41, 3)));
    }
}
