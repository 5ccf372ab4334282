//! Finds the candidates that have a prefix of a prompt, in the index and in the earlier placements.

use crate::IndexView;
use crate::engines::pool::Replica;
use crate::identify::{PromptBlocks, SentPrefix};
use crate::pick::{HashedPrefix, PrefixKind};
use crate::request::prompt::{Checkpoint, Digests};
use crate::router::select::Candidates;
use prefixd_index::fingerprint;
use prefixd_routing_protocols::live::Sighting;
use std::sync::Arc;

/// Assumed block size of an engine that doesn't report it, in tokens.
const USUAL_BLOCK_TOKENS: u32 = 16;
/// Maximum number of checkpoints of a prompt without blocks that become hashed prefixes.
const MAX_DIGEST_PREFIXES: usize = 1_024;

/// Who has one sequence of a prompt.
pub(in crate::router) struct Matches {
    pub(in crate::router) known: PromptBlocks,
    /// Each candidate's match in the index.
    pub(super) runs: Vec<InIndex>,
    /// The most blocks that any replica of the model has.
    pub(super) best_blocks: u32,
    /// Hashed prefixes from the digests of its text, if it has no blocks.
    digest_prefixes: Arc<[HashedPrefix]>,
    /// The prefixes of the sequence that replicas have received, unless the index rules them out.
    pub(super) placements: Vec<SentPrefix>,
}

impl Matches {
    /// A sequence that no engine finds in its cache.
    pub(in crate::router) fn none(known: PromptBlocks) -> Self {
        Self::new(PromptBlocks { blocks: Arc::default(), ..known }, Vec::new(), 0, Vec::new())
    }

    fn new(known: PromptBlocks, runs: Vec<InIndex>, best_blocks: u32, placements: Vec<SentPrefix>) -> Self {
        Self { known, runs, best_blocks, digest_prefixes: Arc::default(), placements }
    }

    /// Lets parallel requests find each other by these digests, if the sequence has no blocks.
    pub(in crate::router) fn with_digests(mut self, digests: &Digests) -> Self {
        if self.known.blocks.is_empty() {
            let tokens_per_byte = f64::from(self.known.tokens) / digests.end.bytes.max(1) as f64;
            let prefixes = digests.chain.iter().take(MAX_DIGEST_PREFIXES);
            let prefix = |at: &Checkpoint| HashedPrefix {
                tokens: (at.bytes as f64 * tokens_per_byte) as u32,
                hash: at.digest as u64,
            };
            self.digest_prefixes = prefixes.map(prefix).collect();
        }
        self
    }

    /// Leading tokens that a replica got before, in whole blocks and without the last token.
    pub(super) fn sent_tokens(&self, replica: &Replica, block_tokens: u32) -> u32 {
        let Some(prefix) = self.placements.iter().find(|prefix| prefix.replica == replica.key) else { return 0 };
        // With exact tokens, the index shows whether the answer is cached as the template renders it.
        let share = if self.known.is_exact { prefix.share } else { prefix.answered_share };
        let sent = (f64::from(self.known.tokens) * share) as u32;
        let usable = sent.min(self.known.tokens.saturating_sub(1));
        let block_tokens = if block_tokens == 0 { USUAL_BLOCK_TOKENS } else { block_tokens };
        usable - usable % block_tokens
    }

    pub(super) fn prefixes(&self, block_tokens: u32) -> (Arc<[HashedPrefix]>, PrefixKind) {
        match &*self.known.blocks {
            [] => (Arc::clone(&self.digest_prefixes), PrefixKind::Digests),
            blocks if self.known.is_complete => (HashedPrefix::of_blocks(blocks, block_tokens), PrefixKind::AllBlocks),
            blocks => (HashedPrefix::of_blocks(blocks, block_tokens), PrefixKind::FirstBlocks),
        }
    }
}

/// Leading blocks of a sequence that the index has for a replica.
#[derive(Copy, Clone, Default)]
pub(super) struct InIndex {
    pub(super) blocks: u32,
    /// See [`Scope::load_blocks`].
    pub(super) load_blocks: f64,
}

