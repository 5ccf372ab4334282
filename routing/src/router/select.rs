//! Matches a prompt in the index, and picks among the candidates.

use crate::engines::filter::Replicas;
use crate::engines::matches::{Scope, for_each_match, holds};
use crate::engines::pool::{RegisteredModel, Replica, Reports, Role};
use crate::engines::tenant::Tenant;
use crate::identify::Known;
use crate::identify::blocks::BlockScheme;
use crate::pick::{Candidate, PromptBlocks};
use crate::request::prompt::MAX_PROMPTS;
use crate::router::route::{Bookings, Route};
use crate::{IndexView, Reason};
use prefixd_index::fingerprint;
use std::sync::Arc;

/// Tokens of a block of an engine that doesn't tell.
const USUAL_BLOCK_TOKENS: u32 = 16;
/// Share of what a replica got before that the index must show for it to count instead.
const CONFIRMED_SHARE: f64 = 0.8;
/// Uncached tokens above which a separate prefill engine is worth the transfer of its result.
const PREFILL_MIN_TOKENS: u32 = 512;

/// The replicas that may get a request, and where their caches are in the index.
pub(super) struct Candidates {
    pub(super) tenant: Arc<Tenant>,
    pub(super) model: Option<Arc<RegisteredModel>>,
    pub(super) scheme: BlockScheme,
    /// Those that generate the answer; never empty.
    pub(super) decode: Replicas,
    /// Those that can compute the prompt for a replica that only decodes.
    pub(super) prefill: Replicas,
}

/// Who has one sequence of a prompt.
pub(super) struct Matches {
    known: Known,
    /// Leading blocks according to the index, by the position of the replica in its model.
    blocks: Vec<u32>,
    /// Keys of the replicas that got the same beginning before, each with the share of the sequence that this is.
    placements: Vec<(Arc<str>, f64)>,
}

impl Matches {
    /// A sequence that no engine finds in its cache.
    pub(super) fn none(known: Known) -> Self {
        Self { known: Known { blocks: Arc::default(), ..known }, blocks: Vec::new(), placements: Vec::new() }
    }
}

