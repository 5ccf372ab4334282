//! Describes the candidates and their matches for the ledger, and converts its choice to replicas.

use crate::Reason;
use crate::engines::pool::Replica;
use crate::live::Chosen;
use crate::pick::{Candidate, HOST_LOAD_SHARE, Order, Request, Role};
use crate::request::prompt::MAX_PROMPTS;
use crate::router::plan::Plan;
use crate::router::select::{Candidates, Matches};
use crate::router::selection::Selection;
use std::sync::Arc;

/// Share of a previously routed prefix that the index must confirm in order to override session affinity.
const CONFIRMED_SHARE: f64 = 0.8;

/// Tokens of a sequence that a replica has.
#[derive(Copy, Clone, Default)]
struct Cached {
    tokens: u32,
    /// Time to load them, as tokens.
    load_tokens: u32,
    /// False if only the placements say so.
    is_in_index: bool,
    /// True if the placements stand in for blocks that the replica's reports may lack.
    fills_gap: bool,
}

impl Candidates {
    /// Describes the sequences of a prompt and the candidates for a ledger. `wanted` has the other fields of the
    /// request.
    pub(in crate::router) fn describe(
        &self,
        model: &str,
        sequences: &[Matches],
        wanted: Request,
    ) -> (Request, Vec<Candidate>) {
        let (prefixes, prefix_kind) =
            sequences.first().map(|first| first.prefixes(self.scheme.block_tokens)).unwrap_or_default();
        let tokens = sequences.iter().fold(0, |sum: u32, one| sum.saturating_add(one.known.tokens)).max(1);
        let request = Request { tokens, prefixes, prefix_kind, adapter: Arc::clone(&self.scheme.adapter), ..wanted };
        let mut candidates = Vec::with_capacity(self.decode.len() + self.prefill.len());
        for (at, replica) in self.all().enumerate() {
            let cached = self.cached_in_all(sequences, at, replica);
            candidates.push(Candidate {
                replica: Arc::clone(&replica.key),
                role: replica.role,
                capacity_tokens: replica.capacity_tokens(),
                reports_cache: replica.is_cache_known,
                cached_tokens: cached.tokens,
                load_tokens: cached.load_tokens,
                pull: Default::default(),
                slots: self.slots(replica, model),
                order: Order::Unchanged,
            });
        }
        (request, candidates)
    }

    /// Converts the ledger's choice to replicas. `request` and `described` are the results of [`Candidates::describe`].
    pub(in crate::router) fn selection(
        &self,
        sequences: &[Matches],
        request: Request,
        described: &[Candidate],
        chosen: Option<Chosen>,
    ) -> Result<Selection, Reason> {
        let first = sequences.first().ok_or(Reason::NoPrompt)?;
        let Chosen { mut choice, estimates, assigned } = chosen.ok_or(Reason::NoEngine)?;
        let at = |position: usize| self.all().nth(position).cloned();
        let replica = at(choice.replica).ok_or(Reason::NoEngine)?;
        if choice.prefill.is_none() && replica.requires_two_steps() {
            // The prompt is too short for the choice to matter.
            let position = (request.conversation as usize).checked_rem(self.prefill.len());
            choice.prefill = position.map(|position| self.decode.len() + position);
        }
        let prefill = choice.prefill.and_then(at);
        let computing = prefill.as_ref().unwrap_or(&replica);
        let position = choice.prefill.unwrap_or(choice.replica);
        let mut cached = self.cached_in_all(sequences, position, computing);
        if assigned.is_repeat {
            // The placements already have the prompt of the first call.
            let blocks = sequences.iter().filter_map(|one| one.runs.get(position)).map(|run| run.blocks);
            let tokens = blocks.fold(0, u32::saturating_add).saturating_mul(self.scheme.block_tokens);
            cached = Cached { tokens: tokens.min(cached.tokens), is_in_index: true, ..cached };
        }
        let in_index = first.best_blocks.saturating_mul(self.scheme.block_tokens);
        let is_estimate =
            cached.fills_gap || !self.is_reported(computing) || !sequences.iter().all(|one| one.known.is_exact);
        let plan = match prefill {
            Some(prefill) if replica.requires_two_steps() => Plan::PrefillWithDecode(prefill),
            Some(prefill) => Plan::PrefillThenDecode(prefill),
            None => Plan::Direct,
        };
        let reason = match cached.tokens {
            0 => Reason::Load,
            _ if cached.is_in_index => Reason::CachedPrefix,
            _ => Reason::Conversation,
        };
        let has_all_tokens = sequences.iter().all(|one| one.known.is_exact && one.known.is_complete);
        let expected_tokens =
            if is_estimate || choice.pulls { 0 } else { request.tokens.saturating_sub(choice.uncached) };
        Ok(Selection {
            unreported_tokens: expected_tokens.saturating_sub(cached.tokens),
            replica,
            plan,
            reason,
            prompt_tokens: request.tokens,
            cached_tokens: cached.tokens,
            best_cached_tokens: in_index.max(cached.tokens),
            is_estimate,
            has_exact_length: sequences.len() < MAX_PROMPTS && has_all_tokens,
            estimates,
            assigned,
            best_candidate_tokens: described.iter().map(|candidate| candidate.cached_tokens).max().unwrap_or(0),
            claim: request.claim,
        })
    }

    /// The cached tokens of candidate `at`, over all sequences. The first sequence determines whether the index
    /// confirms the match.
    fn cached_in_all(&self, sequences: &[Matches], at: usize, replica: &Replica) -> Cached {
        // Its own cache saves no prefill.
        if replica.role == Role::Decode && replica.requires_two_steps() {
            return Cached::default();
        }
        let Some((first, others)) = sequences.split_first() else { return Cached::default() };
        let mut sum = self.cached(first, at, replica);
        for sequence in others {
            let cached = self.cached(sequence, at, replica);
            sum.tokens = sum.tokens.saturating_add(cached.tokens);
            sum.load_tokens = sum.load_tokens.saturating_add(cached.load_tokens);
        }
        sum
    }

    /// The cached tokens of candidate `at` for one sequence.
    fn cached(&self, sequence: &Matches, at: usize, replica: &Replica) -> Cached {
        let size = self.scheme.block_tokens;
        let run = sequence.runs.get(at).copied().unwrap_or_default();
        let in_index = run.blocks.saturating_mul(size);
        let load_tokens = (run.load_blocks * f64::from(size)) as u32;
        let sent = sequence.sent_tokens(replica, size);
        if sequence.known.is_exact && self.is_reported(replica) {
            // These tokens are in skipped turns, or in blocks whose events were lost.
            let unseen = sent.saturating_sub(in_index);
            // The end of a prompt is in no warmer tier than its beginning.
            let unseen_load = if load_tokens > 0 { (HOST_LOAD_SHARE * f64::from(unseen)) as u32 } else { 0 };
            return Cached {
                tokens: in_index + unseen,
                load_tokens: load_tokens.saturating_add(unseen_load),
                is_in_index: in_index > 0 || unseen == 0,
                fills_gap: unseen > 0 && replica.incomplete_since_us.is_some(),
            };
        }
        let confirmed_share = if replica.incomplete_since_us.is_some() { 1.0 } else { CONFIRMED_SHARE };
        let is_in_index = f64::from(in_index) >= confirmed_share * f64::from(sent);
        Cached { tokens: if is_in_index { in_index } else { sent }, load_tokens, is_in_index, fills_gap: false }
    }
}
