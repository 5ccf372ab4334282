//! The side of the joining node: finds the leader, and repeats its request until it is a voter.

use crate::config::Peer;
use crate::member::Member;
use crate::membership::bootstrap_loop::{BACKOFF, BootstrapError, Bootstrapper};
use crate::membership::bootstrap_state::Disk;
use crate::membership::peers::{AskError, JoinAnswer, JoinRequest, Peers};
use prefixd_net::environment::random;

/// Maximum number of redirects that one request follows.
const MAX_REDIRECTS: usize = 3;

/// A join request that a peer didn't answer.
#[derive(Debug, thiserror::Error)]
#[error("{peer} ({source})")]
struct FailedCall {
    peer: String,
    source: AskError,
}

/// The join request failed at every peer.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
pub(super) struct NoPeerAnswered(Vec<FailedCall>);

/// Returns true if the node must call [`Bootstrapper::become_voter`]: its own Raft lists it as a learner, or it has
/// joined a cluster and received no membership yet. A removed node must not rejoin by itself.
pub fn must_become_voter(members: &[Member], node_id: u64, is_founder: bool) -> bool {
    match members.iter().find(|member| member.node_id == node_id) {
        Some(member) => !member.voter,
        None => members.is_empty() && !is_founder,
    }
}

impl<P: Peers, D: Disk> Bootstrapper<P, D> {
    /// Asks the leader of `cluster_id` for a promotion until this node is a voter. Raft must be running, so that the
    /// node catches up. This method is cancel safe.
    pub async fn become_voter(&self, cluster_id: u128) -> Result<(), BootstrapError> {
        let mut backoff = BACKOFF;
        loop {
            let request = JoinRequest { is_promotion: true, ..self.join_request(cluster_id) };
            let reason = match self.ask_leader(&request, self.other_nodes()).await {
                Ok(JoinAnswer::Voter) => {
                    self.waiting.send_replace(None);
                    tracing::info!("this node is a voter of cluster {cluster_id:032x}");
                    return Ok(());
                }
                Ok(JoinAnswer::Refused { reason }) => return Err(self.publish_refusal(reason)),
                Ok(JoinAnswer::Learner) => "a learner, catching up".to_owned(),
                Ok(JoinAnswer::NotLeader { .. }) => "a learner; the leader is unknown".to_owned(),
                Ok(JoinAnswer::Busy { reason }) => format!("a learner, not promoted yet: {reason}"),
                Err(error) => format!("a learner; the leader is unreachable: {error}"),
            };
            self.set_waiting(&reason);
            tokio::time::sleep(backoff.pause(random())).await;
        }
    }

    /// Asks the leader once to add this disk again after its removal. Returns true if it is a member now, and false
    /// after a refusal or a failed call. The cause is dropped, because the caller asks again in either case.
    pub async fn ask_to_return(&self, cluster_id: u128) -> bool {
        let answer = self.ask_leader(&self.join_request(cluster_id), self.other_nodes()).await;
        matches!(answer, Ok(JoinAnswer::Learner | JoinAnswer::Voter))
    }

    /// Returns the request to add this node as a learner.
    pub(super) fn join_request(&self, cluster_id: u128) -> JoinRequest {
        JoinRequest {
            node_id: self.state.state().node_id,
            name: self.identity.name.clone(),
            addr: self.addr.clone(),
            cluster_id,
            is_promotion: false,
            is_additional: self.identity.is_additional(),
        }
    }

    /// Asks the peers in `via` in turn, and follows their redirects, until the leader answers. Returns `NotLeader`
    /// if no answer leads to the leader, or if `via` is empty.
    pub(super) async fn ask_leader(&self, request: &JoinRequest, via: Vec<Peer>) -> Result<JoinAnswer, NoPeerAnswered> {
        let mut errors = Vec::new();
        let mut has_any_answered = false;
        for peer in via {
            match self.ask_with_redirects(peer, request).await {
                Ok(JoinAnswer::NotLeader { .. }) => has_any_answered = true,
                Ok(answer) => return Ok(answer),
                Err(error) => errors.push(error),
            }
        }
        if has_any_answered || errors.is_empty() {
            return Ok(JoinAnswer::NotLeader { leader: None });
        }
        Err(NoPeerAnswered(errors))
    }

    async fn ask_with_redirects(&self, mut peer: Peer, request: &JoinRequest) -> Result<JoinAnswer, FailedCall> {
        for _ in 0..=MAX_REDIRECTS {
            let answer = self.with_timeout(self.net.join(&peer, request)).await;
            match answer.map_err(|source| FailedCall { peer: peer.name.clone(), source })? {
                JoinAnswer::NotLeader { leader: Some(leader) } if leader.name != peer.name => {
                    peer = self.peer_of(leader);
                }
                answer => return Ok(answer),
            }
        }
        Ok(JoinAnswer::NotLeader { leader: None })
    }

    /// Returns a member's entry in the peer list, or else an entry with its announced address.
    fn peer_of(&self, member: Member) -> Peer {
        let listed = self.peers.iter().find(|peer| peer.name == member.name).cloned();
        listed.unwrap_or(Peer { name: member.name, addr: member.addr })
    }
}

#[cfg(test)]
mod tests;