impl Candidates {
    /// Matches a sequence against the candidates. `placements` is only called if the index doesn't cover every
    /// candidate, or if the node's tokens `may_differ` from the engines'.
    pub(in crate::router) fn matches(
        &self,
        index: &IndexView,
        known: PromptBlocks,
        may_differ: bool,
        placements: impl FnOnce() -> Vec<SentPrefix>,
    ) -> Matches {
        // An engine always computes the last token.
        let usable = known.tokens.saturating_sub(1).checked_div(self.scheme.block_tokens).unwrap_or(0);
        let hashes: Vec<[u8; 8]> =
            known.blocks.iter().take(usable as usize).copied().map(fingerprint::to_bytes).collect();
        let is_complete = |replica: &Arc<Replica>| self.is_reported(replica) && replica.incomplete_since_us.is_none();
        let needs_placements = !known.is_covered_by_index() || !self.all().chain(&self.peers).all(is_complete);
        let mut placements = if needs_placements || may_differ { placements() } else { Vec::new() };
        let (runs, best_blocks) = self.runs_in_index(index, &hashes);
        if known.is_exact {
            let is_unseen = placements.first().is_some_and(|longest| longest.sighting == Sighting::Unseen);
            // A match of the whole sequence proves that its tokens are right.
            if may_differ && is_unseen && best_blocks < usable {
                // The engine has other tokens for this conversation, so only its placements can locate it.
                let known = PromptBlocks { blocks: Arc::default(), is_exact: false, ..known };
                return Matches::new(known, Vec::new(), 0, placements);
            }
            placements.retain(|prefix| self.may_hold(index, &known, prefix));
        }
        Matches::new(known, runs, best_blocks, placements)
    }

    /// Finds who has a prefix of which only the hash and the number of tokens are known.
    pub(in crate::router) fn matches_of_hash(&mut self, index: &IndexView, hash: u64, tokens: u32) -> Matches {
        self.scheme.block_tokens = tokens;
        let known =
            PromptBlocks { blocks: [hash].into(), tokens, is_complete: true, is_exact: true, has_skipped_turns: false };
        self.add_holders(index, &known, Vec::new);
        let (runs, best_blocks) = self.runs_in_index(index, &[fingerprint::to_bytes(hash)]);
        Matches::new(known, runs, best_blocks, Vec::new())
    }

    /// True if the index lacks at least half of a sequence's blocks, or its last block while a replica's reports are
    /// incomplete. Tokenizing the sequence lets the ledger follow its prefill, and lets a subscriber that has missed
    /// events find the ancestors of its new blocks.
    pub(in crate::router) fn is_missing(&self, index: &IndexView, known: &PromptBlocks) -> bool {
        if !known.is_exact || self.all().any(|replica| !self.is_reported(replica)) {
            return false;
        }
        let has_gap = self.all().any(|replica| replica.incomplete_since_us.is_some());
        let block = if has_gap { known.blocks.last() } else { known.blocks.get(known.blocks.len() / 2) };
        let Some(block) = block else { return false };
        self.scope().is_some_and(|scope| !scope.is_cached(index, fingerprint::to_bytes(*block)))
    }

    /// True if a replica may hold more of a sequence with exact blocks than the index shows.
    fn may_hold(&self, index: &IndexView, known: &PromptBlocks, prefix: &SentPrefix) -> bool {
        let Some(replica) = self.all().chain(&self.peers).find(|replica| replica.key == prefix.replica) else {
            return false;
        };
        if !self.is_reported(replica) || replica.may_hold_unreported(prefix.sent_us) {
            return true;
        }
        // The skipped turns are of no use to a replica that has evicted the blocks before them.
        known.has_skipped_turns && known.blocks.last().is_none_or(|last| self.holds(index, replica, *last))
    }

    /// True if the index shows a block for a replica, whether or not the replica could resume a prompt there.
    pub(super) fn holds(&self, index: &IndexView, replica: &Replica, block: u64) -> bool {
        self.scope().is_some_and(|scope| scope.tier(index, &replica.id, fingerprint::to_bytes(block)).is_some())
    }

    /// Each candidate's match for a chain, and the longest match of any replica in blocks.
    fn runs_in_index(&self, index: &IndexView, hashes: &[[u8; 8]]) -> (Vec<InIndex>, u32) {
        let Some(scope) = self.scope() else { return (Vec::new(), 0) };
        let mut cached = Vec::new();
        let best_blocks = scope.holders(index, hashes, |holders| {
            for replica in self.all() {
                cached.push(holders.get(&replica.id).filter(|_| self.is_of_model(replica)).unwrap_or_default());
            }
            holders.iter().map(|(_, run)| run.blocks).max().unwrap_or(0)
        });
        let mut runs = Vec::with_capacity(cached.len());
        for (replica, run) in self.all().zip(cached) {
            runs.push(InIndex { blocks: run.blocks, load_blocks: scope.load_blocks(index, &replica.id, hashes, run) });
        }
        (runs, best_blocks)
    }
}
