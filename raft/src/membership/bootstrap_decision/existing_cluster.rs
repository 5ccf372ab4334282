//! The decisions of a node without a cluster, when at least one of its peers belongs to a cluster.
//!
//! A member is a *disk*: a node that has lost its data directory returns with the same name and a new id.

use crate::cluster_id::replaces;
use crate::member::{Member, quorum};
use crate::membership::bootstrap_decision::{Action, Observations};
use crate::membership::peers::{PeerAnswer, PeerState};

/// Next action of a node whose peers belong to `cluster_id`.
pub(super) fn join_existing(seen: &Observations<'_>, cluster_id: u128) -> Action {
    if let Some(other) = own_member_entries(seen).find(|member| member.name != seen.identity.name) {
        return Action::Stop {
            reason: format!(
                "the cluster {cluster_id:032x} knows this disk ({:016x}) as {}, not as {}; start it with \
                 --node-name={}, or move its data directory away",
                other.node_id, other.name, seen.identity.name, other.name
            ),
        };
    }
    // The disk is a voter if any peer lists it as one.
    if let Some(entry) = own_member_entries(seen).max_by_key(|member| member.voter) {
        return Action::Adopt { cluster_id, initial_members: seen.disk.promise_for(cluster_id), voter: entry.voter };
    }
    match &seen.disk.promise {
        None => ask_to_join(seen, cluster_id),
        Some(held) if replaces(cluster_id, held.cluster_id()) => {
            Action::DropPromise { reason: format!("a recovery has replaced {held}") }
        }
        Some(held) if held.cluster_id() != cluster_id => Action::Stop {
            reason: format!(
                "this data directory is reserved for the new {held}, but the peers belong to cluster \
                 {cluster_id:032x}; move the data directory away to let the node join them"
            ),
        },
        // No peer lists this disk, but only the leader's list proves that the disk was replaced.
        Some(held) if leaders_members(seen).is_some() => {
            Action::DropPromise { reason: format!("the members of {held} have replaced this disk since") }
        }
        Some(held) => Action::Adopt { cluster_id, initial_members: Some(held.clone()), voter: true },
    }
}

/// Next action of a node whose peers belong to different clusters. It joins the cluster that has replaced all others.
pub(super) fn join_one_of_several(seen: &Observations<'_>) -> Action {
    let mut others = seen.clusters();
    if let Some((latest, names)) = others.pop_last()
        && others.keys().all(|other| replaces(latest, *other))
    {
        let mut answers = seen.answers.clone();
        answers.retain(|name, _| names.contains(&name.as_str()));
        return join_existing(&Observations { answers: &answers, ..*seen }, latest);
    }
    let described = seen.clusters().into_iter().map(|(id, names)| format!("{id:032x} at {}", names.join(",")));
    let reason = format!(
        "the peers belong to different clusters ({}); remove the nodes of the wrong cluster from --peers, or move \
         their data directories away",
        Vec::from_iter(described).join("; ")
    );
    Action::Wait { reason }
}

/// The proof that a cluster can never have a quorum again.
struct LostQuorum<'a> {
    /// Names of the voters whose disks have left the cluster.
    gone: Vec<&'a str>,
    voter_count: usize,
}

/// Returns a proof if so many voters answer with another disk that the rest are no quorum.
fn lost_quorum<'a>(seen: &Observations<'_>, members: &'a [Member]) -> Option<LostQuorum<'a>> {
    let voters: Vec<&Member> = members.iter().filter(|member| member.voter).collect();
    let mut gone = Vec::new();
    for voter in &voters {
        let has_other_disk = seen.current_id(&voter.name).is_some_and(|id| id != voter.node_id);
        if has_other_disk {
            gone.push(voter.name.as_str());
        }
    }
    let is_lost = !voters.is_empty() && voters.len() - gone.len() < quorum(voters.len());
    is_lost.then_some(LostQuorum { gone, voter_count: voters.len() })
}

/// Asks to join, unless the cluster has lost its quorum or has no leader.
fn ask_to_join(seen: &Observations<'_>, cluster_id: u128) -> Action {
    let members = leaders_members(seen).or_else(|| any_members(seen)).unwrap_or_default();
    if let Some(LostQuorum { gone, voter_count }) = lost_quorum(seen, members) {
        let loss = format!("the disks of {} are gone, of {voter_count} voters", gone.join(", "));
        return Action::Wait {
            reason: format!(
                "cluster {cluster_id:032x} has permanently lost its quorum: {loss}; run `prefixd ctl recover --yes` on \
                 a surviving node"
            ),
        };
    }
    let via = peers_with_leader(seen);
    if via.is_empty() {
        return Action::Wait {
            reason: format!(
                "cluster {cluster_id:032x} has no leader to admit this node; if its quorum is permanently lost, run \
                 `prefixd ctl recover --yes` on a surviving node"
            ),
        };
    }
    Action::AskJoin { cluster_id, via }
}

/// Entries for this disk in the member lists of the peers.
fn own_member_entries<'a>(seen: &'a Observations<'_>) -> impl Iterator<Item = &'a Member> {
    seen.answered().flat_map(known_members).filter(|member| member.node_id == seen.disk.node_id)
}

/// Member list of the leader, if the leader has answered.
fn leaders_members<'a>(seen: &'a Observations<'_>) -> Option<&'a [Member]> {
    seen.answered().filter(|answer| is_leader(answer)).map(known_members).find(|members| !members.is_empty())
}

/// Member list of the first peer that has one.
fn any_members<'a>(seen: &'a Observations<'_>) -> Option<&'a [Member]> {
    seen.answered().map(known_members).find(|members| !members.is_empty())
}

/// Names of the peers that know a leader, the leader itself first.
fn peers_with_leader(seen: &Observations<'_>) -> Vec<String> {
    let mut peers: Vec<&PeerAnswer> = seen.answered().filter(|answer| known_leader(answer).is_some()).collect();
    peers.sort_unstable_by_key(|&answer| (!is_leader(answer), &answer.name));
    peers.into_iter().map(|answer| answer.name.clone()).collect()
}

fn known_members(answer: &PeerAnswer) -> &[Member] {
    match &answer.state {
        PeerState::Member { members, .. } => members,
        PeerState::Empty | PeerState::Promised(_) => &[],
    }
}

fn known_leader(answer: &PeerAnswer) -> Option<u64> {
    match answer.state {
        PeerState::Member { leader, .. } => leader,
        PeerState::Empty | PeerState::Promised(_) => None,
    }
}

fn is_leader(answer: &PeerAnswer) -> bool {
    known_leader(answer) == Some(answer.node_id)
}
