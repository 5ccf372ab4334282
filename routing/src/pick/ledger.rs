//! The requests in flight of one tenant, on all its replicas and through all nodes.
//!
//! Every node has a ledger. Only the node that received a request, its *origin*, publishes the request's progress.
//! Updates may be lost, delayed or duplicated. Duplicates have no effect. After a lost update, the ledger infers the
//! progress from the index, or the entry expires.

pub(super) mod demand;
mod hold;
pub(super) mod occupancy;
mod order;

use crate::pick::capacity::{Footprint, PoolStatistics};
use crate::pick::cost::{Costs, Pulled, Terms};
use crate::pick::decaying::DecayingSum;
use crate::pick::fairness::Keys;
use crate::pick::input::{
    Assignment, Candidate, Claim, LoadReport, MAX_UNPROVEN_TOKENS, Order, PrefixKind, Progress, Reading, Request,
    RequestId, Role, Slots,
};
use crate::pick::order::{SHORT_REQUEST_TOKENS, deadline_us};
use crate::pick::policy::{Policy, Sessions};
use crate::pick::popularity::{PopularPrefix, Popularity};
use crate::pick::queue::Queue;
use crate::pick::replica::{History, ReplicaWork, prefixes_after};
use crate::pick::reservations::{PrefillRate, Reservation, Reservations};
use crate::pick::slots::POSITION_US;
use crate::pick::token_time::TokenTime;
use crate::pick::tuning::Tuning;
use hashbrown::HashMap;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashSet};
use std::ops::Bound;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Requests over which the mean of uncached tokens is taken.
const MEAN_REQUESTS: f64 = 50.0;
/// Time over which the rate of short requests is averaged.
const SHORT_REQUEST_SECONDS: u64 = 60;
/// Maximum number of tokens charged for a request whose rejection would go unnoticed.
const MAX_UNSEEN_TOKENS: u32 = 8_192;
/// Time after which a choice is withdrawn that the origin hasn't confirmed.
const CONFIRM_US: u64 = 1_000_000;
/// Time for which a request is known after the last that is expected of it, so that a late message doesn't bring it
/// back.
const KNOWN_US: u64 = 10_000_000;
/// Maximum time for which a request is tracked as running.
const TRACK_US: u64 = 1_800_000_000;
/// Time without a request after which a replica is forgotten that this node has in no pool.
const UNUSED_US: u64 = 60_000_000;
/// Interval at which old requests are removed.
const SWEEP_INTERVAL_US: u64 = 500_000;
/// Maximum number of candidates of a request whose costs are kept, besides the one with the longest match.
const MAX_ESTIMATES: usize = 6;
/// Maximum number of requests in the ledger. Further requests are routed, but not recorded.
const MAX_REQUESTS: usize = 250_000;

/// Replicas for a request.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Choice {
    /// Position among the candidates of the replica that gets the request.
    pub replica: usize,
    /// Position of the replica that computes the prompt for it, if that is another one.
    pub prefill: Option<usize>,
    /// Tokens that have to be computed.
    pub uncached: u32,
    /// True if the computing replica should make its [`Candidate::pull`]. `uncached` then excludes the pulled tokens.
    pub pulls: bool,
    /// Time that the request has waited for room, in microseconds.
    pub waited_us: u64,
}

/// A choice that isn't recorded yet, with the terms and the cost of each candidate.
struct Decision {
    choice: Choice,
    terms: Vec<Terms>,
    totals: Vec<f64>,
}

/// The estimated cost of a request on a candidate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Estimate {
    /// The replica and its rank.
    pub replica: Arc<str>,
    /// Tokens of the prompt that the candidate has cached.
    pub cached_tokens: u32,
    /// Tokens of other prompts that the candidate must compute first.
    pub queued_tokens: u32,
    /// Result of the cost function, in tokens of a typical replica.
    pub cost: u32,
}

impl Choice {
    /// Converts the choice to an assignment; `None` if its positions don't match `candidates`.
    pub fn assignment(self, request: &Request, candidates: &[Candidate]) -> Option<Assignment> {
        let chosen = candidates.get(self.replica)?;
        let computing = candidates.get(self.prefill.unwrap_or(self.replica))?;
        let is_seen = computing.reports_cache && request.prefix_kind != PrefixKind::Digests;
        let limit = if is_seen { MAX_UNPROVEN_TOKENS } else { MAX_UNSEEN_TOKENS };
        let prefixes = prefixes_after(&request.prefixes, computing.cached_tokens).into();
        let claim = Claim { waited_us: self.waited_us, ..request.claim.clone() };
        Some(Assignment {
            capacity_tokens: chosen.capacity_tokens,
            request: Request { prefixes, claim, tokens: request.tokens.min(limit), ..request.clone() },
            replica: Arc::clone(&computing.replica),
            decoder: self.prefill.map(|_| Arc::clone(&chosen.replica)),
            uncached: self.uncached.min(limit),
            pulls: self.pulls,
            reports_cache: computing.reports_cache,
            order: computing.order,
        })
    }
}

