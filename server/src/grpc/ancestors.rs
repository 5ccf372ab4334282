//! FindAncestors: finds the blocks before an *orphan*, a run of stored blocks whose parent the producer doesn't know.
//!
//! Hashes are chained, so a prompt continues with the orphan's content only after the right parent hash. Each node
//! searches its [recent lookups](crate::recent_lookups), and the prompts that its extension has sent to the replica.
//! The same content can follow several prefixes, so a prefix is returned only if it is the only candidate of all nodes.
//!
//! A prefill ends where its prompt ends, so a search compares the end of an orphan with the end of each lookup. That
//! doesn't depend on the length of the prompts. While its tenant's budget allows, it also reads the newest lookups as a
//! whole, to find aborted prefills, and the same content in the middle of another prompt.

use crate::extension::Chooser;
use crate::recent_lookups::{History, Lookup, PromptEnd, RecentLookups, RecentPrompt};
use futures::future::join_all;
use futures::{FutureExt, StreamExt};
use prefixd_index::engine::{Registration, ReplicaId};
use prefixd_index::fingerprint;
use prefixd_proto::admin::MemberStatus;
use prefixd_proto::engine::{Ancestors, FindAncestorsRequest, FindAncestorsResponse, Orphan};
use prefixd_proto::engines::MAX_ORPHAN_BLOCKS;
use prefixd_proto::node::IndexCall;
use prefixd_raft::Node;
use prost::Message;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};
use tokio::sync::Mutex;
use tokio::task::JoinError;
use tokio::time::timeout;
use tonic::codegen::Bytes;

/// Time for a search on one node, including its wait for other searches.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of blocks that are compared for one orphan. Only very repetitive prompts need more, and the
/// orphan then counts as ambiguous.
const MAX_COMPARED_BLOCKS: usize = 1 << 20;
/// Blocks of the newest lookups that are read as a whole for one orphan. A search reads this many or none: a smaller
/// window could hold another prompt with the orphan's content, but miss the real prompt, and give wrong ancestors.
const WHOLE_BLOCKS: usize = 1 << 19;
/// Minimum number of equal blocks if a prompt ends inside the orphan. One block proves too little, because the last
/// block of many prompts is the same text of a chat template.
const MIN_EQUAL_BLOCKS: usize = 2;

/// The result for an orphan that can follow several prefixes.
const AMBIGUOUS: Ancestors = Ancestors { prefix_hashes: Vec::new(), ambiguous: true };

/// The result of the search on one node.
enum NodeResult {
    /// The ancestors of each orphan.
    Finished(Vec<Ancestors>),
    /// The node is running, but hasn't finished in time.
    Unfinished,
    /// The node is down, so its recent lookups are lost.
    Down,
}

impl NodeResult {
    /// Converts the result for a peer. On the wire, an unfinished search is an empty list.
    fn into_response(self) -> FindAncestorsResponse {
        match self {
            Self::Finished(ancestors) => FindAncestorsResponse { ancestors },
            Self::Unfinished | Self::Down => FindAncestorsResponse::default(),
        }
    }
}

/// Searches for ancestors on all nodes.
pub struct AncestorSearch {
    node: Node,
    lookups: Arc<RecentLookups>,
    chooser: OnceLock<Weak<dyn Chooser>>,
    /// Held during a search, so that searches take at most one core.
    search_lock: Arc<Mutex<()>>,
    /// Time limit for calling a peer that doesn't answer status polls. After it, the search continues without the peer.
    silent_peer_timeout: Duration,
}

impl AncestorSearch {
    /// Creates the search, which also answers the calls of peers until it is dropped.
    pub(crate) fn start(node: Node, lookups: Arc<RecentLookups>, election_min: Duration) -> Arc<Self> {
        // A round trip between nodes stays well below the election timeout.
        let silent_peer_timeout = election_min / 2;
        let search = Arc::new(Self {
            node,
            lookups,
            chooser: OnceLock::new(),
            search_lock: Arc::default(),
            silent_peer_timeout,
        });
        let weak = Arc::downgrade(&search);
        search.node.add_call_handler(move |message| {
            // This handler declines all other calls.
            let request = IndexCall::decode(message).ok()?.find_ancestors?;
            let answer = weak.upgrade()?.answer_peer(request);
            Some(answer.into_stream().boxed())
        });
        search
    }

