//! A second implementation of the rules of [`super`]. The tests compare both for all combinations of mode, node, own
//! disk and answers.
//!
//! A *word* describes a disk or an answer in the notation at the top of `cases.txt`. A *node* is an index of [`NAMES`].

const NAMES: [&str; 3] = ["a", "b", "c"];
/// The node that proposes a new cluster.
const COORDINATOR: usize = 0;
/// The id that the tests provide for a new cluster.
const FRESH_CLUSTER: u8 = 6;
const NO_ANSWER: &str = "-";
/// The id of each node's first disk.
const FIRST_DISKS: [u64; 3] = [1, 2, 3];
/// The id of each node's disk after the loss of the first.
const NEW_DISKS: [u64; 3] = [101, 102, 103];
const DISKS_AFTER_LOSS_OF_C: [u64; 3] = [1, 2, 103];

/// Another node and the word for its answer.
type Answer<'a> = (usize, &'a str);

/// The input of one decision.
pub(super) struct World<'a> {
    /// The value of `--bootstrap`.
    pub(super) mode: &'a str,
    /// The node that decides.
    pub(super) me: usize,
    /// The word for its disk.
    pub(super) held: &'a str,
    /// The answers of the other nodes, sorted by name.
    pub(super) others: [Answer<'a>; 2],
}

#[derive(Clone, Copy, PartialEq)]
struct Promise {
    cluster: u8,
    disks: [u64; 3],
}

struct Member {
    name: &'static str,
    disk: u64,
    is_voter: bool,
}

impl World<'_> {
    /// Returns the expected action, in the notation of `cases.txt`.
    pub(super) fn expected_action(&self) -> String {
        if self.held == "m7" {
            return "start".into();
        }
        // A copied disk, or a single-node cluster with other nodes in the peer list.
        if self.has_answer("twin") || self.mode == "solo" {
            return "stop".into();
        }
        let clusters: Vec<u8> = self.others.into_iter().filter_map(|(_, word)| cluster_of(word)).collect();
        match clusters[..] {
            [] => self.create_cluster(),
            [first, second] if first != second => "wait".into(),
            [cluster, ..] => self.join(cluster),
        }
    }

    /// The action when `cluster` is the only cluster in the answers.
    fn join(&self, cluster: u8) -> String {
        let listed = self.others.into_iter().flat_map(|answer| self.member_list(answer));
        let own_entries: Vec<Member> = listed.filter(|member| member.disk == self.own_disk()).collect();
        if own_entries.iter().any(|member| member.name != NAMES[self.me]) {
            return "stop".into();
        }
        let promise = promise_of(self.held);
        let is_founder = promise.is_some_and(|promise| promise.cluster == cluster);
        if !own_entries.is_empty() {
            let initial_members = if is_founder { " found" } else { "" };
            let role = if own_entries.iter().any(|member| member.is_voter) { "voter" } else { "learner" };
            return format!("adopt {cluster}{initial_members} {role}");
        }
        if is_founder {
            // No peer lists this disk, but only the leader's list proves that the disk was replaced.
            let is_replaced = self.others.into_iter().any(is_leader);
            return if is_replaced { "drop".into() } else { format!("adopt {cluster} found voter") };
        }
        if promise.is_some() { "stop".into() } else { self.ask_to_join(cluster) }
    }

    /// The action of an empty disk that no member of `cluster` lists.
    fn ask_to_join(&self, cluster: u8) -> String {
        let mut leader_first = self.others;
        leader_first.sort_by_key(|&answer| !is_leader(answer));
        let mut lists = leader_first.into_iter().map(|answer| self.member_list(answer));
        let members = lists.find(|list| !list.is_empty()).unwrap_or_default();
        if has_lost_quorum(&members, |voter| self.has_other_disk(voter)) {
            return "wait".into();
        }
        let with_leader = leader_first.into_iter().filter(|&answer| known_leader(answer).is_some());
        let via: Vec<&str> = with_leader.map(|(node, _)| NAMES[node]).collect();
        if via.is_empty() { "wait".into() } else { format!("ask {cluster} via {}", via.join(",")) }
    }

    /// The action when no answer shows a cluster.
    fn create_cluster(&self) -> String {
        let peer_lists_differ = self.has_answer("other");
        match promise_of(self.held) {
            Some(_) if peer_lists_differ && self.mode == "peers" => "stop".into(),
            Some(promise) => self.continue_with_promise(promise),
            None if self.mode == "never" => "wait".into(),
            None if peer_lists_differ => "stop".into(),
            None => match self.all_disks() {
                Some(disks) if self.me == COORDINATOR => self.propose(disks),
                _ => "wait".into(),
            },
        }
    }

    /// The action of a node that holds `promise`.
    fn continue_with_promise(&self, promise: Promise) -> String {
        if self.all_disks().is_some_and(|disks| disks != promise.disks) {
            return "drop".into();
        }
        if self.mode != "peers" {
            return "wait".into();
        }
        if self.others.into_iter().all(|(_, word)| promise_of(word) == Some(promise)) {
            return format!("adopt {} found voter", promise.cluster);
        }
        let to = self.founders_to_ask(promise);
        if to.is_empty() || self.me != COORDINATOR { "wait".into() } else { format_proposal(promise, &to) }
    }

    /// The action of the coordinator when it holds no promise and all nodes have answered.
    fn propose(&self, disks: [u64; 3]) -> String {
        let mut promise = Promise { cluster: FRESH_CLUSTER, disks };
        for peer_promise in self.others.into_iter().filter_map(|(_, word)| promise_of(word)) {
            if peer_promise.disks != disks {
                return "wait".into();
            }
            promise = peer_promise;
        }
        format_proposal(promise, &self.founders_to_ask(promise))
    }

    /// Returns the names of the peers that answer with a disk of `promise`, but don't hold the promise.
    fn founders_to_ask(&self, promise: Promise) -> Vec<&'static str> {
        let founders = self.others.into_iter().filter(|&(node, _)| self.disk(node) == Some(promise.disks[node]));
        founders.filter(|&(_, word)| promise_of(word) != Some(promise)).map(|(node, _)| NAMES[node]).collect()
    }

    /// Returns the members that a peer lists in its answer, with the disk ids of `cases.txt`.
    fn member_list(&self, (node, word): Answer<'_>) -> Vec<Member> {
        let voter = |name: &'static str, disk: u64| Member { name, disk, is_voter: true };
        match word {
            "m7" | "m7*" | "m7>" => vec![voter("a", 1), voter("b", 2), voter("c", 3)],
            "m7-" => vec![voter("a", 1), voter("b", 2), voter("c", 103)],
            "m7l*" => vec![voter("a", 1), voter("b", 2), Member { name: "c", disk: self.own_disk(), is_voter: false }],
            "m7-wrong" => vec![voter("z", self.own_disk())],
            "m5" | "m5*" => vec![voter(NAMES[node], FIRST_DISKS[node])],
            _ => Vec::new(),
        }
    }

    fn has_answer(&self, expected: &str) -> bool {
        self.others.into_iter().any(|(_, word)| word == expected)
    }

    fn own_disk(&self) -> u64 {
        disk_of(self.me, self.held)
    }

    /// Returns the disk that `node` has now, or `None` if it doesn't answer.
    fn disk(&self, node: usize) -> Option<u64> {
        if node == self.me {
            return Some(self.own_disk());
        }
        let (_, word) = self.others.into_iter().find(|&(other, _)| other == node)?;
        (word != NO_ANSWER).then(|| disk_of(node, word))
    }

    /// Returns the disk of each node, if all nodes answer.
    fn all_disks(&self) -> Option<[u64; 3]> {
        Some([self.disk(0)?, self.disk(1)?, self.disk(2)?])
    }

    /// Returns true if the node with the name of `member` answers with another disk.
    fn has_other_disk(&self, member: &Member) -> bool {
        let node = NAMES.iter().position(|name| *name == member.name);
        node.and_then(|node| self.disk(node)).is_some_and(|disk| disk != member.disk)
    }
}

