//! The cost function, in tokens of a typical replica. docs/contributing/router-design.md explains its terms.

use crate::pick::capacity::Outlook;
use crate::pick::input::{Pull, Request, Role};
use crate::pick::popularity::PopularPrefix;
use crate::pick::tuning::Tuning;

/// Time to load a token from host memory, as a share of the time to compute it. Other routers count such a token
/// as 0.75 to 0.8 of a cached token; prefixd hasn't measured the value.
pub const HOST_LOAD_SHARE: f64 = 0.2;
/// Below this number of uncached tokens, a decode replica computes the prompt itself, because a transfer costs more.
const PREFILL_MIN_TOKENS: f64 = 512.0;
/// A decode replica also computes the prompt itself if its uncached tokens are below both this share of the prompt and
/// this number.
const LOCAL_MAX_SHARE: f64 = 0.25;
const LOCAL_MAX_TOKENS: f64 = 2_048.0;
/// Factor by which a pull must be faster than computing, since both times are estimates.
const PULL_MIN_SPEEDUP: f64 = 1.5;

/// The part of a prompt that a candidate would pull from a peer.
#[derive(Copy, Clone, Debug, Default)]
pub(super) struct Pulled {
    pub(super) tokens: u32,
    /// The part of `tokens` that is charged to this request. See [`crate::pick::popularity`].
    own_tokens: f64,
    /// Time to pull a token, relative to computing it on a typical replica.
    token_time: f64,
}

impl Pulled {
    /// The pull of a replica that already has `cached` tokens; no pull unless it is faster than computing. `token_time`
    /// and `typical_token_time` are the microseconds per token of the replica and of its pool.
    pub(super) fn if_faster(
        pull: Pull,
        request: &Request,
        popular: PopularPrefix,
        cached: u32,
        token_time: f64,
        typical_token_time: f64,
    ) -> Self {
        let tokens = pull.tokens.min(request.tokens).saturating_sub(cached);
        let time_us = f64::from(pull.time_us);
        if PULL_MIN_SPEEDUP * time_us >= f64::from(tokens) * token_time {
            return Self::default();
        }
        let own_tokens = f64::from(tokens) - popular.amortized_tokens(cached, cached + tokens);
        Self { tokens, own_tokens, token_time: time_us / f64::from(tokens) / typical_token_time }
    }
}

/// The inputs of the cost function for one candidate.
#[derive(Copy, Clone, Debug)]
pub(super) struct Terms {
    pub(super) role: Role,
    /// Tokens of the prompt.
    pub(super) prompt: f64,
    /// The wait for a free slot, as the tokens that could be computed in that time.
    pub(super) slot_wait: f64,
    /// Tokens that the replica must compute before it starts this prompt.
    pub(super) queued: f64,
    /// Number of the held prompts that this request would delay.
    pub(super) overtaken_prompts: f64,
    /// Prompt tokens that the replica must compute, plus the equivalent cost of the tokens that it must load.
    pub(super) uncached: f64,
    /// Tokens that the replica would pull instead of computing.
    pub(super) pulled: Pulled,
    /// The part of `uncached` that is charged to later requests. See [`crate::pick::popularity`].
    pub(super) amortized: f64,
    /// The time of the answer, and its wait for room.
    pub(super) outlook: Outlook,
    /// Saturation of the pool, from 0 to 1. If the request's longest cached prefix is popular, the value is divided by
    /// the expected uses of that prefix.
    pub(super) saturation: f64,
    /// Tokens recently sent to the replica.
    pub(super) sent: f64,
    /// Number of mostly cached requests that arrive at the replica in the time that it takes to compute one token.
    pub(super) turn_rate: f64,
    /// The replica's time for any work, relative to a typical replica.
    pub(super) pace: f64,
}

impl Terms {
    /// Adds a prompt that the router holds for this replica. `is_ahead` is true if that prompt precedes the request.
    pub(super) fn add_waiting(&mut self, tokens: f64, is_ahead: bool) {
        if is_ahead {
            self.queued += tokens;
        } else {
            self.overtaken_prompts += 1.0;
        }
    }

