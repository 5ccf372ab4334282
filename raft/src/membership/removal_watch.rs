//! Detects that this node was removed from its cluster while it had no contact with a leader. A node whose
//! peers form a larger cluster without it also counts as removed. Also detects that a recovery has replaced the cluster.

use crate::cluster_id::replaces;
use crate::config::Peer;
use crate::membership::other_cluster::detect_other_cluster;
use crate::membership::rejoin::detect_replacement;
use crate::membership::removal::{PeerView, detect_removal};
use crate::membership::state::{MembershipState, Removal};
use crate::runtime::Ticker;
use crate::transport::peer_identity::PeerIdentity;
use std::sync::Arc;
use tokio::time::Instant;

impl MembershipState {
    /// Checks periodically whether this disk is still a member, until the node stops. The first check runs at once, so
    /// that a disk of another cluster never becomes ready.
    pub(crate) async fn watch_for_removal(self: Arc<Self>) {
        let context = &self.context;
        let mut ticker = Ticker::new(context.config.timing.election_min, &context.stopping);
        while ticker.tick().await {
            let Some(me) = context.raft_identity() else { continue };
            self.check_for_removal(&me);
        }
    }

    fn check_for_removal(&self, me: &PeerIdentity) {
        let context = &self.context;
        let views = self.peer_views();
        if let Some(replaced) = detect_replacement(me.cluster_id, &context.members(), &views) {
            context.stop_using_disk(replaced);
            return;
        }
        if let Some(reason) = detect_other_cluster(me.cluster_id, &self.listed_peer_views()) {
            self.mark_removed(reason);
            return;
        }
        if context.is_leader() {
            self.mark_member();
            return;
        }
        if let Some(contact_at) = context.leader_contact().at
            && contact_at.elapsed() < context.config.timing.election_max
        {
            // A leader's message from before the removal doesn't show that the disk was added again.
            let is_member = self.removal.borrow().as_ref().is_none_or(|removal| removal.detected_at < contact_at);
            if is_member {
                self.mark_member();
            }
            return;
        }
        if views.is_empty() {
            // While no peer answers, the last result stands.
            return;
        }
        match detect_removal(&context.config.node_name, me.cluster_id, me.node_id, &views) {
            Some(reason) => self.mark_removed(reason),
            None => self.mark_member(),
        }
    }

    /// Why this disk is no longer a member, if it was removed.
    pub(crate) fn removal_reason(&self) -> Option<String> {
        self.removal.borrow().as_ref().map(|removal| removal.reason.clone())
    }

    /// Waits until this disk is known not to be a member.
    pub(crate) async fn wait_until_removed(&self) {
        _ = self.removal.subscribe().wait_for(Option::is_some).await;
    }

    /// Records and logs why this disk is no longer a member, unless the reason is unchanged.
    pub(crate) fn mark_removed(&self, reason: String) {
        if self.removal_reason().as_ref() != Some(&reason) {
            tracing::error!("{reason}");
            self.removal.send_replace(Some(Removal { reason, detected_at: Instant::now() }));
        }
    }

    fn mark_member(&self) {
        if self.removal.send_if_modified(|removal| removal.take().is_some()) {
            tracing::info!("this disk is a member again");
        }
    }

    /// The views of all other nodes that this node polls.
    pub(super) fn peer_views(&self) -> Vec<PeerView> {
        self.context.polled_peers().iter().filter_map(|peer| self.peer_view(peer)).collect()
    }

    /// The views of the other nodes in --peers.
    pub(crate) fn listed_peer_views(&self) -> Vec<PeerView> {
        let config = &self.context.config;
        let others = config.peers.iter().filter(|peer| peer.name != config.node_name);
        others.filter_map(|peer| self.peer_view(peer)).collect()
    }

    /// Returns the view of a peer, if it has answered recently. A peer whose cluster this node's cluster has replaced
    /// is ignored, because it is about to rejoin.
    fn peer_view(&self, peer: &Peer) -> Option<PeerView> {
        let status = self.context.peers.recent(peer)?.status;
        let view = PeerView::from_status(&status)?;
        match (self.bootstrap_state.state().cluster_id, view.cluster_id) {
            (Some(own), Some(other)) if replaces(own, other) => None,
            _ => Some(view),
        }
    }
}
