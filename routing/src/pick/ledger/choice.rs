//! Chooses the replicas for a request: collects the [`Terms`] of each candidate, and takes the lowest cost.

use crate::pick::capacity::{Footprint, Typical};
use crate::pick::cost::{Costs, Pulled, Terms};
use crate::pick::input::{
    Assignment, Candidate, Claim, MAX_UNPROVEN_TOKENS, MAX_UNSEEN_TOKENS, Order, PrefixKind, Request, Role,
    prefixes_after,
};
use crate::pick::ledger::{Ledger, PoolWork, State};
use crate::pick::policy::Policy;
use crate::pick::popularity::PopularPrefix;
use crate::pick::replica::ReplicaWork;
use crate::pick::slots::POSITION_US;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Maximum number of a request's estimates that are kept, besides the estimate for the longest match.
const MAX_ESTIMATES: usize = 6;

/// The replicas for a request, as positions among its candidates.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Choice {
    /// Position of the replica that generates the answer.
    pub replica: usize,
    /// Position of the replica that computes the prompt, if the prefill is separate.
    pub prefill: Option<usize>,
    /// Tokens that have to be computed.
    pub uncached: u32,
    /// True if the computing replica should make its [`Candidate::pull`]. `uncached` then excludes the pulled tokens.
    pub pulls: bool,
    /// Time that the request has waited in the queue, in microseconds.
    pub waited_us: u64,
}

impl Choice {
    /// Converts the choice to an assignment; `None` if its positions don't match `candidates`.
    pub fn assignment(self, request: &Request, candidates: &[Candidate]) -> Option<Assignment> {
        let answering = candidates.get(self.replica)?;
        let computing = candidates.get(self.prefill.unwrap_or(self.replica))?;
        let will_index_show_blocks = computing.reports_cache && request.prefix_kind != PrefixKind::Digests;
        let max_tokens = if will_index_show_blocks { MAX_UNPROVEN_TOKENS } else { MAX_UNSEEN_TOKENS };
        let request = Request {
            tokens: request.tokens.min(max_tokens),
            prefixes: prefixes_after(&request.prefixes, computing.cached_tokens).into(),
            claim: Claim { waited_us: self.waited_us, ..request.claim.clone() },
            ..request.clone()
        };
        Some(Assignment {
            request,
            replica: Arc::clone(&computing.replica),
            decoder: self.prefill.is_some().then(|| Arc::clone(&answering.replica)),
            uncached: self.uncached.min(max_tokens),
            pulls: self.pulls,
            reports_cache: computing.reports_cache,
            capacity_tokens: answering.capacity_tokens,
            order: computing.order,
        })
    }
}

/// The estimated cost of a request on a candidate, for the access log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Estimate {
    /// Name of the candidate: its engine and its rank.
    pub replica: Arc<str>,
    /// Tokens of the prompt that the candidate has cached.
    pub cached_tokens: u32,
    /// Tokens of other prompts that the candidate must compute first.
    pub queued_tokens: u32,
    /// Result of the cost function, in tokens of a typical replica.
    pub cost: u32,
}

/// A choice that isn't recorded yet.
pub(super) struct Decision {
    pub(super) choice: Choice,
    /// The terms and the total cost of each candidate.
    pub(super) terms: Vec<Terms>,
    totals: Vec<f64>,
}

/// The inputs that the terms of all candidates of a request share.
struct SharedInputs<'a> {
    now_us: u64,
    request: &'a Request,
    footprint: Footprint,
    typical: Typical,
    /// Microseconds per token on a typical replica of the pool.
    typical_token_time: f64,
    /// See [`PoolWork`].
    mean_uncached: f64,
    saturation: f64,
    /// The system prompt and the tools, if the request is an agent's first turn.
    agent_prefix: Option<PopularPrefix>,
    /// The longest prefix that any candidate has cached.
    longest_match: PopularPrefix,
}

