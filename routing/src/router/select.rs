//! Matches a prompt in the index, and describes the candidates for the ledger.

use crate::engines::filter::Replicas;
use crate::engines::matches::{Run, Scope};
use crate::engines::pool::{RegisteredModel, Replica, Reports};
use crate::engines::tenant::Tenant;
use crate::identify::Known;
use crate::identify::blocks::BlockScheme;
use crate::live::Booked;
use crate::pick::{Candidate, Choice, Mark, MarkKind, Request, RequestId};
use crate::request::prompt::{Checkpoint, Digests, MAX_PROMPTS};
use crate::router::route::Route;
use crate::{IndexView, Reason};
use prefixd_index::fingerprint;
use std::sync::Arc;

/// Tokens of a block of an engine that doesn't tell.
const USUAL_BLOCK_TOKENS: u32 = 16;
/// Share of what a replica got before that the index must show for it to count instead.
const CONFIRMED_SHARE: f64 = 0.8;
/// Most checkpoints of a prompt without blocks that become marks.
const MAX_DIGEST_MARKS: usize = 1_024;

/// The replicas that may get a request, and where their caches are in the index.
pub(super) struct Candidates {
    pub(super) tenant: Arc<Tenant>,
    pub(super) model: Option<Arc<RegisteredModel>>,
    pub(super) scheme: BlockScheme,
    /// Those that generate the answer; never empty.
    pub(super) decode: Replicas,
    /// Those that only compute prompts, if any of the others only decodes.
    pub(super) prefill: Replicas,
}

/// Who has one sequence of a prompt.
pub(super) struct Matches {
    known: Known,
    /// What the index has, by the position of the replica in its model.
    runs: Vec<InIndex>,
    /// Marks from the digests of its text, if it has no blocks.
    digest_marks: Arc<[Mark]>,
    /// Keys of the replicas that got the same beginning before, each with the share of the sequence that this is.
    placements: Vec<(Arc<str>, f64)>,
}

impl Matches {
    /// A sequence that no engine finds in its cache.
    pub(super) fn none(known: Known) -> Self {
        Self::new(Known { blocks: Arc::default(), ..known }, Vec::new(), Vec::new())
    }

    fn new(known: Known, runs: Vec<InIndex>, placements: Vec<(Arc<str>, f64)>) -> Self {
        Self { known, runs, digest_marks: Arc::default(), placements }
    }

    /// Lets parallel requests find each other by these digests, if the sequence has no blocks.
    pub(super) fn with_digests(mut self, digests: &Digests) -> Self {
        if self.known.blocks.is_empty() {
            let tokens_per_byte = f64::from(self.known.tokens) / digests.end.bytes.max(1) as f64;
            let marks = digests.chain.iter().take(MAX_DIGEST_MARKS);
            let mark =
                |at: &Checkpoint| Mark { tokens: (at.bytes as f64 * tokens_per_byte) as u32, hash: at.digest as u64 };
            self.digest_marks = marks.map(mark).collect();
        }
        self
    }

    fn marks(&self, block_tokens: u32) -> (Arc<[Mark]>, MarkKind) {
        match &*self.known.blocks {
            [] => (Arc::clone(&self.digest_marks), MarkKind::Digests),
            blocks if self.known.is_complete => (Mark::of_blocks(blocks, block_tokens), MarkKind::AllBlocks),
            blocks => (Mark::of_blocks(blocks, block_tokens), MarkKind::FirstBlocks),
        }
    }
}

/// Leading blocks of a sequence that the index has for a replica.
#[derive(Copy, Clone, Default)]
struct InIndex {
    blocks: u32,
    /// See [`Scope::load_blocks`].
    load_blocks: f64,
}

/// Tokens of a sequence that a replica has.
#[derive(Copy, Clone)]
struct Cached {
    tokens: u32,
    /// Time to load them, as tokens.
    load_tokens: u32,
    /// False if only the placements say so.
    is_in_index: bool,
}

impl Candidates {
    /// All candidates.
    pub(super) fn all(&self) -> impl Iterator<Item = &Arc<Replica>> {
        self.decode.iter().chain(&self.prefill)
    }

    /// Finds who has a sequence. `placements` is only called if the index can't tell for every candidate.
    pub(super) fn matches(
        &self,
        index: &IndexView,
        known: Known,
        placements: impl FnOnce() -> Vec<(Arc<str>, f64)>,
    ) -> Matches {
        // An engine always computes the last token.
        let usable = known.tokens.saturating_sub(1).checked_div(self.scheme.block_tokens).unwrap_or(0);
        let hashes: Vec<[u8; 8]> =
            known.blocks.iter().take(usable as usize).copied().map(fingerprint::to_bytes).collect();
        let needs_placements = !known.is_exact || self.all().any(|replica| !self.is_reported(replica));
        let placements = if needs_placements { placements() } else { Vec::new() };
        Matches::new(known, self.runs_in_index(index, &hashes), placements)
    }

    /// Finds who has a prefix of which only the hash and the number of tokens are known.
    pub(super) fn matches_of_hash(&mut self, index: &IndexView, hash: u64, tokens: u32) -> Matches {
        self.scheme.block_tokens = tokens;
        let known = Known { blocks: [hash].into(), tokens, is_complete: true, is_exact: true };
        Matches::new(known, self.runs_in_index(index, &[fingerprint::to_bytes(hash)]), Vec::new())
    }