fn disk_of(node: usize, word: &str) -> u64 {
    if word.ends_with('\'') { NEW_DISKS[node] } else { FIRST_DISKS[node] }
}

fn promise_of(word: &str) -> Option<Promise> {
    match word.trim_end_matches('\'') {
        "L" => Some(Promise { cluster: 7, disks: FIRST_DISKS }),
        "K" => Some(Promise { cluster: 8, disks: FIRST_DISKS }),
        "M" => Some(Promise { cluster: 9, disks: DISKS_AFTER_LOSS_OF_C }),
        _ => None,
    }
}

fn cluster_of(word: &str) -> Option<u8> {
    word.strip_prefix('m').and_then(|rest| rest.as_bytes().first()).map(|digit| digit - b'0')
}

fn known_leader((node, word): Answer<'_>) -> Option<usize> {
    match word {
        "m7>" => Some(0),
        "m7*" | "m7-" | "m7l*" | "m5*" => Some(node),
        _ => None,
    }
}

fn is_leader((node, word): Answer<'_>) -> bool {
    known_leader((node, word)) == Some(node)
}

fn has_lost_quorum(members: &[Member], is_gone: impl Fn(&Member) -> bool) -> bool {
    let voters = members.iter().filter(|member| member.is_voter).count();
    let gone = members.iter().filter(|&member| member.is_voter && is_gone(member)).count();
    voters > 0 && gone * 2 >= voters
}

fn format_proposal(promise: Promise, to: &[&str]) -> String {
    let Promise { cluster, disks: [a, b, c] } = promise;
    format!("propose {cluster} a{a} b{b} c{c} to {}", to.join(",")).trim_end().to_owned()
}