impl Ledger {
    /// Chooses the replicas for a request, and records the choice provisionally until [`Ledger::assign`] confirms or
    /// replaces it. Returns `None` if no candidate generates answers.
    ///
    /// `is_cached(replica, adapter, block)` returns whether the index shows a block on a replica.
    pub fn choose(
        &mut self,
        now_us: u64,
        request: &Request,
        candidates: &[Candidate],
        is_cached: impl Fn(&str, &str, u64) -> bool,
    ) -> Option<Choice> {
        self.advance_candidates(now_us, candidates, is_cached);
        let terms = self.terms(now_us, request, candidates);
        let decision = self.decide(request, candidates, terms)?;
        self.propose(now_us, request, candidates, &decision)
    }

    /// Takes the estimates behind the latest choice. The first estimate is that of the chosen candidate.
    pub fn take_estimates(&mut self) -> Vec<Estimate> {
        std::mem::take(&mut self.estimates)
    }

    /// Positions of the `count` best candidates of each role, in ascending order. The request is not recorded.
    pub fn shortlist(&mut self, now_us: u64, request: &Request, candidates: &[Candidate], count: usize) -> Vec<usize> {
        let terms = self.terms(now_us, request, candidates);
        let costs = Costs::new(self.tuning, &terms);
        let mut best = Vec::new();
        for role in [Role::Both, Role::Prefill, Role::Decode] {
            let mut scored = Vec::new();
            for (position, candidate) in candidates.iter().enumerate() {
                if candidate.role == role {
                    // A separate prefill costs the same for all decode replicas, so any value ranks them.
                    let cost = costs.total(&terms[position], Some(0.0));
                    scored.push((self.score(request, candidate, cost), position));
                }
            }
            if scored.len() > count {
                scored.select_nth_unstable_by(count, |(score, _), (other, _)| score.total_cmp(other));
                scored.truncate(count);
            }
            best.extend(scored.into_iter().map(|(_, position)| position));
        }
        best.sort_unstable();
        best
    }

    /// Updates the queues of the candidates from the index.
    pub(super) fn advance_candidates(
        &mut self,
        now_us: u64,
        candidates: &[Candidate],
        is_cached: impl Fn(&str, &str, u64) -> bool,
    ) {
        let typical_token_time = self.typical_token_time(now_us, self.pool_of_candidates(candidates));
        for candidate in candidates {
            let name = &candidate.replica;
            if let Some(replica) = self.replicas.get_mut(name) {
                replica.advance(now_us, typical_token_time, |adapter, block| is_cached(name, adapter, block));
            }
        }
    }

    /// The inputs of the cost function for each candidate.
    pub(super) fn terms(&mut self, now_us: u64, request: &Request, candidates: &[Candidate]) -> Vec<Terms> {
        let pool = self.pool_of_candidates(candidates);
        let typical_token_time = self.typical_token_time(now_us, pool);
        let PoolWork { mean_uncached, saturation, .. } = *self.pool(pool);
        let typical = self.pool(pool).statistics.typical(now_us);
        let replicas = candidates.iter().filter_map(|candidate| self.replicas.get(&candidate.replica));
        let shared = SharedInputs {
            now_us,
            request,
            footprint: Footprint::of(request),
            typical: typical.with_load_of(now_us, replicas.map(|replica| &replica.capacity)),
            typical_token_time,
            mean_uncached,
            saturation,
            agent_prefix: PopularPrefix::of_agent(request, self.tuning.agent_turns),
            longest_match: self.popularity.of(now_us, request, candidates, self.tuning.popularity),
        };
        let unused_replica = ReplicaWork::default();
        let mut terms = Vec::with_capacity(candidates.len());
        for candidate in candidates {
            let replica = self.replicas.get(&candidate.replica).unwrap_or(&unused_replica);
            terms.push(self.terms_of(&shared, candidate, replica));
        }
        terms
    }