    async fn answer_peer(self: Arc<Self>, request: FindAncestorsRequest) -> Bytes {
        let response = self.find_locally(request).await.into_response();
        response.encode_to_vec().into()
    }

    /// Includes the prompts of an extension in later searches. Only the first call has an effect.
    pub(crate) fn set_chooser(&self, chooser: Weak<dyn Chooser>) {
        _ = self.chooser.set(chooser);
    }

    /// Returns the ancestors of each orphan. They are all empty if a running node doesn't finish its search, because
    /// that node may know another candidate.
    pub async fn find(&self, request: FindAncestorsRequest) -> FindAncestorsResponse {
        let members = self.node.polled_members();
        let peer_names = self.node.other_members().map(|others| others.names).unwrap_or_default();
        let peers = members.members.iter().filter(|member| peer_names.contains_key(&member.node_id));
        let peer_searches = join_all(peers.map(|peer| self.find_on_peer(peer, &request)));
        let (local, mut results) = tokio::join!(self.find_locally(request.clone()), peer_searches);
        results.push(local);

        let mut merged = nothing_found(&request.orphans);
        for result in results {
            match result {
                NodeResult::Finished(ancestors) => merge(&mut merged.ancestors, &ancestors),
                NodeResult::Unfinished => return nothing_found(&request.orphans),
                NodeResult::Down => {}
            }
        }
        merged
    }

    async fn find_on_peer(&self, peer: &MemberStatus, request: &FindAncestorsRequest) -> NodeResult {
        let call = IndexCall { find_ancestors: Some(request.clone()) };
        // Only a peer that has answered the status poll has a readiness.
        let is_running = peer.ready.is_some();
        let limit = if is_running { SEARCH_TIMEOUT } else { self.silent_peer_timeout };
        let mut frames = match timeout(limit, self.node.call(peer.node_id, call.encode_to_vec().into())).await {
            Ok(Ok(frames)) => frames,
            Err(_elapsed) if is_running => return NodeResult::Unfinished,
            Err(_elapsed) => return NodeResult::Down,
            // The peer is unreachable or refuses calls. The search continues without it, whatever the cause.
            Ok(Err(_)) => return NodeResult::Down,
        };
        let Ok(Some(frame)) = timeout(SEARCH_TIMEOUT, frames.next()).await else { return NodeResult::Unfinished };
        match FindAncestorsResponse::decode(frame) {
            Ok(response) if response.ancestors.len() == request.orphans.len() => {
                NodeResult::Finished(response.ancestors)
            }
            // Neither the empty list of an unfinished search nor an invalid answer rules out other candidates.
            Ok(_) | Err(_) => NodeResult::Unfinished,
        }
    }

    /// Searches the prompts that this node knows.
    async fn find_locally(&self, request: FindAncestorsRequest) -> NodeResult {
        let FindAncestorsRequest { tenant_id, model_id, replica_id, orphans } = request;
        let id = ReplicaId { tenant: tenant_id, model: model_id, replica: replica_id };
        let Some(registration) = self.node.view().engine(&id).map(|summary| summary.engine.registration) else {
            return NodeResult::Finished(nothing_found(&orphans).ancestors);
        };
        // A node remembers lookups only for the engines that search.
        let history = self.lookups.subscribe(&registration, Instant::now());
        match timeout(SEARCH_TIMEOUT, self.lock_and_search(history, registration, orphans)).await {
            Ok(Ok(ancestors)) => NodeResult::Finished(ancestors),
            // The panic hook has logged the failure.
            Ok(Err(_panic)) => NodeResult::Unfinished,
            Err(_elapsed) => NodeResult::Unfinished,
        }
    }

