//! Finds the peer from which candidates could pull a prefix of a prompt. The ledger decides whether to pull.

use crate::IndexView;
use crate::engines::filter::Replicas;
use crate::engines::pool::Replica;
use crate::pick::{Candidate, Pull, Role};
use crate::router::plan::PullSource;
use crate::router::select::{Candidates, Matches};
use prefixd_index::fingerprint;
use prefixd_net::environment;
use rand::seq::SliceRandom;
use std::cmp::Reverse;
use std::sync::Arc;

/// Fewest tokens that are worth the risk of a pull.
const MIN_PULL_TOKENS: u32 = 256;
/// Maximum number of holders whose offloaded blocks are looked up.
const MAX_EXAMINED: usize = 4;

pub(super) fn peers(replicas: &[Arc<Replica>]) -> Replicas {
    replicas.iter().filter(|replica| replica.engine.has_peer_tier()).cloned().collect()
}

impl Candidates {
    /// True if the pool has a replica that can pull, and another to pull from.
    pub(in crate::router) fn has_peers(&self) -> bool {
        self.peers.len() > 1
    }

    /// Sets what each candidate could pull of a sequence, and returns the source.
    pub(in crate::router) fn offer_pulls(
        &self,
        index: &IndexView,
        sequence: &Matches,
        described: &mut [Candidate],
    ) -> Option<PullSource> {
        let source = self.best_source(index, sequence)?;
        for (candidate, replica) in described.iter_mut().zip(self.all()) {
            let lacking = source.tokens.saturating_sub(candidate.cached_tokens);
            let can_pull = candidate.role == Role::Both && replica.engine.has_peer_tier();
            if can_pull
                && lacking >= MIN_PULL_TOKENS
                && replica.key != source.replica.key
                && let Some(puller) = replica.engine.puller(replica.rank)
            {
                candidate.pull = Pull { tokens: source.tokens, time_us: puller.time_us(index.now_us, lacking) };
            }
        }
        Some(source)
    }

    /// The peer that has offloaded most of a sequence. Ties are broken at random.
    fn best_source(&self, index: &IndexView, sequence: &Matches) -> Option<PullSource> {
        let mut holders = self.peer_matches(index, sequence);
        holders.retain(|found| found.tokens >= MIN_PULL_TOKENS && found.replica.engine.serves_pulls());
        environment::with_rng(|rng| holders.shuffle(rng));
        holders.sort_by_key(|found| Reverse(found.tokens));
        let mut best = None;
        let mut best_tokens = 0;
        for found in holders.iter().take(MAX_EXAMINED) {
            if found.tokens <= best_tokens {
                break;
            }
            let replica = found.replica;
            let tokens = self.offloaded_tokens(index, found);
            if tokens > best_tokens
                && let Some((host, port)) = replica.engine.peer_address(replica.rank, || self.shares_ip(replica))
            {
                best_tokens = tokens;
                best = Some(PullSource { replica: Arc::clone(replica), host, port, tokens });
            }
        }
        best
    }

    fn peer_matches<'a>(&'a self, index: &IndexView, sequence: &'a Matches) -> Vec<PeerMatch<'a>> {
        let Matches { known, .. } = sequence;
        let block_tokens = self.scheme.block_tokens;
        let mut all = Vec::with_capacity(self.peers.len());
        for replica in &self.peers {
            let can_index_tell = known.is_covered_by_index() && self.is_reported(replica);
            let tokens = if can_index_tell { 0 } else { sequence.sent_tokens(replica, block_tokens) };
            all.push(PeerMatch { replica, tokens, blocks: &[] });
        }
        let Some(scope) = self.scope() else { return all };
        let usable = known.tokens.saturating_sub(1).checked_div(block_tokens).unwrap_or(0);
        let hashes: Vec<_> = known.blocks.iter().take(usable as usize).copied().map(fingerprint::to_bytes).collect();
        scope.holders(index, &hashes, |holders| {
            for found in all.iter_mut().filter(|found| self.is_reported(found.replica)) {
                let blocks = holders.get(&found.replica.id).map_or(0, |run| run.blocks);
                found.tokens = found.tokens.max(blocks.saturating_mul(block_tokens));
                found.blocks = known.blocks.get(..blocks as usize).unwrap_or_default();
            }
        });
        all
    }

    fn offloaded_tokens(&self, index: &IndexView, found: &PeerMatch<'_>) -> u32 {
        let Some(scope) = self.scope() else { return found.tokens };
        let blocks = scope.offloaded_blocks(index, &found.replica.id, found.blocks);
        if blocks == found.blocks.len() {
            found.tokens
        } else {
            (blocks as u32).saturating_mul(self.scheme.block_tokens)
        }
    }

    fn shares_ip(&self, replica: &Replica) -> bool {
        let engine = &replica.engine;
        let pools = self.tenant.pools();
        let ip = engine.address.map(|address| address.ip());
        pools.all().any(|other| other.engine.address.map(|address| address.ip()) == ip && other.engine.id != engine.id)
    }
}

/// A prefix of a sequence that a peer has in any tier.
struct PeerMatch<'a> {
    replica: &'a Arc<Replica>,
    tokens: u32,
    /// The part that the index shows.
    blocks: &'a [u64],
}