/// A request in flight, for a node that has missed its messages.
#[derive(Clone, Debug, PartialEq)]
pub struct OpenRequest {
    /// The request. If its prompt is computed, it has neither hashed prefixes nor uncached tokens.
    pub assignment: Assignment,
    /// Time since it was sent, in microseconds.
    pub age_us: u64,
    /// True if the origin will publish the end of the request.
    pub is_tracked: bool,
}

/// A replica's load according to the ledger.
#[derive(Copy, Clone, Debug, PartialEq)]
pub struct Work {
    /// Prompt tokens that the replica has yet to compute.
    pub queued_tokens: f64,
    /// Prompt tokens of the requests that gateways show to be in flight.
    pub tracked_tokens: f64,
    /// Its time for a token, relative to a typical replica.
    pub token_time: f64,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum State {
    /// This ledger has chosen the replica, but the origin may have given up waiting for that.
    Proposed,
    Sent,
    Tracked,
    Ended,
}

impl State {
    /// How long a request stays in the ledger after it has entered this state.
    fn lifetime_us(self) -> u64 {
        match self {
            Self::Proposed => CONFIRM_US,
            Self::Tracked => TRACK_US,
            Self::Sent | Self::Ended => KNOWN_US,
        }
    }
}

#[derive(Debug)]
struct Entry {
    state: State,
    /// The replica that computes the prompt, and the one that holds the request until its end.
    replica: Arc<str>,
    holder: Arc<str>,
    tokens: u32,
    footprint: Footprint,
    /// The replicas' pool, and the key of the request.
    pool: u64,
    key: Option<u64>,
    sent_us: u64,
    expires_us: u64,
}

/// State shared by the replicas of one pool and model.
#[derive(Debug, Default)]
struct PoolWork {
    statistics: PoolStatistics,
    keys: Keys,
    /// As of the last sweep.
    prefill_rate: PrefillRate,
    /// From 0 for a pool with room to 1 for a pool that its counters show to be full, as of the last sweep.
    saturation: f64,
    /// Recent requests, whether they were sent or had to wait.
    arrivals: DecayingSum<20>,
    /// Uncached tokens of a request, as a moving average.
    mean_uncached: f64,
    /// Requests in that average.
    averaged: f64,
    /// Microseconds for a token on a typical replica, as of the last sweep.
    typical_token_time: Option<f64>,
    /// Recent short requests, and their uncached tokens.
    short_requests: DecayingSum<SHORT_REQUEST_SECONDS>,
    short_tokens: DecayingSum<SHORT_REQUEST_SECONDS>,
}

impl PoolWork {
    /// Adds a new request to the statistics.
    fn record(&mut self, now_us: u64, assignment: &Assignment, footprint: Footprint) {
        let claim = &assignment.request.claim;
        self.keys.send(now_us, claim, assignment.uncached);
        // A request that has waited was counted when it entered the queue.
        if claim.key().is_some() && claim.waited_us == 0 {
            self.arrivals.add(now_us, 1.0);
        }
        self.statistics.add(now_us, footprint);
        self.averaged = (self.averaged + 1.0).min(MEAN_REQUESTS);
        self.mean_uncached += (f64::from(assignment.uncached) - self.mean_uncached) / self.averaged;
        if assignment.order != Order::Unchanged && assignment.uncached < SHORT_REQUEST_TOKENS {
            self.short_requests.add(now_us, 1.0);
            self.short_tokens.add(now_us, assignment.uncached.into());
        }
    }
}

/// Tracks the work in flight on a tenant's replicas, by replica name.
#[derive(Debug, Default)]
pub struct Ledger {
    tuning: Tuning,
    sessions: Sessions,
    popularity: Popularity,
    /// Number of the requests that were recorded.
    recorded: u64,
    replicas: BTreeMap<Arc<str>, ReplicaWork>,
    requests: HashMap<RequestId, Entry>,
    /// By [`ReplicaWork::pool`].
    pools: HashMap<u64, PoolWork>,
    swept_us: u64,
    reservations: Reservations,
    queue: Queue,
    /// Of the latest choice.
    estimates: Vec<Estimate>,
}

impl Ledger {
    /// Creates a ledger whose reservations take at most `max_bytes` of memory.
    pub fn new(tuning: Tuning, max_bytes: usize) -> Self {
        let mut ledger = Self { tuning, ..Self::default() };
        ledger.reservations.max_bytes = Some(max_bytes);
        ledger
    }