    /// Waits for earlier searches, and then searches on a blocking thread.
    async fn lock_and_search(
        &self,
        history: Arc<Mutex<History>>,
        registration: Registration,
        orphans: Vec<Orphan>,
    ) -> Result<Vec<Ancestors>, JoinError> {
        // The tenant's lock comes first, so that each tenant has at most one search waiting for the node's lock.
        let mut history = history.lock_owned().await;
        let node_guard = Arc::clone(&self.search_lock).lock_owned().await;
        let lookups = Arc::clone(&self.lookups);
        let chooser = self.chooser.get().and_then(Weak::upgrade);
        let sent_prompts = chooser.map(|chooser| chooser.recent_prompts(&registration.id)).unwrap_or_default();
        let search = move || {
            // The thread holds the locks, because it continues after a timeout.
            let _node_guard = node_guard;
            lookups.refresh(&mut history, Instant::now());
            find_all(&mut history, &sent_prompts, &registration, &orphans)
        };
        tokio::task::spawn_blocking(search).await
    }
}

fn nothing_found(orphans: &[Orphan]) -> FindAncestorsResponse {
    FindAncestorsResponse { ancestors: vec![Ancestors::default(); orphans.len()] }
}

/// Adds the candidates of one node. Both lists have one element for each orphan.
fn merge(merged: &mut [Ancestors], from_node: &[Ancestors]) {
    for (found, candidate) in merged.iter_mut().zip(from_node) {
        if candidate.ambiguous {
            *found = AMBIGUOUS;
        } else {
            add_candidate(found, &candidate.prefix_hashes);
        }
    }
}

/// Adds a prefix that an orphan can follow. As on the wire, an empty prefix means that none was found.
fn add_candidate(found: &mut Ancestors, prefix: &[u64]) {
    if found.ambiguous || prefix.is_empty() {
        return;
    }
    if found.prefix_hashes.is_empty() {
        found.prefix_hashes = prefix.to_vec();
    } else if found.prefix_hashes != prefix {
        *found = AMBIGUOUS;
    }
}

/// Finds the ancestors of each orphan in a tenant's lookups, and in the prompts that were sent to the engine.
fn find_all(history: &mut History, sent: &[RecentPrompt], engine: &Registration, orphans: &[Orphan]) -> Vec<Ancestors> {
    let mut found = Vec::new();
    for orphan in orphans {
        let mut search = OrphanSearch::new(orphan);
        for prompt in sent {
            search.read_whole(prompt);
        }
        let began = Instant::now();
        let read_lookups = if history.has_read_budget() { search.read_newest(history, engine) } else { 0 };
        history.charge(began.elapsed());
        search.read_ends(history.lookups().skip(read_lookups), engine);
        found.push(search.found);
    }
    found
}

/// The search for the prefix that the blocks of one orphan follow.
struct OrphanSearch<'a> {
    adapter: &'a str,
    /// Content hashes of the orphan's blocks.
    contents: &'a [u64],
    found: Ancestors,
    compared_blocks: usize,
    /// Blocks that were compared in prompts which seem to repeat the prefix in `found`.
    repeated_blocks: usize,
}

impl<'a> OrphanSearch<'a> {
    fn new(orphan: &'a Orphan) -> Self {
        let contents = &orphan.content_hashes[..orphan.content_hashes.len().min(MAX_ORPHAN_BLOCKS)];
        Self {
            adapter: &orphan.adapter_id,
            contents,
            found: Ancestors::default(),
            compared_blocks: 0,
            repeated_blocks: 0,
        }
    }

    /// Reads the newest lookups for an engine as a whole, up to [`WHOLE_BLOCKS`]. Returns the position in the
    /// history of the first lookup that didn't fit.
    fn read_newest(&mut self, history: &History, engine: &Registration) -> usize {
        let mut blocks = 0;
        let mut passed = 0;
        for lookup in history.lookups() {
            if lookup.is_for(engine) {
                blocks += lookup.prompt.hashes.len();
                if blocks > WHOLE_BLOCKS {
                    break;
                }
                self.read_whole(&lookup.prompt);
            }
            passed += 1;
        }
        passed
    }