    fn terms_of(&self, shared: &SharedInputs<'_>, candidate: &Candidate, replica: &ReplicaWork) -> Terms {
        let SharedInputs { now_us, request, footprint, typical, typical_token_time, .. } = *shared;
        let us_per_token = replica.token_time.us_per_token(now_us, typical_token_time);
        let is_idle = replica.capacity.known_answers() == 0.0;
        let popular = match shared.agent_prefix {
            Some(agent_prefix) => agent_prefix,
            None if is_idle => shared.longest_match,
            None => PopularPrefix::default(),
        };

        let local_tokens = replica.sent_prefixes.extend_match(request, candidate.cached_tokens);
        let pulled =
            Pulled::if_faster(candidate.pull, request, popular, local_tokens, us_per_token, typical_token_time);
        let cached_tokens = local_tokens + pulled.tokens;
        // An engine always computes at least the last token.
        let uncached = request.tokens.saturating_sub(cached_tokens).max(1);

        let queued_tokens = replica.queued_tokens(now_us, us_per_token, shared.mean_uncached);

        let mut slot_wait_us = self.slot_wait_us(now_us, candidate, replica);
        if replica.capacity.overflows_context(now_us, footprint, &typical) {
            slot_wait_us += POSITION_US;
        }
        Terms {
            role: candidate.role,
            prompt: request.tokens.into(),
            slot_wait: slot_wait_us / typical_token_time,
            queued: queued_tokens.max(0.0),
            overtaken_prompts: 0.0,
            uncached: f64::from(uncached) + f64::from(candidate.load_tokens),
            pulled,
            amortized: popular.amortized_tokens(cached_tokens, request.tokens),
            outlook: replica.capacity.outlook(now_us, footprint, uncached.into(), &typical),
            saturation: shared.saturation * shared.longest_match.own_share(),
            sent: replica.sent_tokens.at(now_us),
            turn_rate: replica.cached_requests.rate(now_us) * typical_token_time / 1e6,
            pace: replica.pace(now_us, &typical, typical_token_time),
        }
    }

    /// Cost of the wait for a slot of a candidate, in microseconds.
    fn slot_wait_us(&self, now_us: u64, candidate: &Candidate, replica: &ReplicaWork) -> f64 {
        if candidate.slots.count == 0 {
            return 0.0;
        }
        // These requests were just routed, and are neither tracked nor reported yet.
        let mut starting = 0;
        for queued in replica.queue() {
            if let Some(entry) = self.requests.get(&queued.id())
                && matches!(entry.state, State::Proposed | State::Sent)
            {
                starting += 1;
            }
        }
        replica.slots.cost_us(now_us, candidate.slots, replica.capacity.known_answers(), starting)
    }

    /// Finds the best candidate, without recording anything; `None` if no candidate generates answers.
    pub(super) fn decide(&self, request: &Request, candidates: &[Candidate], terms: Vec<Terms>) -> Option<Decision> {
        let costs = Costs::new(self.tuning, &terms);
        let best_prefill = best_separate_prefill(request, candidates, |position| costs.prefill(&terms[position]));
        let prefill_cost = best_prefill.map(|position| costs.prefill(&terms[position]));
        let totals: Vec<f64> = terms.iter().map(|terms| costs.total(terms, prefill_cost)).collect();

        let generates_answers = |role| role != Role::Prefill;
        let score = |position: usize| self.score(request, &candidates[position], totals[position]);
        let replica = cheapest(request, candidates, generates_answers, score)?;
        let prefill = if terms[replica].wants_separate_prefill() { best_prefill } else { None };
        let computing = &terms[prefill.unwrap_or(replica)];
        let choice = Choice {
            replica,
            prefill,
            uncached: computing.uncached as u32,
            pulls: computing.pulled.tokens > 0,
            waited_us: request.claim.waited_us,
        };
        Some(Decision { choice, terms, totals })
    }

    /// The value that the request's policy minimizes. `cost` is the result of the cost function.
    fn score(&self, request: &Request, candidate: &Candidate, cost: f64) -> f64 {
        let claim = &request.claim;
        if claim.policy == Policy::LowestCost {
            return cost;
        }
        if claim.policy == Policy::Sticky && self.home_of(claim.session.previous) == Some(&candidate.replica) {
            return f64::NEG_INFINITY;
        }
        let Some(replica) = self.replicas.get(&candidate.replica) else { return 0.0 };
        if claim.policy == Policy::RoundRobin {
            return replica.latest_request as f64;
        }
        replica.capacity.open_answers()
    }