    /// Forgets the replicas for whose names `keep` returns false, unless they still get requests through other nodes.
    pub fn retain(&mut self, now_us: u64, keep: impl Fn(&str) -> bool) {
        self.replicas.retain(|name, replica| keep(name) || now_us < replica.used_us + UNUSED_US);
        let used: HashSet<u64> = self.replicas.values().map(|replica| replica.pool).collect();
        self.pools.retain(|pool, _| used.contains(pool));
    }

    /// Puts a replica into a pool, given by a hash. Its time per token is compared with that of the other replicas
    /// there.
    pub fn set_pool(&mut self, replica: &Arc<str>, pool: u64) {
        self.replica(replica).pool = pool;
    }

    /// Uncached tokens of the longest prompt that may be in progress, for any node, on the replicas whose names have a
    /// prefix.
    /// With `includes_lost`, prompts count even if their blocks haven't appeared in time.
    pub fn longest_prefill(&self, prefix: &str, includes_lost: bool) -> u32 {
        let from_prefix = self.replicas.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        let replicas = from_prefix.take_while(|(name, _)| name.starts_with(prefix));
        replicas.map(|(_, replica)| replica.longest_prefill(includes_lost)).max().unwrap_or(0)
    }

    /// Records the newest load of a replica.
    pub fn report(&mut self, replica: &Arc<str>, report: LoadReport) {
        self.replica(replica).report(report);
    }

    /// Learns the capacity of a replica from its newest metrics. Duplicates are ignored.
    pub fn read(&mut self, replica: &Arc<str>, reading: Reading) {
        let replica = self.replicas.entry(Arc::clone(replica)).or_default();
        // Without events, a long prompt leaves the queue before it is computed.
        let is_computing_prompt =
            replica.queue().next().is_some() || replica.longest_prefill(false) > MAX_UNSEEN_TOKENS;
        replica.capacity.read(
            reading,
            is_computing_prompt,
            &mut self.pools.entry(replica.pool).or_default().statistics,
        );
    }

    /// Chooses the replicas for a request, and records the choice provisionally until [`Ledger::assign`] confirms or
    /// replaces it. `is_cached` returns whether a replica has the block of an adapter, according to the index. `None`
    /// if no candidate generates answers.
    pub fn choose(
        &mut self,
        now_us: u64,
        request: &Request,
        candidates: &[Candidate],
        is_cached: impl Fn(&str, &str, u64) -> bool,
    ) -> Option<Choice> {
        let terms = self.terms(now_us, request, candidates, is_cached);
        let decision = self.decide(request, candidates, terms)?;
        self.propose(now_us, request, candidates, &decision)
    }

    fn decide(&self, request: &Request, candidates: &[Candidate], terms: Vec<Terms>) -> Option<Decision> {
        let costs = Costs::new(self.tuning, &terms);
        let has_decoders = candidates.iter().any(|candidate| candidate.role == Role::Decode);
        let mut best_prefill = None;
        if has_decoders {
            let has_dedicated = candidates.iter().any(|candidate| candidate.role == Role::Prefill);
            let is_source = |at: usize| !has_dedicated || candidates[at].role == Role::Prefill;
            let cost = |at| if is_source(at) { costs.prefill(&terms[at]) } else { f64::INFINITY };
            best_prefill = cheapest(request, candidates, Role::Decode, cost);
        }
        let prefill_cost = best_prefill.map(|at| costs.prefill(&terms[at]));
        let totals: Vec<f64> = terms.iter().map(|terms| costs.total(terms, prefill_cost)).collect();
        let replica =
            cheapest(request, candidates, Role::Prefill, |at| self.score(request, &candidates[at], totals[at]))?;
        let prefill = best_prefill.filter(|_| terms[replica].wants_separate_prefill());
        let Terms { uncached, pulled, .. } = terms[prefill.unwrap_or(replica)];
        let pulls = pulled.tokens > 0;
        let choice = Choice { replica, prefill, uncached: uncached as u32, pulls, waited_us: request.claim.waited_us };
        Some(Decision { choice, terms, totals })
    }

    /// Records a decision provisionally.
    fn propose(
        &mut self,
        now_us: u64,
        request: &Request,
        candidates: &[Candidate],
        decision: &Decision,
    ) -> Option<Choice> {
        let choice = decision.choice;
        let chosen = &candidates[choice.replica];
        self.popularity.record(now_us, request, candidates);
        self.estimates = estimates(candidates, &decision.terms, &decision.totals, choice.replica);
        self.add_unseen_prefill_to_estimate(chosen);
        if chosen.slots.must_load_model && decision.terms[choice.replica].outlook.other_answers == 0.0 {
            self.replica(&chosen.replica).slots.loading_for = Some(request.id);
        }
        if !self.requests.contains_key(&request.id) {
            self.record_new(now_us, choice.assignment(request, candidates)?, State::Proposed);
        }
        Some(choice)
    }

