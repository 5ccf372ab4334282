//! FindAncestors: finds the blocks before an *orphan*, a stored block whose parent the producer doesn't know.
//!
//! Hashes are chained, so a prompt continues with the orphan's content only after the right parent hash. Each node
//! searches its [recent lookups](crate::recent_lookups), and the prompts that its extension has sent to the replica.
//! The same content can follow several prefixes, so a prefix is returned only if it is the only candidate of all nodes.

use crate::extension::Extension;
use crate::recent_lookups::{RecentLookups, RecentPrompt};
use futures::future::join_all;
use futures::{FutureExt, StreamExt};
use prefixd_index::engine::ReplicaId;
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
use tokio::time::timeout;

/// Time within which a peer that answers no polls must accept the call. Otherwise it counts as down, and its lookups as
/// lost.
const PEER_TIMEOUT: Duration = Duration::from_millis(500);
/// Time for a search on one node, including its wait for other searches.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of blocks that are compared for one orphan. Only very repetitive prompts need more.
const MAX_COMPARED_BLOCKS: usize = 1 << 20;
/// Number of blocks that a prompt must share with a longer orphan. Its last block alone can be a chat template's text.
const MIN_EQUAL_BLOCKS: usize = 2;

/// Searches for ancestors on all nodes.
pub struct AncestorSearch {
    node: Node,
    lookups: Arc<RecentLookups>,
    extension: OnceLock<Weak<dyn Extension>>,
    /// Held during a search, so that searches take at most one core.
    thread: Arc<Mutex<()>>,
}

impl AncestorSearch {
    /// Answers the searches of other nodes from now on, until it is dropped.
    pub(crate) fn start(node: Node, lookups: Arc<RecentLookups>) -> Arc<Self> {
        let search = Arc::new(Self { node, lookups, extension: OnceLock::new(), thread: Arc::default() });
        let weak = Arc::downgrade(&search);
        search.node.add_responder(move |message| {
            let request = IndexCall::decode(message).ok()?.find_ancestors?;
            let search = weak.upgrade()?;
            let answer = async move { search.find_locally(request).await.encode_to_vec().into() };
            Some(answer.into_stream().boxed())
        });
        search
    }

    /// Includes the prompts of an extension in later searches.
    pub(crate) fn set_extension(&self, extension: Weak<dyn Extension>) {
        _ = self.extension.set(extension);
    }

    /// Returns the ancestors of each orphan. They are all empty if a running node doesn't finish its search, because
    /// that node may know another candidate.
    pub async fn find(&self, request: FindAncestorsRequest) -> FindAncestorsResponse {
        let members = self.node.polled_members();
        let peers = self.node.other_members().map(|(_, members)| members).unwrap_or_default();
        let peers = members.members.iter().filter(|member| peers.contains_key(&member.node_id));
        let of_peers = join_all(peers.map(|peer| self.find_on_peer(peer, &request)));
        let (own, of_peers) = tokio::join!(self.find_locally(request.clone()), of_peers);
        let answers: Vec<_> = of_peers.into_iter().flatten().chain([own]).collect();

        let mut ancestors = vec![Ancestors::default(); request.orphans.len()];
        if answers.iter().any(|answer| answer.ancestors.len() != ancestors.len()) {
            return FindAncestorsResponse { ancestors };
        }
        for answer in answers {
            for (found, of_node) in ancestors.iter_mut().zip(answer.ancestors) {
                if of_node.ambiguous {
                    *found = AMBIGUOUS;
                }
                add_candidate(found, &of_node.prefix_hashes);
            }
        }
        FindAncestorsResponse { ancestors }
    }

    /// Returns `None` if the peer is down, and an empty list if it hasn't finished.
    async fn find_on_peer(&self, peer: &MemberStatus, request: &FindAncestorsRequest) -> Option<FindAncestorsResponse> {
        let call = IndexCall { find_ancestors: Some(request.clone()) };
        let is_running = peer.ready.is_some();
        let limit = if is_running { SEARCH_TIMEOUT } else { PEER_TIMEOUT };
        let mut frames = match timeout(limit, self.node.call(peer.node_id, call.encode_to_vec().into())).await {
            Ok(frames) => frames.ok()?,
            Err(_) => return is_running.then(FindAncestorsResponse::default),
        };
        let frame = timeout(SEARCH_TIMEOUT, frames.next()).await.ok().flatten().unwrap_or_default();
        Some(FindAncestorsResponse::decode(frame).unwrap_or_default())
    }

