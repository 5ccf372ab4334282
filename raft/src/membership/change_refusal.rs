//! The reasons for which the leader refuses an operator's membership change. Where the operator can solve the problem,
//! the message says how.

use crate::member::quorum;
use crate::membership::peers::AskError;
use crate::membership::promise::{MAX_NAME_BYTES, Promise};

/// A violation of the [rules](super::change_rules). In all variants, `name` and `addr` are those of the requested
/// member.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Refusal<'a> {
    // Finding the member.
    #[error(
        "{name:?} is not a member of cluster {cluster_id:032x}, which has {}; `prefixd ctl member list` shows them",
        members.join(", ")
    )]
    UnknownMember { name: &'a str, cluster_id: u128, members: Vec<&'a str> },
    #[error(
        "{name} is the name of {} disks ({}), one taking over from another; name one of them by its id",
        ids.len(),
        format_ids(ids)
    )]
    AmbiguousName { name: &'a str, ids: Vec<u64> },

    // Adding a member.
    #[error("a member needs a name of 1 to {MAX_NAME_BYTES} bytes")]
    InvalidName,
    #[error(
        "no node answers at {addr}: it {} Start it with an empty disk, `prefixd serve --node-name={name} \
         --bootstrap=never --peers=…` naming itself and the members, then run this again",
        end_sentence(error)
    )]
    NoNodeAtAddress { name: &'a str, addr: &'a str, error: &'a AskError },
    #[error("the node at {addr} was started as {actual}, not as {name}")]
    WrongName { name: &'a str, addr: &'a str, actual: &'a str },
    #[error("the node at {addr} answers without an id")]
    MissingId { addr: &'a str },
    #[error(
        "the disk of {name} at {addr} belongs to cluster {actual:032x}, this is {expected:032x}; stop that node, empty \
         its data directory and start it with --bootstrap=never, then run this again"
    )]
    OtherCluster { name: &'a str, addr: &'a str, actual: u128, expected: u128 },
    #[error(
        "the disk of {name} at {addr} is reserved for the new {promise}; stop that node, move its data directory \
         away and start it with --bootstrap=never, then run this again"
    )]
    OtherPromise { name: &'a str, addr: &'a str, promise: &'a Promise },
    #[error("the disk {id:016x} at {addr} is the member {owner} already, not {name}")]
    DiskTaken { name: &'a str, addr: &'a str, id: u64, owner: &'a str },
    #[error(
        "{name} is a member already, with the disk {id:016x}; member names must be unique. A node that lost its disk \
         rejoins automatically when it is started empty; otherwise run `prefixd ctl member remove {name}` first"
    )]
    NameTaken { name: &'a str, id: u64 },
    #[error(
        "the cluster is at feature level {level}, the release at {addr} reads up to {feature_max}; start a later \
         release there"
    )]
    OldRelease { addr: &'a str, level: u32, feature_max: u32 },
    #[error("a cluster has at most {max} members; remove one first")]
    TooManyMembers { max: usize },

    // Removing a member.
    #[error("{name} is the last voter and can't be removed; to shut down the cluster, stop its nodes")]
    LastVoter { name: &'a str },
    #[error("without {name} {}", describe_quorum_loss(*voters_left, unreachable))]
    QuorumLoss { name: &'a str, voters_left: usize, unreachable: Vec<&'a str> },

    // Changing an address.
    #[error("the address of {name} comes from --peers: change it there on each node and restart the nodes")]
    AddressFromPeerList { name: &'a str },
    #[error("{name} does not answer at {addr}: it {error}. Start it there first, then run this again")]
    NotAtNewAddress { name: &'a str, addr: &'a str, error: &'a AskError },
    #[error("the node at {addr} has the disk {actual:016x}, but {name} is the disk {expected:016x}")]
    WrongDisk { name: &'a str, addr: &'a str, actual: u64, expected: u64 },
    #[error("the node at {addr} does not belong to this cluster")]
    NotInCluster { addr: &'a str },

    // Making a member a voter or the leader.
    #[error(
        "the name {name} is held by the disk {id:016x}, which is still active; stop one of the two nodes, or run \
         `prefixd ctl member remove {id:016x}`"
    )]
    OldDiskActive { name: &'a str, id: u64 },
    #[error("{name} is a learner, and only a voter can lead; run `prefixd ctl member promote {name}` first")]
    NotVoter { name: &'a str },
    #[error("the leader is the only voter; run `prefixd ctl member add` to add another voter")]
    NoOtherVoter,
    #[error(
        "no other voter answers and is sufficiently caught up to lead; `prefixd ctl member list` shows each voter's lag"
    )]
    NoTransferee,
    #[error("{name} does not answer the leader at present; start it, or check its disk or its address in --peers")]
    Unreachable { name: &'a str },
    #[error("the disk of {name} is low on space; free disk space, and run this again")]
    LowOnSpace { name: &'a str },
    #[error(
        "{name} is {lag} log entries behind, at most {max_lag} are allowed; it is catching up: watch it with `prefixd \
         ctl member list` and run this again"
    )]
    Lagging { name: &'a str, lag: u64, max_lag: u64 },
}

fn format_ids(ids: &[u64]) -> String {
    let ids: Vec<String> = ids.iter().map(|id| format!("{id:016x}")).collect();
    ids.join(", ")
}

/// Appends a full stop, unless the error ends with a hint in the form of a question.
fn end_sentence(error: &AskError) -> String {
    let message = error.to_string();
    if message.ends_with('?') { message } else { message + "." }
}

/// Describes a cluster of `voters_left` voters, of which those named in `unreachable` don't answer.
fn describe_quorum_loss(voters_left: usize, unreachable: &[&str]) -> String {
    let quorum = quorum(voters_left);
    let all_unreachable = unreachable.join(" and ");
    let any_unreachable = unreachable.join(" or ");
    let verb = if unreachable.len() == 1 { "does" } else { "do" };
    // Removing an unreachable voter instead would leave one more voter that answers.
    let answering = voters_left - unreachable.len();
    let alternative = if answering + 1 >= quorum { ", or remove it instead" } else { "" };
    format!(
        "{voters_left} voters are left and {quorum} of them must answer, but {all_unreachable} {verb} not answer: the \
         cluster would lose its quorum. Start {any_unreachable} first{alternative}"
    )
}