    /// The value that the policy minimizes. `cost` is the result of the cost function.
    fn score(&self, request: &Request, candidate: &Candidate, cost: f64) -> f64 {
        let replica = || self.replicas.get(&candidate.replica);
        match request.claim.policy {
            Policy::LowestCost => cost,
            Policy::RoundRobin => replica().map_or(0.0, |replica| replica.latest_request as f64),
            Policy::Sticky if self.home_of(request.claim.session.previous) == Some(&candidate.replica) => {
                f64::NEG_INFINITY
            }
            Policy::Sticky | Policy::LeastRequests => replica().map_or(0.0, |replica| replica.capacity.open_answers()),
        }
    }

    /// The replica of a session's latest request.
    pub(crate) fn home_of(&self, session: u64) -> Option<&Arc<str>> {
        self.sessions.home(session)
    }

    /// The costs behind the latest choice, beginning with the chosen candidate.
    pub fn take_estimates(&mut self) -> Vec<Estimate> {
        std::mem::take(&mut self.estimates)
    }

    /// Positions of the `count` best candidates of each role, in their order. The request is not recorded.
    pub fn shortlist(&mut self, now_us: u64, request: &Request, candidates: &[Candidate], count: usize) -> Vec<usize> {
        let terms = self.terms_without_progress(now_us, request, candidates);
        let costs = Costs::new(self.tuning, &terms);
        let mut best = Vec::new();
        for role in [Role::Both, Role::Prefill, Role::Decode] {
            let of_role = terms.iter().enumerate().filter(|(_, terms)| terms.role == role);
            let score = |at: usize, terms| self.score(request, &candidates[at], costs.total(terms, Some(0.0)));
            let mut rated: Vec<_> = of_role.map(|(at, terms)| (score(at, terms), at)).collect();
            if rated.len() > count {
                rated.select_nth_unstable_by(count, |a, b| a.0.total_cmp(&b.0));
            }
            best.extend(rated.into_iter().take(count).map(|(_, at)| at));
        }
        best.sort_unstable();
        best
    }

    /// Records a request that its origin has just sent.
    pub fn assign(&mut self, now_us: u64, assignment: Assignment) {
        let id = assignment.request.id;
        if let Some(entry) = self.requests.get_mut(&id) {
            if entry.state != State::Proposed {
                return;
            }
            if entry.replica == assignment.replica && entry.holder == *assignment.holder() {
                entry.state = State::Sent;
                entry.expires_us = now_us + KNOWN_US;
                return;
            }
            self.update(now_us, id, &Progress::Rejected);
        }
        self.record_new(now_us, assignment, State::Sent);
    }

    /// Records how a request goes on.
    pub fn update(&mut self, now_us: u64, id: RequestId, progress: &Progress) {
        let replica = self.requests.get(&id).map(|entry| &*entry.replica);
        let typical_token_time = self.typical_token_time(now_us, self.pool_of(replica));
        let Some(entry) = self.requests.get_mut(&id).filter(|entry| entry.state != State::Ended) else {
            return;
        };
        let state = match progress {
            // The replica isn't certain, so the choice is left to expire.
            Progress::Tracked | Progress::Untracked if entry.state == State::Proposed => return,
            Progress::Tracked => State::Tracked,
            Progress::Untracked => State::Sent,
            Progress::Rejected | Progress::Failed | Progress::Ended => State::Ended,
            Progress::Tokenized(_) | Progress::FirstToken => entry.state,
        };
        if let Some(replica) = self.replicas.get_mut(&entry.replica) {
            match progress {
                Progress::Tokenized(prefixes) => replica.tokenized(id, prefixes),
                Progress::FirstToken => replica.first_token(now_us, id, typical_token_time),
                Progress::Rejected => replica.cancel(now_us, id),
                Progress::Failed => replica.fail(now_us, id),
                Progress::Ended => replica.ended(now_us, id),
                Progress::Tracked | Progress::Untracked => {}
            }
        }
        if matches!(progress, Progress::Rejected | Progress::Failed) {
            self.reservations.withdraw(&entry.holder, id);
        }
        if let Some(holder) = self.replicas.get_mut(&entry.holder) {
            holder.slots.time_load(id, progress, now_us.saturating_sub(entry.sent_us));
            match (entry.state, state) {
                (State::Tracked, State::Sent | State::Ended) => {
                    holder.slots.end(now_us, entry.sent_us);
                    holder.capacity.untrack(now_us, entry.footprint);
                }
                (State::Sent, State::Tracked) => {
                    if holder.capacity.tracked_answers() == 0.0 {
                        holder.slots.begin(now_us);
                    }
                    holder.capacity.remove_unreported(entry.footprint);
                    holder.capacity.track(now_us, entry.footprint);
                }
                (_, State::Ended) => holder.capacity.remove_unreported(entry.footprint),
                _ => {}
            }
            if matches!(progress, Progress::Rejected | Progress::Failed) {
                holder.capacity.withdraw(entry.footprint);
            }
            if state == State::Ended {
                holder.tokens_since_report -= f64::from(entry.tokens);
            }
        }
        if state != entry.state {
            let change = f64::from(state == State::Tracked) - f64::from(entry.state == State::Tracked);
            let answers = change * f64::from(entry.footprint.answers);
            self.pools.entry(entry.pool).or_default().keys.add_answers(entry.key, answers);
            entry.state = state;
            entry.expires_us = now_us + if state == State::Tracked { TRACK_US } else { KNOWN_US };
        }
    }