    /// Returns an empty list if the search doesn't finish.
    async fn find_locally(&self, request: FindAncestorsRequest) -> FindAncestorsResponse {
        let FindAncestorsRequest { tenant_id, model_id, replica_id, orphans } = request;
        let id = ReplicaId { tenant: tenant_id, model: model_id, replica: replica_id };
        let Some(engine) = self.node.view().engine(&id).map(|summary| summary.engine.registration) else {
            return FindAncestorsResponse { ancestors: vec![Ancestors::default(); orphans.len()] };
        };
        let tenant_turn = self.lookups.subscribe(&engine, Instant::now());
        let search = async {
            let turns = (tenant_turn.lock_owned().await, Arc::clone(&self.thread).lock_owned().await);
            let lookups = Arc::clone(&self.lookups);
            let extension = self.extension.get().and_then(Weak::upgrade);
            let routed = extension.map(|extension| extension.recent_prompts(&id)).unwrap_or_default();
            let work = move || {
                let _turns = turns;
                let mut prompts = lookups.prompts(&engine, Instant::now());
                prompts.extend(routed);
                orphans.iter().map(|orphan| ancestors(&prompts, orphan)).collect()
            };
            tokio::task::spawn_blocking(work).await.unwrap_or_default()
        };
        FindAncestorsResponse { ancestors: timeout(SEARCH_TIMEOUT, search).await.unwrap_or_default() }
    }
}

const AMBIGUOUS: Ancestors = Ancestors { prefix_hashes: Vec::new(), ambiguous: true };

/// Adds a prefix that an orphan can follow. An empty prefix is no candidate.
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

/// Finds the prefix that the blocks of an orphan follow in the prompts. The blocks may go on beyond the end of a
/// prompt, into its answer.
fn ancestors(prompts: &[RecentPrompt], orphan: &Orphan) -> Ancestors {
    let mut found = Ancestors::default();
    let contents = &orphan.content_hashes[..orphan.content_hashes.len().min(MAX_ORPHAN_BLOCKS)];
    let Some(first) = contents.first() else { return found };
    let mut compared = 0;
    for prompt in prompts.iter().filter(|prompt| *prompt.adapter == *orphan.adapter_id) {
        for position in fingerprint::positions_of(&prompt.hashes, *first) {
            let (before, after) = prompt.hashes.split_at(position);
            let expected = fingerprint::chain_of_contents(before.last().copied(), contents.iter().copied());
            let equal = expected.zip(after).take_while(|(expected, hash)| expected == *hash).count();
            let ends_in_orphan = equal == after.len() && equal >= MIN_EQUAL_BLOCKS;
            if equal == contents.len() || ends_in_orphan {
                add_candidate(&mut found, before);
            }
            compared += equal;
            if found.ambiguous || compared > MAX_COMPARED_BLOCKS {
                return AMBIGUOUS;
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_prefix_may_fit() {
        let prompts = [[1, 2, 3, 4], [1, 2, 3, 5], [9, 9, 3, 6]].map(|contents| RecentPrompt {
            adapter: "".into(),
            hashes: fingerprint::chain_of_contents(None, contents.into_iter()).collect(),
        });
        let find = |adapter: &str, contents: &[u64]| {
            ancestors(&prompts, &Orphan { adapter_id: adapter.into(), content_hashes: contents.into() })
        };
        assert_eq!(find("", &[2, 3]).prefix_hashes, prompts[0].hashes[..1]);
        assert_eq!(find("", &[3, 6, 7]).prefix_hashes, prompts[2].hashes[..2], "the blocks go on into the answer");
        assert_eq!(find("", &[3]), AMBIGUOUS);
        assert_eq!(find("sql", &[2, 3]), Ancestors::default());
        for contents in [&[3, 7][..], &[4, 7], &[1], &[]] {
            assert_eq!(find("", contents), Ancestors::default());
        }
    }
}