    /// Records a decision provisionally.
    pub(super) fn propose(
        &mut self,
        now_us: u64,
        request: &Request,
        candidates: &[Candidate],
        decision: &Decision,
    ) -> Option<Choice> {
        let choice = decision.choice;
        let chosen = &candidates[choice.replica];
        self.popularity.record(now_us, request, candidates);
        self.estimates = estimates(candidates, decision);
        self.add_unseen_prefill_to_estimate(chosen);
        let is_idle = decision.terms[choice.replica].outlook.other_answers == 0.0;
        if chosen.slots.must_load_model && is_idle {
            self.replica(&chosen.replica).slots.loading_for = Some(request.id);
        }
        if !self.requests.contains_key(&request.id) {
            self.record_new(now_us, choice.assignment(request, candidates)?, State::Proposed);
        }
        Some(choice)
    }

    /// Corrects the queued tokens that operators see for the chosen replica. Without KV events, the cost function
    /// counts only the beginning of a long prompt. The estimate instead assumes that half of an unanswered prompt is
    /// left.
    fn add_unseen_prefill_to_estimate(&mut self, chosen: &Candidate) {
        if !chosen.reports_cache
            && chosen.order == Order::Unchanged
            && let Some(replica) = self.replicas.get(&chosen.replica)
            && let Some(estimate) = self.estimates.first_mut()
        {
            estimate.queued_tokens = estimate.queued_tokens.max(replica.longest_prefill(false) / 2);
        }
    }
}

/// Position of the candidate that would compute the prompt for a decode replica; `None` if no candidate is a decode
/// replica. Replicas with both roles are considered only if no candidate is a prefill replica.
fn best_separate_prefill(request: &Request, candidates: &[Candidate], cost: impl Fn(usize) -> f64) -> Option<usize> {
    let has_role = |role| candidates.iter().any(|candidate| candidate.role == role);
    if !has_role(Role::Decode) {
        return None;
    }
    let source_role = if has_role(Role::Prefill) { Role::Prefill } else { Role::Both };
    cheapest(request, candidates, |role| role == source_role, cost)
}

/// Position of the candidate with the lowest cost among those with an eligible role. A hash of the prompt and the
/// replica decides ties, so that equal prompts go to the same replica, and different prompts spread.
fn cheapest(
    request: &Request,
    candidates: &[Candidate],
    is_eligible: impl Fn(Role) -> bool,
    cost: impl Fn(usize) -> f64,
) -> Option<usize> {
    let seed = request.prefixes.last().map_or(request.conversation, |prefix| prefix.hash);
    let tiebreaker = |position: usize| xxh3_64_with_seed(candidates[position].replica.as_bytes(), seed);
    let mut best = None;
    let mut lowest_cost = f64::INFINITY;
    for (position, candidate) in candidates.iter().enumerate() {
        if !is_eligible(candidate.role) {
            continue;
        }
        let cost = cost(position);
        let is_better = match best {
            None => true,
            Some(best) if cost == lowest_cost => tiebreaker(position) < tiebreaker(best),
            Some(_) => cost < lowest_cost,
        };
        if is_better {
            best = Some(position);
            lowest_cost = cost;
        }
    }
    best
}

/// The estimates for the chosen candidate, the cheapest other candidates, and the candidate with the longest match.
fn estimates(candidates: &[Candidate], decision: &Decision) -> Vec<Estimate> {
    let Decision { choice, terms, totals } = decision;
    let mut positions: Vec<usize> = (0..candidates.len()).collect();
    positions.sort_unstable_by_key(|position| (*position != choice.replica, totals[*position] as u64));
    let longest_match = positions.iter().copied().min_by_key(|position| Reverse(candidates[*position].cached_tokens));
    positions.truncate(MAX_ESTIMATES);
    if let Some(position) = longest_match
        && !positions.contains(&position)
    {
        positions.push(position);
    }
    let estimate = |position: usize| Estimate {
        replica: Arc::clone(&candidates[position].replica),
        cached_tokens: candidates[position].cached_tokens,
        queued_tokens: terms[position].queued as u32,
        cost: totals[position] as u32,
    };
    positions.into_iter().map(estimate).collect()
}