    /// Records that nothing more will be heard of the requests of an origin.
    pub fn lose_origin(&mut self, now_us: u64, origin: u64) {
        let tracked = self.requests.iter().filter(|(id, entry)| id.origin == origin && entry.state == State::Tracked);
        for id in tracked.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.update(now_us, id, &Progress::Untracked);
        }
    }

    /// Tracks the progress of all replicas, and forgets old requests. Call it a few times a second. `is_cached` is as
    /// for [`Ledger::choose`].
    pub fn maintain(&mut self, now_us: u64, is_cached: impl Fn(&str, &str, u64) -> bool) {
        let pools: HashSet<u64> = self.replicas.values().map(|replica| replica.pool).collect();
        let token_times: HashMap<u64, f64> =
            pools.into_iter().map(|pool| (pool, self.typical_token_time(now_us, pool))).collect();
        for (name, replica) in &mut self.replicas {
            let typical_token_time = token_times[&replica.pool];
            replica.advance(now_us, typical_token_time, |adapter, block| is_cached(name, adapter, block));
        }
        if now_us < self.swept_us + SWEEP_INTERVAL_US {
            return;
        }
        let elapsed_us = now_us - std::mem::replace(&mut self.swept_us, now_us);
        self.forget_typical_token_times();
        self.refresh_pools(now_us);
        self.queue.sweep(now_us);
        self.popularity.sweep(now_us);
        let is_in_flight = |Reservation { request, replica, .. }: &Reservation| {
            let entry = self.requests.get(request);
            let computing = entry.map_or(replica, |entry| &entry.replica);
            entry.is_some_and(|entry| entry.state == State::Tracked)
                || self.replicas.get(computing).is_some_and(|replica| replica.has(*request))
        };
        let running =
            |name: &str| self.replicas.get(name).and_then(|replica| replica.running_tokens(now_us)).unwrap_or(0.0);
        self.reservations.sweep(now_us, elapsed_us, is_in_flight, running);
        let overdue = self.requests.iter().filter(|(_, entry)| now_us >= entry.expires_us);
        for (id, state) in overdue.map(|(id, entry)| (*id, entry.state)).collect::<Vec<_>>() {
            match state {
                State::Proposed => self.update(now_us, id, &Progress::Rejected),
                State::Tracked => self.update(now_us, id, &Progress::Untracked),
                State::Sent | State::Ended => {}
            }
            self.requests.remove(&id);
        }
    }

    /// Returns true, once, if a request was lost at a replica: its prompt never appeared in the index.
    pub fn take_lost(&mut self, replica: &str) -> bool {
        self.replicas.get_mut(replica).is_some_and(|replica| std::mem::take(&mut replica.has_lost_request))
    }

    /// The replicas at which the index has shown a prompt to be computed since the last call.
    pub fn take_working(&mut self) -> Vec<Arc<str>> {
        let mut working = Vec::new();
        for (name, replica) in &mut self.replicas {
            if std::mem::take(&mut replica.has_computed) {
                working.push(Arc::clone(name));
            }
        }
        working
    }

