//! The decisions of a node while none of the peers that answer belongs to a cluster. The *coordinator* proposes a
//! [`Promise`], and a node creates the cluster once all disks hold it. The [parent module](super) has the proof.

use crate::config::BootstrapMode;
use crate::membership::bootstrap_decision::{Action, Answers, Observations};
use crate::membership::peers::{PeerAnswer, PeerState};
use crate::membership::promise::{Founder, Promise};

/// Next action of a node that creates a cluster of its own. Refused if the peer list has other nodes: after a loss of
/// this disk it would create a second cluster beside theirs.
pub(super) fn bootstrap_single(seen: &Observations<'_>, fresh_cluster_id: u128) -> Action {
    let name = &seen.identity.name;
    if seen.identity.peer_names.iter().any(|peer| peer != name) {
        return Action::Stop {
            reason: "--bootstrap=solo creates a single-node cluster, but --peers lists other nodes: use \
                 --bootstrap=peers to create a cluster with them, or --bootstrap=never to join their cluster"
                .into(),
        };
    }
    let founder = Founder::new(name, seen.disk.node_id);
    match &seen.disk.promise {
        Some(held) if held.founders() == [founder.clone()] => Action::CreateSingle(held.clone()),
        Some(held) => Action::Stop {
            reason: format!(
                "this data directory is reserved for the new {held}; start the node with these names in --peers and \
                 with --bootstrap=peers, or empty its data directory"
            ),
        },
        None => match Promise::new(fresh_cluster_id, vec![founder]) {
            Ok(promise) => Action::CreateSingle(promise),
            Err(error) => Action::Stop { reason: error.to_string() },
        },
    }
}

/// Next action of a node while no answer shows a cluster. Nodes that only `--members` lists take no part in the
/// creation, but they must answer, because one of them may have the last disk of a cluster.
pub(super) fn bootstrap(seen: &Observations<'_>, fresh_cluster_id: u128) -> Action {
    let mut peer_answers = Answers::new();
    for (name, answer) in seen.answers {
        if seen.identity.peer_names.contains(name) {
            peer_answers.insert(name.clone(), answer.clone());
        } else if let Err(error) = answer {
            let reason = format!("creating a cluster requires all --members; no answer from {name} ({error})");
            return Action::Wait { reason };
        }
    }
    bootstrap_with_peers(&Observations { answers: &peer_answers, ..*seen }, fresh_cluster_id)
}

/// Next action of a node that creates a cluster with its peers.
fn bootstrap_with_peers(seen: &Observations<'_>, fresh_cluster_id: u128) -> Action {
    if let Some(held) = &seen.disk.promise {
        return continue_with_promise(seen, held);
    }
    if seen.identity.bootstrap == BootstrapMode::Never {
        return Action::Wait { reason: describe_missing_cluster(seen) };
    }
    if seen.identity.peer_names.is_empty() {
        return Action::Stop { reason: "--bootstrap=peers needs --peers".into() };
    }
    if let Some(reason) = describe_peer_list_mismatch(seen) {
        return Action::Stop { reason };
    }
    if let Some(unanswered) = seen.describe_unanswered() {
        return Action::Wait { reason: format!("creating a cluster requires all peers; no answer from {unanswered}") };
    }
    match coordinator(seen) {
        Some(name) if name != seen.identity.name => {
            Action::Wait { reason: format!("all peers are empty; waiting for {name} to propose the new cluster") }
        }
        _ => propose(seen, fresh_cluster_id),
    }
}