    /// Reads the ends of the lookups for an engine.
    fn read_ends<'l>(&mut self, lookups: impl Iterator<Item = &'l Lookup>, engine: &Registration) {
        for lookup in lookups {
            if self.may_end_near(&lookup.end) && lookup.is_for(engine) {
                self.read_end(&lookup.prompt);
            }
        }
    }

    /// Looks for the orphan anywhere in a prompt.
    fn read_whole(&mut self, prompt: &RecentPrompt) {
        let Some(first) = self.contents.first().filter(|_| !self.found.ambiguous) else { return };
        for position in fingerprint::positions_of(&prompt.hashes, *first) {
            self.compare_at(prompt, position);
        }
    }

    /// False if the orphan ends more than one block before or after the end of a prompt. The last chunk of a prefill
    /// may be a single block, and an event may include a block of the answer.
    fn may_end_near(&self, &[first, second, last]: &PromptEnd) -> bool {
        let Some((content, earlier)) = self.contents.split_last() else { return false };
        fingerprint::chained(second, *content) == last
            || fingerprint::chained(first, *content) == second
            || earlier.last().is_some_and(|content| fingerprint::chained(second, *content) == last)
    }

    /// Looks for the orphan where it would end within one block of a prompt's end.
    fn read_end(&mut self, prompt: &RecentPrompt) {
        let blocks = prompt.hashes.len();
        for end in blocks - 1..=blocks + 1 {
            if let Some(position) = end.checked_sub(self.contents.len()) {
                self.compare_at(prompt, position);
            }
        }
    }

    /// Adds the blocks before `position` as a candidate if the orphan follows them. The orphan may go on beyond the end
    /// of the prompt, into its answer.
    fn compare_at(&mut self, prompt: &RecentPrompt, position: usize) {
        if self.found.ambiguous || *prompt.adapter != *self.adapter {
            return;
        }
        let (before, after) = prompt.hashes.split_at(position);
        // A popular prompt is looked up many times. Some repeats are compared, because a lookup may have forged hashes.
        let known = &self.found.prefix_hashes;
        let is_repeat = before.len() == known.len() && before.last() == known.last();
        if is_repeat && self.repeated_blocks > MAX_COMPARED_BLOCKS {
            return;
        }
        let expected = fingerprint::chain_of_contents(before.last().copied(), self.contents.iter().copied());
        let equal_blocks = expected.zip(after).take_while(|(expected, hash)| expected == *hash).count();
        let ends_in_orphan = equal_blocks == after.len() && equal_blocks >= MIN_EQUAL_BLOCKS;
        if equal_blocks == self.contents.len() || ends_in_orphan {
            add_candidate(&mut self.found, before);
        }
        if is_repeat {
            self.repeated_blocks += before.len() + equal_blocks;
            return;
        }
        self.compared_blocks += equal_blocks;
        if self.compared_blocks > MAX_COMPARED_BLOCKS {
            self.found = AMBIGUOUS;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prefixd_harness::in_process::{Server, wait_until};
    use prefixd_index::LookupRequest;
    use prefixd_index::command::Command;
    use prefixd_index::engine::EngineInfo;

    fn find_in_prompts(prompts: &[RecentPrompt], orphan: &Orphan) -> Ancestors {
        let mut search = OrphanSearch::new(orphan);
        for prompt in prompts {
            search.read_whole(prompt);
        }
        search.found
    }

    /// Looks up prompts with one token in each block, and searches for an orphan.
    /// Returns the number of its ancestors; `None` if they are ambiguous.
    fn count_ancestors(prompts: &[(&str, &[u32])], orphan: &[u32], has_budget: bool) -> Option<usize> {
        let engine = |model: &str| {
            let id = ReplicaId { tenant: "t".into(), model: model.into(), replica: "r".into() };
            let info = EngineInfo { scheme: "s".into(), block_tokens: 1, ..EngineInfo::default() };
            Registration { number: 1, cluster_id: 1, id, is_new_cache: true, info }
        };
        let recent = RecentLookups::new(1 << 30, Arc::default());
        let now = Instant::now();
        for (model, token_ids) in prompts {
            recent.subscribe(&engine(model), now);
            let lookup = LookupRequest::<&[u8]> { tenant: "t", model, scheme: "s", token_ids, ..Default::default() };
            recent.record(&lookup, now);
        }
        let history = recent.subscribe(&engine("m"), now);
        let mut history = history.blocking_lock();
        recent.refresh(&mut history, now);
        if !has_budget {
            history.charge(Duration::from_secs(1));
        }
        let content_hashes = orphan.chunks(1).map(fingerprint::content_hash).collect();
        let orphan = Orphan { adapter_id: String::new(), content_hashes };
        let found = find_all(&mut history, &[], &engine("m"), &[orphan]).remove(0);
        (!found.ambiguous).then_some(found.prefix_hashes.len())
    }

    #[test]
    fn the_end_of_a_prompt_is_found_without_reading_the_prompt() {
        let prompts: [(&str, &[u32]); 4] =
            [("m", &[1, 2, 3, 4, 5, 6]), ("m", &[7, 8]), ("m", &[9, 9, 6]), ("another", &[9, 4, 5, 6])];
        for (orphan, ancestors) in [
            (&[4, 5, 6][..], Some(3)),
            (&[4, 5], Some(3)),
            (&[5, 6, 20], Some(4)),
            (&[8], Some(1)),
            (&[6], None),
            (&[20, 5, 6], Some(0)),
            (&[1, 2, 3, 4, 5, 6], Some(0)),
            (&[2, 3], Some(0)),
            (&[], Some(0)),
        ] {
            assert_eq!(count_ancestors(&prompts, orphan, false), ancestors, "{orphan:?}");
        }
    }

    #[test]
    fn the_newest_prompts_are_read_as_a_whole_within_the_budget() {
        let prompts: [(&str, &[u32]); 2] = [("m", &[1, 2, 3, 4, 5, 6]), ("m", &[9, 9, 3, 4])];
        assert_eq!(count_ancestors(&prompts, &[2, 3], true), Some(1));
        assert_eq!(count_ancestors(&prompts, &[2, 3], false), Some(0));
        assert_eq!(count_ancestors(&prompts, &[3, 4], true), None, "also in the middle of another prompt");

        let long = vec![0; WHOLE_BLOCKS / 8];
        let mut with_newer = prompts.to_vec();
        with_newer.extend([("m", &long[..]); 8]);
        assert_eq!(count_ancestors(&with_newer, &[2, 3], true), Some(0));
        assert_eq!(count_ancestors(&with_newer, &[5, 6], true), Some(4));
    }

    #[test]
    fn only_one_prefix_may_fit() {
        let prompts = [[1, 2, 3, 4], [1, 2, 3, 5], [9, 9, 3, 6]].map(|contents| RecentPrompt {
            adapter: "".into(),
            hashes: fingerprint::chain_of_contents(None, contents.into_iter()).collect(),
        });
        let find = |adapter: &str, contents: &[u64]| {
            find_in_prompts(&prompts, &Orphan { adapter_id: adapter.into(), content_hashes: contents.into() })
        };
        assert_eq!(find("", &[2, 3]).prefix_hashes, prompts[0].hashes[..1]);
        assert_eq!(find("", &[3, 6, 7]).prefix_hashes, prompts[2].hashes[..2], "the blocks go on into the answer");
        assert_eq!(find("", &[3]), AMBIGUOUS);
        assert_eq!(find("sql", &[2, 3]), Ancestors::default());
        assert_eq!(find("", &[3, 7]), Ancestors::default(), "the second block differs");
        assert_eq!(find("", &[4, 7]), Ancestors::default(), "the prompt ends after one equal block");
        assert_eq!(find("", &[1]), Ancestors::default(), "a first block has no ancestors");
        assert_eq!(find("", &[]), Ancestors::default());
    }

    #[test]
    fn nodes_must_not_contradict_each_other() {
        let prefix = |hashes: &[u64]| Ancestors { prefix_hashes: hashes.into(), ambiguous: false };
        for (first, second, expected) in [
            (prefix(&[]), prefix(&[1]), prefix(&[1])),
            (prefix(&[1]), prefix(&[]), prefix(&[1])),
            (prefix(&[1]), prefix(&[1]), prefix(&[1])),
            (prefix(&[1, 3]), prefix(&[2, 3]), AMBIGUOUS),
            (prefix(&[1]), AMBIGUOUS, AMBIGUOUS),
            (AMBIGUOUS, prefix(&[1]), AMBIGUOUS),
        ] {
            let mut merged = [first];
            merge(&mut merged, &[second]);
            assert_eq!(merged, [expected]);
        }
    }

    #[test]
    fn too_many_comparisons_make_an_orphan_ambiguous_unless_they_are_repeats() {
        let prompt = |first: u64, last: u64| {
            let contents = [first].into_iter().chain(1..1_024).chain([last]);
            RecentPrompt { adapter: "".into(), hashes: fingerprint::chain_of_contents(None, contents).collect() }
        };
        // Only the first 1,024 blocks of an orphan are compared.
        let orphan = Orphan { adapter_id: String::new(), content_hashes: (1..1_026).collect() };
        let mut prompts = vec![prompt(0, 1_024); 2_000];
        prompts.extend(vec![prompt(7, 0); 1_024]);
        assert_eq!(find_in_prompts(&prompts, &orphan).prefix_hashes, prompts[0].hashes[..1]);
        prompts.push(prompt(7, 0));
        assert_eq!(find_in_prompts(&prompts, &orphan), AMBIGUOUS);
    }

    #[test]
    fn a_lookup_with_forged_ancestors_makes_an_orphan_ambiguous() {
        let mut hashes: Vec<u64> = fingerprint::chain_of_contents(None, 1..5).collect();
        let honest = RecentPrompt { adapter: "".into(), hashes: hashes.clone().into() };
        hashes[0] = 7;
        let forged = RecentPrompt { adapter: "".into(), hashes: hashes.into() };
        let orphan = Orphan { adapter_id: String::new(), content_hashes: vec![3, 4] };
        assert_eq!(find_in_prompts(&[forged, honest], &orphan), AMBIGUOUS);
    }

    #[tokio::test]
    async fn nothing_is_found_unless_a_running_peer_finishes() {
        let server = Server::start().await;
        let node = &server.running.node;
        let id = ReplicaId { tenant: "t".into(), model: "m".into(), replica: "r".into() };
        let info = EngineInfo { scheme: "vllm".into(), block_tokens: 1, ..EngineInfo::default() };
        let engine = Registration { number: 1, cluster_id: node.cluster_id().unwrap(), id, is_new_cache: true, info };
        assert!(node.propose(Command::RegisterEngine(Box::new(engine.clone()))).await.is_ok());
        let peers = format!("prefixd={}", server.bound.node);
        let _peer = Server::start_unready(&[("peers", &peers), ("node_name", "new"), ("bootstrap", "never")]).await;

        let lookups = Arc::new(RecentLookups::new(1 << 30, Arc::default()));
        let search = AncestorSearch::start(node.clone(), lookups, Duration::from_secs(1));
        search.lookups.subscribe(&engine, Instant::now());
        let lookup = LookupRequest::<&[u8]> {
            tenant: "t",
            model: "m",
            scheme: "vllm",
            token_ids: &[1, 2, 3],
            ..Default::default()
        };
        search.lookups.record(&lookup, Instant::now());
        let orphans = vec![Orphan { adapter_id: String::new(), content_hashes: vec![fingerprint::content_hash(&[2])] }];
        let request =
            FindAncestorsRequest { tenant_id: "t".into(), model_id: "m".into(), replica_id: "r".into(), orphans };
        let nothing = nothing_found(&request.orphans);
        let peer_runs = || node.polled_members().members.iter().any(|peer| peer.name == "new" && peer.ready.is_some());
        let is_found = async || peer_runs() && search.find(request.clone()).await != nothing && peer_runs();
        wait_until("both nodes finish a search", is_found).await;

        // Blocking this thread stalls the connection to the peer, while the search runs in virtual time.
        let searching = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build();
            runtime.unwrap().block_on(search.find(request))
        });
        assert_eq!(searching.join().unwrap(), nothing);
    }
}