    /// The requests with an unfinished prefill and the requests that this node tracks, oldest first. `origin`
    /// identifies this node, which can publish the end of its own requests only.
    pub fn open_requests(&self, now_us: u64, origin: u64) -> Vec<OpenRequest> {
        let state = |id: &RequestId| self.requests.get(id).map_or(State::Sent, |entry| entry.state);
        let is_tracked = |id: &RequestId| id.origin == origin && state(id) == State::Tracked;
        let open = |assignment: Assignment, sent_us: u64| OpenRequest {
            is_tracked: is_tracked(&assignment.request.id),
            age_us: now_us.saturating_sub(sent_us),
            assignment,
        };
        let mut all = HashMap::new();
        for queued in self.replicas.values().flat_map(ReplicaWork::queue) {
            let id = queued.assignment.request.id;
            if state(&id) != State::Proposed {
                all.insert(id, open(queued.assignment.clone(), queued.sent_us));
            }
        }
        for (id, entry) in self.requests.iter().filter(|(id, _)| is_tracked(id)) {
            let assignment = || Assignment {
                request: Request { id: *id, tokens: entry.tokens, ..Request::default() },
                replica: Arc::clone(&entry.holder),
                decoder: None,
                uncached: 0,
                pulls: false,
                reports_cache: false,
                capacity_tokens: 0,
                order: Order::Unchanged,
            };
            all.entry(*id).or_insert_with(|| open(assignment(), entry.sent_us));
        }
        let mut all: Vec<_> = all.into_values().collect();
        all.sort_by_key(|open| (std::cmp::Reverse(open.age_us), open.assignment.request.id.number));
        all
    }

    /// Adds a request from a peer's snapshot, unless the ledger already contains it.
    pub fn restore(&mut self, now_us: u64, open: OpenRequest) {
        let id = open.assignment.request.id;
        if self.requests.get(&id).is_some_and(|entry| entry.state == State::Proposed) {
            self.assign(now_us, open.assignment);
        } else if !self.requests.contains_key(&id) {
            self.record_restored(now_us, open.age_us, open.assignment);
        }
        if open.is_tracked {
            self.update(now_us, id, &Progress::Tracked);
        }
    }

    /// The reservations of the live conversations.
    pub fn reservations(&self) -> impl Iterator<Item = &Reservation> {
        self.reservations.active()
    }

    /// Adds a reservation that another node knows, unless this one knows its conversation.
    pub fn restore_reservation(&mut self, now_us: u64, reservation: Reservation) {
        self.reservations.restore(now_us, reservation);
    }

    /// See [`Reservations::protect`].
    #[cfg(test)]
    pub(super) fn protect(&mut self, now_us: u64, pool: u64) {
        self.reservations.protect(now_us, pool);
    }

    /// Tokens of the conversations that have a reservation on some replicas, or wait for one.
    #[cfg(test)]
    pub(super) fn live_tokens(&self, replicas: &HashSet<&str>) -> f64 {
        let reserved: f64 = replicas.iter().map(|replica| self.reservations.tokens(replica)).sum();
        let pool = self.pool_of(replicas.iter().min().copied());
        reserved + self.queue.of_pool(pool).map(|waiting| waiting.need).sum::<f64>()
    }

    /// The recent work of each replica.
    pub fn histories(&self, now_us: u64) -> Vec<(Arc<str>, History)> {
        self.replicas.iter().map(|(name, replica)| (Arc::clone(name), replica.history(now_us))).collect()
    }

    /// Takes over what another node knows of a replica, as far as that is more.
    pub fn merge_history(&mut self, now_us: u64, replica: &Arc<str>, history: History) {
        self.replica(replica).merge(now_us, history);
        self.forget_typical_token_times();
    }

    /// Returns a replica's load.
    pub fn work(&mut self, now_us: u64, replica: &Arc<str>) -> Work {
        let pool = self.pool_of(Some(replica));
        let typical = self.typical_token_time(now_us, pool);
        let mean_uncached = self.pool(pool).mean_uncached;
        let statistics = self.pool(pool).statistics.typical(now_us);
        let replica = self.replica(replica);
        let queued_tokens =
            replica.queued_tokens(now_us, replica.token_time.us_per_token(now_us, typical), mean_uncached);
        Work {
            queued_tokens,
            tracked_tokens: replica.capacity.tracked_tokens(),
            token_time: replica.pace(now_us, &statistics, typical),
        }
    }

    /// Records a request that is being sent now.
    fn record_new(&mut self, now_us: u64, assignment: Assignment, state: State) {
        let id = assignment.request.id;
        let Some(entry) = self.new_entry(now_us, now_us, &assignment, state) else { return };
        self.charge_holder(now_us, &entry, &assignment);
        self.pool(entry.pool).record(now_us, &assignment, entry.footprint);
        self.queue.remove(now_us, &assignment.request.claim);
        if assignment.uncached > 0 {
            let deadline_us = self.prefill_deadline_us(now_us, now_us, &assignment);
            self.replica(&entry.replica).add_new(now_us, assignment, deadline_us);
        }
        self.requests.insert(id, entry);
    }

