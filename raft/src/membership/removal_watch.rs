//! Detects that this node was removed from its cluster while it had no contact with a leader.

use crate::membership::other_cluster::detect_other_cluster;
use crate::membership::removal::{PeerView, detect_removal};
use crate::membership::state::MembershipState;
use crate::runtime::Ticker;
use crate::types::{cluster_id_from_wire, member_from_wire};
use std::sync::Arc;
use std::time::Duration;

/// Interval of the checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl MembershipState {
    /// Checks the statuses of the peers whenever there was no contact with a leader for an election timeout, until the node stops.
    /// The watch starts at once, so that a disk of another cluster never becomes ready.
    pub(crate) async fn watch_for_removal(self: Arc<Self>) {
        let context = &self.context;
        let mut ticker = Ticker::new(CHECK_INTERVAL, &context.stopping);
        while ticker.tick().await {
            let Some((me, _)) = context.raft() else { continue };
            if let Some(reason) = detect_other_cluster(me.cluster_id, &self.listed_peer_views()) {
                self.set_removed(Some(reason));
                continue;
            }
            let contact = context.leader_contact().at.filter(|at| at.elapsed() < context.config.timing.election_max);
            if context.is_leader() {
                self.set_removed(None);
            } else if contact.is_some() {
                // A message from before the removal doesn't count.
                let removed_at = self.removed.lock().as_ref().map(|(_, at)| *at);
                if removed_at < contact {
                    self.set_removed(None);
                }
            } else {
                let views = self.peer_views();
                if !views.is_empty() {
                    self.set_removed(detect_removal(&context.config.node_name, me.cluster_id, me.node_id, &views));
                }
            }
        }
    }

    /// Why this disk is no longer a member, if it was removed.
    pub(crate) fn removal_reason(&self) -> Option<String> {
        self.removed.lock().as_ref().map(|(why, _)| why.clone())
    }

    /// Records why this disk is no longer a member, or that it is one.
    pub(crate) fn set_removed(&self, why: Option<String>) {
        let mut removed = self.removed.lock();
        if removed.as_ref().map(|(why, _)| why) == why.as_ref() {
            return;
        }
        match &why {
            Some(why) => tracing::error!("{why}"),
            None => tracing::info!("this disk is a member again"),
        }
        *removed = why.map(|why| (why, tokio::time::Instant::now()));
    }

    /// Recent statuses of all peers.
    fn peer_views(&self) -> Vec<PeerView> {
        self.views(self.context.peer_addrs())
    }

    /// Recent statuses of the other nodes in --peers.
    pub(crate) fn listed_peer_views(&self) -> Vec<PeerView> {
        let config = &self.context.config;
        let others = config.peers.iter().filter(|peer| peer.name != config.node_name);
        self.views(others.map(|peer| (peer.name.clone(), peer.addr.clone())))
    }

    /// True if a peer of the same cluster answers this node and has contact with a leader.
    pub(crate) fn peers_have_leader(&self) -> bool {
        let context = &self.context;
        let own_cluster = context.identity.get().map(|me| me.cluster_id.to_be_bytes());
        let mut recent = context.peer_addrs().into_values().filter_map(|addr| context.peer_statuses.recent(&addr));
        recent.any(|sample| {
            sample.status.has_leader && own_cluster.is_some_and(|id| sample.status.cluster_id.as_ref() == id)
        })
    }

    fn views(&self, addrs: impl IntoIterator<Item = (String, String)>) -> Vec<PeerView> {
        let views = addrs.into_iter().filter_map(|(name, addr)| {
            let status = self.context.peer_statuses.recent(&addr)?.status;
            Some(PeerView {
                name,
                node_id: status.node_id,
                cluster_id: cluster_id_from_wire(&status.cluster_id).ok(),
                leader: status.leader,
                members: status.members.iter().cloned().map(member_from_wire).collect(),
            })
        });
        views.collect()
    }
}