    /// Describes the sequences of a prompt and the candidates for a ledger. `conversation` is the same for all turns.
    pub(super) fn describe(
        &self,
        id: RequestId,
        sequences: &[Matches],
        conversation: u64,
    ) -> (Request, Vec<Candidate>) {
        let (marks, mark_kind) =
            sequences.first().map(|first| first.marks(self.scheme.block_tokens)).unwrap_or_default();
        let tokens = sequences.iter().fold(0, |sum: u32, one| sum.saturating_add(one.known.tokens)).max(1);
        let request = Request { id, tokens, marks, mark_kind, adapter: Arc::clone(&self.scheme.adapter), conversation };
        let candidate = |replica: &Arc<Replica>| {
            let cached = || sequences.iter().map(|one| self.cached(one, replica));
            Candidate {
                engine: Arc::clone(&replica.key),
                role: replica.role,
                reports_cache: replica.reports == Reports::Current,
                cached_tokens: cached().fold(0, |sum: u32, one| sum.saturating_add(one.tokens)),
                load_tokens: cached().fold(0, |sum: u32, one| sum.saturating_add(one.load_tokens)),
            }
        };
        (request, self.all().map(candidate).collect())
    }

    /// The route for a choice among the candidates of [`Candidates::describe`]. `authorization` is the client's header.
    pub(super) fn route(
        &self,
        sequences: &[Matches],
        request: &Request,
        chosen: Option<(Choice, Booked)>,
        authorization: Option<&Arc<str>>,
    ) -> Result<Route, Reason> {
        let (first, (choice, booked)) = (sequences.first().ok_or(Reason::NoPrompt)?, chosen.ok_or(Reason::NoEngine)?);
        let lost: Vec<_> = {
            let mut ledger = self.tenant.ledger.lock();
            self.all().filter(|replica| ledger.take_lost(&replica.key)).collect()
        };
        lost.iter().for_each(|replica| replica.engine.health().record_lost_request(authorization));
        let at = |position: usize| self.all().nth(position).cloned();
        let (replica, prefill) = (at(choice.engine).ok_or(Reason::NoEngine)?, choice.prefill.and_then(at));
        let computing = prefill.as_ref().unwrap_or(&replica);
        let cached = sequences.iter().fold(0, |sum: u32, one| sum.saturating_add(self.cached(one, computing).tokens));
        let in_index = first.runs.iter().map(|run| run.blocks * self.scheme.block_tokens).max().unwrap_or(0);
        Ok(Route {
            reason: match cached {
                0 => Reason::Load,
                _ if self.cached(first, computing).is_in_index => Reason::CachedPrefix,
                _ => Reason::Conversation,
            },
            is_estimate: !self.is_reported(computing) || !sequences.iter().all(|one| one.known.is_exact),
            replica,
            prefill,
            prompt_tokens: request.tokens,
            cached_tokens: cached,
            best_cached_tokens: in_index.max(cached),
            has_exact_length: sequences.len() < MAX_PROMPTS
                && sequences.iter().all(|one| one.known.is_exact && one.known.is_complete),
            token_ids: None,
            booked,
        })
    }

    fn cached(&self, sequence: &Matches, replica: &Replica) -> Cached {
        let (size, known) = (self.scheme.block_tokens, &sequence.known);
        let run = self.position(replica).and_then(|at| sequence.runs.get(at).copied()).unwrap_or_default();
        let (in_index, load_tokens) = (run.blocks.saturating_mul(size), (run.load_blocks * f64::from(size)) as u32);
        let placed = sequence.placements.iter().find(|(key, _)| *key == replica.key);
        let share = placed.filter(|_| !known.is_exact || !self.is_reported(replica)).map_or(0.0, |(_, share)| *share);
        let size = if size == 0 { USUAL_BLOCK_TOKENS } else { size };
        let sent = ((f64::from(known.tokens) * share) as u32).min(known.tokens.saturating_sub(1)) / size * size;
        let is_in_index = f64::from(in_index) >= CONFIRMED_SHARE * f64::from(sent);
        Cached { tokens: if is_in_index { in_index } else { sent }, load_tokens, is_in_index }
    }

    /// True if the index shows what a replica has cached.
    fn is_reported(&self, replica: &Replica) -> bool {
        replica.reports == Reports::Current && self.position(replica).is_some()
    }

    /// Position of a replica in the model, if it is registered for it.
    fn position(&self, replica: &Replica) -> Option<usize> {
        let (own, position) = replica.model.as_ref()?;
        Arc::ptr_eq(own, self.model.as_ref()?).then_some(*position)
    }

    fn runs_in_index(&self, index: &IndexView, hashes: &[[u8; 8]]) -> Vec<InIndex> {
        let Some(model) = self.model.as_deref() else { return Vec::new() };
        let (scope, mut runs) = (Scope::new(model, &self.scheme.adapter), vec![Run::default(); model.positions.len()]);
        scope
            .for_each_match(index, hashes, |position, run| runs.get_mut(position).into_iter().for_each(|at| *at = run));
        let with_load = |(position, run): (usize, Run)| InIndex {
            blocks: run.blocks,
            load_blocks: scope.load_blocks(index, position, hashes, run),
        };
        runs.into_iter().enumerate().map(with_load).collect()
    }
}