    /// Records a request that a peer saw being sent `age_us` ago. The request adds to no statistics and gets no
    /// reservation, because the peer sends those separately.
    fn record_restored(&mut self, now_us: u64, age_us: u64, assignment: Assignment) {
        let id = assignment.request.id;
        let sent_us = now_us.saturating_sub(age_us);
        let Some(entry) = self.new_entry(now_us, sent_us, &assignment, State::Sent) else { return };
        if assignment.uncached > 0 {
            let deadline_us = self.prefill_deadline_us(now_us, sent_us, &assignment);
            self.replica(&entry.replica).add_restored(now_us, sent_us, assignment, deadline_us);
        }
        self.requests.insert(id, entry);
    }

    /// The entry for a request; `None` if the ledger is full, or the replica's queue already contains the request.
    fn new_entry(&mut self, now_us: u64, sent_us: u64, assignment: &Assignment, state: State) -> Option<Entry> {
        let request = &assignment.request;
        if self.requests.len() >= MAX_REQUESTS || self.replica(&assignment.replica).has(request.id) {
            return None;
        }
        Some(Entry {
            state,
            replica: Arc::clone(&assignment.replica),
            holder: Arc::clone(assignment.holder()),
            tokens: request.tokens,
            footprint: Footprint::of(request),
            pool: self.pool_of(Some(&assignment.replica)),
            key: request.claim.key(),
            sent_us,
            expires_us: now_us + state.lifetime_us(),
        })
    }

    /// Charges a new request to the replica that generates its answer, and reserves cache capacity there.
    fn charge_holder(&mut self, now_us: u64, entry: &Entry, assignment: &Assignment) {
        let claim = &assignment.request.claim;
        self.sessions.record(claim.session, &entry.holder);
        let prefill_rate = self.pool(entry.pool).prefill_rate;
        self.reservations.occupy(now_us, &entry.holder, assignment, prefill_rate);

        self.recorded += 1;
        let request_number = self.recorded;
        let holder = self.replica(&entry.holder);
        holder.latest_request = request_number;
        holder.tokens_since_report += f64::from(entry.tokens);
        if assignment.decoder.is_none() {
            holder.capacity.send(now_us, entry.footprint, assignment.uncached);
            return;
        }
        // A decode replica computes nothing of the prompt, and its metrics count the transfer as a cache hit.
        holder.capacity.send(now_us, entry.footprint, 0);
        holder.capacity.has_remote_prefills = true;
        holder.repeated_tokens += u64::from(claim.tokens);
        holder.used_us = now_us;
    }

    /// The deadline of a request's prefill in its replica. See [`crate::pick::order`].
    fn prefill_deadline_us(&mut self, now_us: u64, sent_us: u64, assignment: &Assignment) -> u64 {
        let typical_token_time = self.token_time_of_pool(now_us, &assignment.replica);
        let start_us = self.deadline_start_us(sent_us, &assignment.replica, &assignment.request.claim);
        deadline_us(start_us, assignment.uncached, typical_token_time)
    }

    fn terms(
        &mut self,
        now_us: u64,
        request: &Request,
        candidates: &[Candidate],
        is_cached: impl Fn(&str, &str, u64) -> bool,
    ) -> Vec<Terms> {
        let pool = self.pool_of(candidates.first().map(|first| &*first.replica));
        let typical_token_time = self.typical_token_time(now_us, pool);
        for Candidate { replica, .. } in candidates {
            if let Some(work) = self.replicas.get_mut(replica) {
                work.advance(now_us, typical_token_time, |adapter, block| is_cached(replica, adapter, block));
            }
        }
        self.terms_without_progress(now_us, request, candidates)
    }

    fn terms_without_progress(&mut self, now_us: u64, request: &Request, candidates: &[Candidate]) -> Vec<Terms> {
        let pool = self.pool_of(candidates.first().map(|first| &*first.replica));
        let typical = self.typical_token_time(now_us, pool);
        let PoolWork { mean_uncached, saturation, .. } = *self.pool(pool);
        let statistics = self.pool(pool).statistics.typical(now_us);
        let replicas = candidates.iter().filter_map(|candidate| self.replicas.get(&candidate.replica));
        let statistics = statistics.with_load_of(now_us, replicas.map(|replica| &replica.capacity));
        let footprint = Footprint::of(request);
        let of_agent = PopularPrefix::of_agent(request, self.tuning.agent_turns);
        let longest_match = self.popularity.of(now_us, request, candidates, self.tuning.popularity);
        let unused = ReplicaWork::default();
        let terms = |candidate: &Candidate| {
            let replica = self.replicas.get(&candidate.replica).unwrap_or(&unused);
            let us_per_token = replica.token_time.us_per_token(now_us, typical);
            let local = replica.with_sent_prefixes(request, candidate.cached_tokens);
            let is_idle = replica.capacity.known_answers() == 0.0;
            let popular = of_agent.or(is_idle.then_some(longest_match)).unwrap_or_default();
            let pulled = Pulled::if_faster(candidate.pull, request, popular, local, us_per_token, typical);
            let cached = local + pulled.tokens;
            // A replica always computes at least the last token.
            let uncached = request.tokens.saturating_sub(cached).max(1);
            let start_us = self.deadline_start_us(now_us, &candidate.replica, &request.claim);
            let overtaken = replica.overtaken(start_us, uncached, typical, candidate.order);
            let overflow_us =
                if replica.capacity.overflows_context(now_us, footprint, &statistics) { POSITION_US } else { 0.0 };
            Terms {
                role: candidate.role,
                prompt: request.tokens.into(),
                slot_wait: (self.slot_wait_us(now_us, replica, candidate.slots) + overflow_us) / typical,
                queued: (replica.queued_tokens(now_us, us_per_token, mean_uncached) - overtaken.tokens).max(0.0),
                overtaken,
                pulled,
                saturation: saturation * longest_match.own_share(),
                uncached: f64::from(uncached) + f64::from(candidate.load_tokens),
                amortized: popular.amortized_tokens(cached, request.tokens),
                outlook: replica.capacity.outlook(now_us, footprint, uncached.into(), &statistics),
                sent: replica.sent_tokens.at(now_us),
                turn_rate: replica.cached_requests.rate(now_us) * typical / 1e6,
                token_time: replica.pace(now_us, &statistics, typical),
            }
        };
        candidates.iter().map(terms).collect()
    }