/// Next action of a node whose disk holds a promise. The node drops the promise if a founder has lost its disk, and
/// adopts the cluster if all disks hold the promise. Until then, the coordinator repeats its proposal.
fn continue_with_promise(seen: &Observations<'_>, held: &Promise) -> Action {
    if !held.has_names(&seen.identity.peer_names) {
        return Action::Stop {
            reason: format!(
                "this data directory is reserved for the new {held}, but --peers is now {}; start the node with the \
                 previous names in --peers, or move its data directory away",
                seen.identity.peer_names.join(",")
            ),
        };
    }
    let may_create = seen.identity.bootstrap == BootstrapMode::Peers;
    if may_create && let Some(reason) = describe_peer_list_mismatch(seen) {
        return Action::Stop { reason };
    }
    let unanswered = seen.describe_unanswered();
    let without_promise = peers_without_promise(seen, held);
    if unanswered.is_none() {
        let has_lost_disk = |founder: &&Founder| seen.current_id(&founder.name) != Some(founder.node_id);
        if let Some(Founder { name, node_id: id }) = held.founders().iter().find(has_lost_disk) {
            let reason = format!("{name} has lost the disk {id:016x} needed to create {held}, and no peer is a member");
            return Action::DropPromise { reason };
        }
        if may_create && without_promise.is_empty() {
            return Action::Adopt { cluster_id: held.cluster_id(), initial_members: Some(held.clone()), voter: true };
        }
    }
    let founders_to_ask = without_promise.iter().filter(|answer| held.node_id_of(&answer.name) == Some(answer.node_id));
    let to: Vec<String> = founders_to_ask.map(|answer| answer.name.clone()).collect();
    if may_create && !to.is_empty() && coordinator(seen) == Some(&seen.identity.name) {
        return Action::Propose { promise: held.clone(), to };
    }
    let yet_to_promise: Vec<&str> = without_promise.iter().map(|answer| answer.name.as_str()).collect();
    let waiting_for = unanswered.unwrap_or_else(|| yet_to_promise.join(", "));
    Action::Wait { reason: format!("this node is ready to create {held}; waiting for {waiting_for}") }
}

/// Proposes a new cluster, or the promise that a peer holds for the same disks. All peers have answered, and this node
/// coordinates.
fn propose(seen: &Observations<'_>, fresh_cluster_id: u128) -> Action {
    let founders = seen.identity.peer_names.iter().filter_map(|name| Some(Founder::new(name, seen.current_id(name)?)));
    let mut promise = match Promise::new(fresh_cluster_id, founders.collect()) {
        Ok(promise) => promise,
        Err(error) => return Action::Stop { reason: error.to_string() },
    };
    for answer in seen.answered() {
        if let PeerState::Promised(held) = &answer.state {
            if held.founders() != promise.founders() {
                let reason = format!("waiting for {} to abandon {held}, which can no longer be created", answer.name);
                return Action::Wait { reason };
            }
            promise = held.clone();
        }
    }
    let to = peers_without_promise(seen, &promise).into_iter().map(|answer| answer.name.clone()).collect();
    Action::Propose { promise, to }
}

/// The peers that have answered and don't hold `promise`.
fn peers_without_promise<'a>(seen: &'a Observations<'_>, promise: &Promise) -> Vec<&'a PeerAnswer> {
    seen.answered().filter(|answer| !matches!(&answer.state, PeerState::Promised(held) if held == promise)).collect()
}

/// The node that proposes a new cluster: the first in the sorted peer list.
fn coordinator<'a>(seen: &Observations<'a>) -> Option<&'a str> {
    seen.identity.peer_names.first().map(String::as_str)
}

/// Describes the first peer whose peer list has other names than the list of this node.
fn describe_peer_list_mismatch(seen: &Observations<'_>) -> Option<String> {
    let other = seen.answered().find(|answer| answer.peer_names != seen.identity.peer_names)?;
    Some(format!(
        "{} was started with other --peers ({}) than this node ({}); to create a cluster, all nodes need the same \
         names in --peers",
        other.name,
        other.peer_names.join(","),
        seen.identity.peer_names.join(",")
    ))
}

/// Explains why a node that may only join a cluster is waiting.
fn describe_missing_cluster(seen: &Observations<'_>) -> String {
    let text = "no peer is a member of a cluster, and this node may not create a cluster (--bootstrap=never, or not in \
         --peers)";
    match seen.describe_unanswered() {
        Some(unanswered) => format!("{text}; no answer from {unanswered}"),
        None => text.into(),
    }
}