    /// True if another replica should compute the prompt for this candidate.
    pub(super) fn wants_separate_prefill(&self) -> bool {
        let local_tokens = (LOCAL_MAX_SHARE * self.prompt).clamp(PREFILL_MIN_TOKENS, LOCAL_MAX_TOKENS);
        self.role == Role::Decode && self.uncached >= local_tokens
    }

    /// Uncached tokens that are charged to this request.
    fn own_tokens(&self) -> f64 {
        self.uncached - self.amortized
    }
}

/// The parts of the cost function that depend on all candidates.
pub(super) struct Costs {
    weights: Tuning,
    /// Answers in flight on the least busy replica.
    least_answers: f64,
    /// Factor for the weights that spread the load. See [`Tuning::pullable`].
    balance: f64,
    /// Prompt tokens beyond the second longest match, which at most one replica has cached. A prefix that two replicas
    /// have cached is popular, so computing another copy pays off.
    rare: f64,
}

impl Costs {
    pub(super) fn new(weights: Tuning, all: &[Terms]) -> Self {
        let mut least_answers = f64::INFINITY;
        let mut least_missing = f64::INFINITY;
        let mut second_least_missing = f64::INFINITY;
        for terms in all {
            if terms.role != Role::Prefill {
                least_answers = least_answers.min(terms.outlook.other_answers);
            }
            let missing = terms.own_tokens() + terms.pulled.own_tokens;
            second_least_missing = second_least_missing.min(least_missing.max(missing));
            least_missing = least_missing.min(missing);
        }
        let is_pullable = all.iter().any(|terms| terms.pulled.own_tokens > 0.0);
        let balance = if is_pullable { 1.0 - weights.pullable } else { 1.0 };
        Self { weights, least_answers, balance, rare: second_least_missing }
    }

    /// Cost of computing the prompt on a replica.
    pub(super) fn prefill(&self, terms: &Terms) -> f64 {
        let weights = &self.weights;
        let computed = terms.own_tokens();

        let interrupted_answers = if terms.role == Role::Prefill { 0.0 } else { terms.outlook.other_answers };
        // A turn that arrives during the prefill waits for half of it on average.
        let blocked_turns = terms.turn_rate * computed / 2.0;
        let delayed_requests =
            terms.overtaken_prompts + weights.interruption * interrupted_answers + weights.blocking * blocked_turns;
        let delay_of_others = delayed_requests * computed;
        let recent_load = self.balance * weights.recent * terms.sent;
        let time = terms.pace * (terms.queued + computed + delay_of_others + recent_load);

        let congestion = self.least_answers * terms.saturation;
        let recomputation = computed.min(self.rare) * (weights.rare + weights.congestion * congestion);
        let pull = terms.pulled.own_tokens * (terms.pulled.token_time + weights.pulled);
        time + recomputation + pull
    }

    /// Cost of generating the answer on a replica.
    fn decode(&self, terms: &Terms) -> f64 {
        let Outlook { duration, slowdown, wait, takes_scarce_place, .. } = terms.outlook;
        let answer = self.balance * self.weights.answer * (duration + slowdown);
        let place = if takes_scarce_place { self.weights.place * duration } else { 0.0 };
        terms.pace * (answer + self.weights.room * wait + place) + terms.slot_wait
    }

    /// Cost of sending the request to a replica. `separate_prefill` is the lowest cost of computing the prompt on
    /// another replica, if the pool has separate roles.
    pub(super) fn total(&self, terms: &Terms, separate_prefill: Option<f64>) -> f64 {
        match separate_prefill {
            Some(prefill) if terms.wants_separate_prefill() => {
                prefill + self.decode(terms) + self.weights.transferred * terms.uncached
            }
            _ => self.prefill(terms) + self.decode(terms),
        }
    }
}