    /// Cost of the wait for a slot of a replica, in microseconds.
    fn slot_wait_us(&self, now_us: u64, replica: &ReplicaWork, slots: Slots) -> f64 {
        if slots.count == 0 {
            return 0.0;
        }
        let entries = replica.queue().filter_map(|queued| self.requests.get(&queued.assignment.request.id));
        let starting = entries.filter(|entry| matches!(entry.state, State::Proposed | State::Sent)).count();
        replica.slots.cost_us(now_us, slots, replica.capacity.known_answers(), starting as u32)
    }

    /// Microseconds for a token on a typical replica of a pool.
    fn typical_token_time(&mut self, now_us: u64, pool: u64) -> f64 {
        let token_times =
            self.replicas.values().filter(|replica| replica.pool == pool).map(|replica| &replica.token_time);
        *self
            .pools
            .entry(pool)
            .or_default()
            .typical_token_time
            .get_or_insert_with(|| TokenTime::typical(now_us, token_times))
    }

    fn forget_typical_token_times(&mut self) {
        for pool in self.pools.values_mut() {
            pool.typical_token_time = None;
        }
    }

    /// The pool of a replica; 0 if it is in none.
    fn pool_of(&self, replica: Option<&str>) -> u64 {
        replica.and_then(|name| self.replicas.get(name)).map_or(0, |replica| replica.pool)
    }

    fn pool(&mut self, pool: u64) -> &mut PoolWork {
        self.pools.entry(pool).or_default()
    }

    fn replica(&mut self, name: &Arc<str>) -> &mut ReplicaWork {
        self.replicas.entry(Arc::clone(name)).or_default()
    }
}

/// Position of the candidate with the lowest cost, leaving out one role. A hash of the prompt decides ties.
fn cheapest(request: &Request, candidates: &[Candidate], excluded: Role, cost: impl Fn(usize) -> f64) -> Option<usize> {
    let seed = request.prefixes.last().map_or(request.conversation, |prefix| prefix.hash);
    let tiebreaker = |at: usize| xxh3_64_with_seed(candidates[at].replica.as_bytes(), seed);
    let mut best = None;
    let mut lowest_cost = f64::INFINITY;
    for at in (0..candidates.len()).filter(|at| candidates[*at].role != excluded) {
        let cost = cost(at);
        if best.is_none_or(|best| cost < lowest_cost || cost == lowest_cost && tiebreaker(at) < tiebreaker(best)) {
            best = Some(at);
            lowest_cost = cost;
        }
    }
    best
}

/// The chosen candidate, the cheapest others, and the one with the longest match.
fn estimates(candidates: &[Candidate], terms: &[Terms], totals: &[f64], chosen: usize) -> Vec<Estimate> {
    let mut positions: Vec<usize> = (0..candidates.len()).collect();
    positions.sort_unstable_by_key(|at| (*at != chosen, totals[*at] as u64));
    let longest = positions.iter().rev().copied().max_by_key(|at| candidates[*at].cached_tokens);
    positions.truncate(MAX_ESTIMATES);
    positions.extend(longest.filter(|at| !positions.contains(at)));
    let estimate = |at: usize| Estimate {
        replica: Arc::clone(&candidates[at].replica),
        cached_tokens: candidates[at].cached_tokens,
        queued_tokens: terms[at].queued as u32,
        cost: totals[at] as u32,
    };
    positions.into_iter().map(estimate).collect()
}