/// Tokens of a sequence that a replica has.
#[derive(Copy, Clone)]
struct Cached {
    tokens: u32,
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
        Matches { known, blocks: self.blocks_in_index(index, &hashes), placements }
    }

    /// Finds who has a prefix of which only the hash and the number of tokens are known.
    pub(super) fn matches_of_hash(&mut self, index: &IndexView, hash: u64, tokens: u32) -> Matches {
        self.scheme.block_tokens = tokens;
        let known = Known { blocks: [hash].into(), tokens, is_complete: true, is_exact: true };
        Matches { known, blocks: self.blocks_in_index(index, &[fingerprint::to_bytes(hash)]), placements: Vec::new() }
    }

    /// Chooses a replica for the sequences of a prompt, and one for the prefill if that is separate. `conversation` is the
    /// same for all turns, and `authorization` the client's header.
    pub(super) fn pick(
        &self,
        index: &IndexView,
        sequences: &[Matches],
        conversation: u64,
        authorization: Option<&Arc<str>>,
    ) -> Result<Route, Reason> {
        let first = sequences.first().ok_or(Reason::NoPrompt)?;
        let prompt = PromptBlocks {
            tokens: sequences.iter().fold(0, |sum: u32, one| sum.saturating_add(one.known.tokens)).max(1),
            block_tokens: self.scheme.block_tokens,
            blocks: Arc::clone(&first.known.blocks),
            is_complete: first.known.is_complete,
            conversation,
        };
        let cached_tokens =
            |replica: &Replica| sequences.iter().map(|one| self.cached(one, replica).tokens).sum::<u32>();
        let mut bookings = Bookings { tenant: Arc::clone(&self.tenant), replicas: Vec::new() };
        let mut choose = |replicas: &'_ [Arc<Replica>]| {
            let candidates = replicas.iter().map(|replica| Candidate {
                engine: &replica.key,
                reports_cache: replica.reports == Reports::Current,
                cached_blocks: self.cached_blocks(first, replica),
                expected_tokens: cached_tokens(replica),
            });
            let is_cached = |at: usize, block: u64| {
                let place = self.scope().zip(replicas.get(at).and_then(|replica| self.position(replica)));
                place.is_some_and(|(scope, position)| holds(index, &scope, position, fingerprint::to_bytes(block)))
            };
            let candidates: Vec<_> = candidates.collect();
            let mut picker = self.tenant.picker.lock();
            let choice = picker.pick(index.now_us, &prompt, &candidates, is_cached)?;
            let lost = picker.take_lost();
            drop(picker);
            for replica in replicas.iter().filter(|replica| lost.contains(&replica.key)) {
                replica.engine.health().record_lost_request(authorization);
            }
            let replica = Arc::clone(replicas.get(choice.engine)?);
            bookings.replicas.push((Arc::clone(&replica.key), choice.booking));
            Some((replica, choice.cached_tokens))
        };
        let (replica, expected_tokens) = choose(&self.decode).ok_or(Reason::NoEngine)?;
        let is_worth_it = replica.role == Role::Decode && prompt.tokens - expected_tokens >= PREFILL_MIN_TOKENS;
        let prefill = is_worth_it.then(|| choose(&self.prefill)).flatten().map(|(replica, _)| replica);
        let computing = prefill.as_ref().unwrap_or(&replica);
        let (cached, is_reported) = (cached_tokens(computing), self.is_reported(computing));
        let in_index = first.blocks.iter().max().map_or(0, |blocks| blocks * self.scheme.block_tokens);
        Ok(Route {
            reason: match cached {
                0 => Reason::Load,
                _ if self.cached(first, computing).is_in_index => Reason::CachedPrefix,
                _ => Reason::Conversation,
            },
            replica,
            prefill,
            prompt_tokens: prompt.tokens,
            cached_tokens: cached,
            best_cached_tokens: in_index.max(cached),
            is_estimate: !is_reported || !sequences.iter().all(|one| one.known.is_exact),
            has_exact_length: sequences.len() < MAX_PROMPTS
                && sequences.iter().all(|one| one.known.is_exact && one.known.is_complete),
            token_ids: None,
            bookings,
        })
    }

    fn cached(&self, sequence: &Matches, replica: &Replica) -> Cached {
        let (size, known) = (self.scheme.block_tokens, &sequence.known);
        let in_index = self.cached_blocks(sequence, replica).saturating_mul(size);
        let placed = sequence.placements.iter().find(|(key, _)| *key == replica.key);
        let share = placed.filter(|_| !known.is_exact || !self.is_reported(replica)).map_or(0.0, |(_, share)| *share);
        let size = if size == 0 { USUAL_BLOCK_TOKENS } else { size };
        let sent = ((f64::from(known.tokens) * share) as u32).min(known.tokens.saturating_sub(1)) / size * size;
        let is_in_index = f64::from(in_index) >= CONFIRMED_SHARE * f64::from(sent);
        Cached { tokens: if is_in_index { in_index } else { sent }, is_in_index }
    }

    fn cached_blocks(&self, sequence: &Matches, replica: &Replica) -> u32 {
        self.position(replica).and_then(|at| sequence.blocks.get(at).copied()).unwrap_or(0)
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

    fn blocks_in_index(&self, index: &IndexView, hashes: &[[u8; 8]]) -> Vec<u32> {
        let Some(scope) = self.scope() else { return Vec::new() };
        let mut blocks = vec![0; scope.model.positions.len()];
        for_each_match(index, &scope, hashes, |position, count| {
            blocks.get_mut(position).into_iter().for_each(|at| *at = count)
        });
        blocks
    }

    fn scope(&self) -> Option<Scope<'_>> {
        let model = self.model.as_deref()?;
        Some(Scope {
            model,
            scheme: &model.scheme,
            adapter: if model.has_router_keys() { "" } else { &self.scheme.adapter },
        })
    }
}
