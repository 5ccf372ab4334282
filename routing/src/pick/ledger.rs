//! The requests in flight on some replicas of one tenant, through all nodes.
//!
//! Every node has a ledger. One node publishes the progress of a request, normally the node that received it, its
//! *origin*. Updates may be lost, delayed or duplicated. Duplicates have no effect. After a lost update, the ledger infers
//! the progress from the index, or the entry expires.
//!
//! This file records requests and their progress. `choice` chooses their replicas, and `hold` decides whether they
//! wait.

pub(super) mod choice;
pub(super) mod demand;
mod hold;
pub(super) mod occupancy;
mod order;
pub(super) mod siblings;
pub(super) mod snapshot;

use crate::pick::capacity::{Footprint, PoolStatistics};
use crate::pick::decaying::DecayingSum;
use crate::pick::fairness::Keys;
use crate::pick::input::{
    Assignment, Candidate, LoadReport, MAX_UNSEEN_TOKENS, Order, PrefixKind, Progress, Reading, RequestId,
};
use crate::pick::order::SHORT_REQUEST_TOKENS;
use crate::pick::policy::{Session, SessionHashes, Sessions};
use crate::pick::popularity::Popularity;
use crate::pick::queue::Queue;
use crate::pick::replica::ReplicaWork;
use crate::pick::reservations::{PrefillRate, Reservation, Reservations};
use crate::pick::token_time::TokenTime;
use crate::pick::tuning::Tuning;
use choice::Estimate;
use hashbrown::HashMap;
use std::collections::{BTreeMap, HashSet};
use std::ops::Bound;
use std::sync::Arc;

/// Number of requests over which the mean of uncached tokens is taken.
const MEAN_REQUESTS: f64 = 50.0;
/// Time over which the rate of short requests is averaged.
const SHORT_REQUEST_SECONDS: u64 = 60;
/// Time after which a choice is withdrawn if its origin hasn't confirmed it.
const CONFIRM_US: u64 = 1_000_000;
/// How long a finished or untracked request is remembered, so that a late message doesn't record it again.
const KNOWN_US: u64 = 10_000_000;
/// Maximum time for which a request is tracked as running.
const TRACK_US: u64 = 1_800_000_000;
/// Time for which a request is tracked after [`Progress::Leased`].
const LEASE_US: u64 = 15_000_000;
/// A replica that is in none of this node's pools is forgotten after this time without a request.
const UNUSED_US: u64 = 60_000_000;
/// Interval of the *sweep*, which removes expired state and updates the statistics of the pools.
const SWEEP_INTERVAL_US: u64 = 500_000;
/// Maximum number of requests in a tenant's ledgers. Further requests are routed, but not recorded.
const MAX_REQUESTS: usize = 250_000;

/// A replica's load according to the ledger.
#[derive(Copy, Clone, Debug, PartialEq)]
pub struct Work {
    /// Prompt tokens that the replica has yet to compute.
    pub queued_tokens: f64,
    /// Prompt tokens of the requests in flight whose responses a node tracks.
    pub tracked_tokens: f64,
    /// The replica's time per token, relative to a typical replica.
    pub token_time: f64,
}

/// What the ledger knows of a request.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum State {
    /// This ledger has chosen a replica. The origin hasn't confirmed the choice, and may have timed out waiting for it.
    Proposed,
    /// The origin has sent the request, but may never learn of its end.
    Sent,
    /// The origin observes the response, and will publish its end.
    Tracked,
    Ended,
}

impl State {
    /// The state after an update; `None` if the update is ignored in this state.
    fn after(self, progress: &Progress) -> Option<Self> {
        match (self, progress) {
            (Self::Ended, _) => None,
            // The origin may have used another replica, so the unconfirmed choice is left to expire.
            (Self::Proposed, Progress::Tracked | Progress::Leased | Progress::Untracked) => None,
            (_, Progress::Tracked | Progress::Leased) => Some(Self::Tracked),
            (_, Progress::Untracked) => Some(Self::Sent),
            (_, Progress::Rejected | Progress::Failed | Progress::Ended) => Some(Self::Ended),
            (_, Progress::Tokenized(_) | Progress::FirstToken) => Some(self),
        }
    }

    /// How long a request stays in the ledger after it has entered this state.
    fn lifetime_us(self) -> u64 {
        match self {
            Self::Proposed => CONFIRM_US,
            Self::Tracked => TRACK_US,
            Self::Sent | Self::Ended => KNOWN_US,
        }
    }
}

/// A request in the ledger.
#[derive(Debug)]
struct Entry {
    state: State,
    /// The replica that computes the prompt.
    replica: Arc<str>,
    /// The replica that generates the answer. It differs from `replica` only if the prefill is separate.
    holder: Arc<str>,
    /// Tokens of the prompt.
    tokens: u32,
    footprint: Footprint,
    /// See [`ReplicaWork::pool`].
    pool: u64,
    /// The API key that the request is charged to, if any.
    key: Option<u64>,
    sent_us: u64,
    expires_us: u64,
    /// See [`Progress::Leased`].
    is_leased: bool,
}

impl Entry {
    /// Updates the counts of the request's holder when the request changes to the state `next`.
    fn update_holder(&self, now_us: u64, next: State, holder: &mut ReplicaWork) {
        match (self.state, next) {
            (State::Sent, State::Tracked) => {
                if holder.capacity.tracked_answers() == 0.0 {
                    holder.slots.begin(now_us);
                }
                holder.capacity.remove_unreported(self.footprint);
                holder.capacity.track(now_us, self.footprint);
            }
            (State::Tracked, State::Sent | State::Ended) => {
                holder.slots.end(now_us, self.sent_us);
                holder.capacity.untrack(now_us, self.footprint);
            }
            (State::Proposed | State::Sent, State::Ended) => holder.capacity.remove_unreported(self.footprint),
            _ => {}
        }
        if next == State::Ended {
            holder.tokens_since_report -= f64::from(self.tokens);
        }
    }
}

/// State shared by the replicas of one pool and model.
#[derive(Debug, Default)]
struct PoolWork {
    statistics: PoolStatistics,
    keys: Keys,
    /// Updated by each sweep.
    prefill_rate: PrefillRate,
    /// From 0 for a pool with room to 1 for a pool whose counters show that it is full. Updated by each sweep.
    saturation: f64,
    /// Recent requests, whether they were sent at once or had to wait.
    arrivals: DecayingSum<20>,
    /// Moving average of the uncached tokens of a request.
    mean_uncached: f64,
    /// Number of requests in `mean_uncached`, at most [`MEAN_REQUESTS`].
    averaged: f64,
    /// Microseconds per token on a typical replica. Computed on first use, and reset by each sweep.
    typical_token_time: Option<f64>,
    /// Number of the pool's replicas at that time.
    size: usize,
    /// Recent requests with fewer than [`SHORT_REQUEST_TOKENS`] uncached tokens, and the sum of those tokens.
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

/// Tracks the work in flight on a tenant's replicas. Replicas are identified by their names.
#[derive(Debug, Default)]
pub struct Ledger {
    tuning: Tuning,
    sessions: Sessions,
    popularity: Popularity,
    /// Number of new requests that were recorded so far.
    recorded: u64,
    replicas: BTreeMap<Arc<str>, ReplicaWork>,
    requests: HashMap<RequestId, Entry>,
    /// Number of the requests in the tenant's other ledgers.
    requests_elsewhere: usize,
    /// By [`ReplicaWork::pool`].
    pools: HashMap<u64, PoolWork>,
    /// Time of the last sweep.
    swept_us: u64,
    reservations: Reservations,
    queue: Queue,
    /// The estimates behind the latest choice.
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
        let used_pools: HashSet<u64> = self.replicas.values().map(|replica| replica.pool).collect();
        self.pools.retain(|pool, _| used_pools.contains(pool));
    }

    /// Puts a replica into the pool with this hash. The replicas of a pool share their statistics, and their speeds are
    /// compared with each other.
    pub fn set_pool(&mut self, replica: &Arc<str>, pool: u64) {
        self.replica(replica).pool = pool;
    }

    /// Uncached tokens of the longest prompt that may be in progress on the replicas whose names begin with
    /// `name_prefix`. With `includes_lost`, prompts count even if their blocks haven't appeared in time.
    pub fn longest_prefill(&self, name_prefix: &str, includes_lost: bool) -> u32 {
        let mut longest = 0;
        for (name, replica) in self.replicas.range::<str, _>((Bound::Included(name_prefix), Bound::Unbounded)) {
            if !name.starts_with(name_prefix) {
                break;
            }
            longest = longest.max(replica.longest_prefill(includes_lost));
        }
        longest
    }

    /// The most tokens that a replica may compute for other requests in flight before it answers `id`.
    pub(crate) fn tokens_ahead(&self, replica: &str, id: RequestId) -> u32 {
        let Some(replica) = self.replicas.get(replica) else { return 0 };
        let mut tokens: u32 = 0;
        for prompt in replica.unanswered_prompts() {
            // An overdue prompt remains after its request has expired.
            if prompt.id() != id && self.requests.contains_key(&prompt.id()) {
                tokens = tokens.saturating_add(prompt.max_prefill_tokens());
            }
        }
        tokens
    }

    /// Records the newest load of a replica. Duplicates are ignored.
    pub fn report(&mut self, replica: &Arc<str>, report: LoadReport) {
        self.replica(replica).report(report);
    }

    /// Learns the capacity of a replica from its newest metrics. Duplicates are ignored.
    pub fn read(&mut self, replica: &Arc<str>, reading: Reading) {
        let replica = self.replicas.entry(Arc::clone(replica)).or_default();
        let has_queued_prompt = replica.queue().next().is_some();
        // Without KV events, a long prompt leaves the queue before it is computed.
        let has_unanswered_long_prompt = replica.longest_prefill(false) > MAX_UNSEEN_TOKENS;
        let pool = self.pools.entry(replica.pool).or_default();
        replica.capacity.read(reading, has_queued_prompt || has_unanswered_long_prompt, &mut pool.statistics);
    }

    /// The replica that received the latest request of a session.
    pub(crate) fn home_of(&self, session: u64) -> Option<&Arc<str>> {
        self.sessions.home(session)
    }

    /// Finds the session of a request among the earlier requests.
    pub fn session_of(&self, hashes: &SessionHashes) -> Session {
        let known = hashes.earlier.iter().copied().find(|hash| self.home_of(*hash).is_some());
        Session { current: hashes.current, history: hashes.history, previous: known.unwrap_or(hashes.fallback) }
    }

    /// Records a request that its origin has just sent. If this ledger proposed other replicas, that choice is
    /// withdrawn.
    pub fn assign(&mut self, now_us: u64, assignment: Assignment) {
        let id = assignment.request.id;
        if let Some(entry) = self.requests.get_mut(&id) {
            if entry.state != State::Proposed {
                return;
            }
            let confirms_proposal = entry.replica == assignment.replica && entry.holder == *assignment.holder();
            if confirms_proposal {
                entry.state = State::Sent;
                entry.expires_us = now_us + State::Sent.lifetime_us();
                return;
            }
            self.update(now_us, id, &Progress::Rejected);
        }
        self.record_new(now_us, assignment, State::Sent);
    }

    /// Records the progress of a request. Unknown and finished requests are ignored.
    pub fn update(&mut self, now_us: u64, id: RequestId, progress: &Progress) {
        let computing = self.requests.get(&id).map(|entry| &*entry.replica);
        let typical_token_time = self.typical_token_time(now_us, self.pool_of(computing));
        let Some(entry) = self.requests.get_mut(&id) else { return };
        // The origin may have used another replica, so the proposed one must not be assumed to cache the prompt.
        let ends_unconfirmed = entry.state == State::Proposed && matches!(progress, Progress::Ended);
        let progress = if ends_unconfirmed { &Progress::Rejected } else { progress };
        let Some(next) = entry.state.after(progress) else { return };

        if let Some(computing) = self.replicas.get_mut(&entry.replica) {
            computing.update(now_us, id, progress, typical_token_time);
        }
        let was_not_served = matches!(progress, Progress::Rejected | Progress::Failed);
        if was_not_served {
            self.reservations.withdraw(&entry.holder, id);
        }
        if let Some(holder) = self.replicas.get_mut(&entry.holder) {
            holder.slots.time_load(id, progress, now_us.saturating_sub(entry.sent_us));
            entry.update_holder(now_us, next, holder);
            // A request without a key computes nothing, and needs no slot.
            if entry.key.is_some() {
                holder.concurrency.update(now_us, id, progress);
            }
            if was_not_served {
                holder.capacity.withdraw(entry.footprint);
            }
        }
        if matches!(progress, Progress::Leased) {
            entry.is_leased = true;
            entry.expires_us = now_us + LEASE_US;
        } else if next != entry.state {
            entry.expires_us = now_us + next.lifetime_us();
        }
        if next == entry.state {
            return;
        }

        // A key is charged for its answers while they are tracked.
        let answers = f64::from(entry.footprint.answers);
        let added_answers = match (entry.state, next) {
            (_, State::Tracked) => answers,
            (State::Tracked, _) => -answers,
            _ => 0.0,
        };
        self.pools.entry(entry.pool).or_default().keys.add_answers(entry.key, added_answers);
        entry.state = next;
    }

    /// Whether a request has ended; `None` if it is unknown. An ended request stays known for some seconds.
    pub(crate) fn has_ended(&self, id: RequestId) -> Option<bool> {
        self.requests.get(&id).map(|entry| entry.state == State::Ended)
    }

    /// Stops tracking the requests whose ends nobody will publish.
    pub fn stop_tracking(&mut self, now_us: u64, is_lost: impl Fn(RequestId) -> bool) {
        let mut tracked = Vec::new();
        for (id, entry) in &self.requests {
            if entry.state == State::Tracked && is_lost(*id) {
                tracked.push(*id);
            }
        }
        // The mean duration of a replica's requests depends on the order in which they end.
        tracked.sort_unstable();
        for id in tracked {
            self.update(now_us, id, &Progress::Untracked);
        }
    }

    /// Updates the progress of all replicas from the index, and runs the sweep when it is due. Call it a few times per
    /// second. `is_cached` is as for [`Ledger::choose`].
    pub fn maintain(&mut self, now_us: u64, is_cached: impl Fn(&str, &str, u64) -> bool) {
        self.compute_typical_token_times(now_us);
        for (name, replica) in &mut self.replicas {
            if let Some(typical_token_time) = self.pools.get(&replica.pool).and_then(|pool| pool.typical_token_time) {
                replica.advance(now_us, typical_token_time, |adapter, block| is_cached(name, adapter, block));
            }
        }
        if now_us < self.swept_us + SWEEP_INTERVAL_US {
            return;
        }
        let elapsed_us = now_us - self.swept_us;
        self.swept_us = now_us;
        self.forget_typical_token_times();
        self.refresh_pools(now_us);
        self.queue.sweep(now_us);
        self.popularity.sweep(now_us);
        self.sweep_reservations(now_us, elapsed_us);
        self.remove_expired_requests(now_us);
    }

    fn sweep_reservations(&mut self, now_us: u64, elapsed_us: u64) {
        let is_in_flight = |reservation: &Reservation| {
            let computing = match self.requests.get(&reservation.request) {
                Some(entry) if entry.state == State::Tracked => return true,
                Some(entry) => &entry.replica,
                None => &reservation.replica,
            };
            self.replicas.get(computing).is_some_and(|replica| replica.has(reservation.request))
        };
        let running_tokens =
            |name: &str| self.replicas.get(name).and_then(|replica| replica.running_tokens(now_us)).unwrap_or(0.0);
        self.reservations.sweep(now_us, elapsed_us, is_in_flight, running_tokens);
        self.reservations.record_waiting(|pool| self.queue.of_pool(pool).map(|waiting| waiting.need).sum());
    }

    fn remove_expired_requests(&mut self, now_us: u64) {
        let mut expired = Vec::new();
        for (id, entry) in &self.requests {
            if now_us >= entry.expires_us {
                expired.push((*id, entry.state));
            }
        }
        expired.sort_unstable_by_key(|(id, _)| *id);
        for (id, state) in expired {
            match state {
                State::Proposed => self.update(now_us, id, &Progress::Rejected),
                // It stays known, so that a late renewal of its lease tracks it again.
                State::Tracked => {
                    self.update(now_us, id, &Progress::Untracked);
                    continue;
                }
                State::Sent | State::Ended => {}
            }
            if let Some(entry) = self.requests.remove(&id)
                && state == State::Sent
                && let Some(holder) = self.replicas.get_mut(&entry.holder)
            {
                holder.capacity.expire_unreported(entry.sent_us, entry.footprint);
            }
        }
    }

    /// Returns true if a prompt that was sent to a replica has been lost since the last call, which means that none of
    /// its blocks appeared in the index.
    pub fn take_lost(&mut self, replica: &str) -> bool {
        self.replicas.get_mut(replica).is_some_and(|replica| std::mem::take(&mut replica.has_lost_request))
    }

    /// The replicas on which the index has shown the progress of a prompt since the last call.
    pub fn take_working(&mut self) -> Vec<Arc<str>> {
        let mut working = Vec::new();
        for (name, replica) in &mut self.replicas {
            if std::mem::take(&mut replica.has_computed) {
                working.push(Arc::clone(name));
            }
        }
        working
    }

    /// The prompt tokens that were transferred to each decode replica through any node since the last call.
    pub(crate) fn take_repeated_tokens(&mut self) -> Vec<(Arc<str>, u64)> {
        let mut all = Vec::new();
        for (name, replica) in &mut self.replicas {
            let tokens = std::mem::take(&mut replica.repeated_tokens);
            if tokens > 0 {
                all.push((Arc::clone(name), tokens));
            }
        }
        all
    }

    /// See [`Reservations::protect`].
    #[cfg(test)]
    pub(super) fn protect(&mut self, now_us: u64, pool: u64) {
        self.reservations.protect(now_us, pool);
    }

    /// Tokens of the conversations that have a reservation on the given replicas, or wait for a reservation.
    #[cfg(test)]
    pub(super) fn live_tokens(&self, replicas: &HashSet<&str>) -> f64 {
        let reserved: f64 = replicas.iter().map(|replica| self.reservations.tokens(replica)).sum();
        let pool = self.pool_of(replicas.iter().min().copied());
        reserved + self.queue.of_pool(pool).map(|waiting| waiting.need).sum::<f64>()
    }

    /// Returns a replica's load.
    pub fn work(&mut self, now_us: u64, replica: &Arc<str>) -> Work {
        let pool = self.pool_of(Some(replica));
        let typical_token_time = self.typical_token_time(now_us, pool);
        let mean_uncached = self.pool(pool).mean_uncached;
        let typical = self.pool(pool).statistics.typical(now_us);
        let replica = self.replica(replica);
        let us_per_token = replica.token_time.us_per_token(now_us, typical_token_time);
        Work {
            queued_tokens: replica.queued_tokens(now_us, us_per_token, mean_uncached),
            tracked_tokens: replica.capacity.tracked_tokens(),
            token_time: replica.pace(now_us, &typical, typical_token_time),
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
            let typical = self.pool(entry.pool).statistics.typical(now_us);
            let computing = self.replica(&entry.replica);
            computing.expect_prefill(now_us, assignment.uncached, &typical);
            computing.add_new(now_us, assignment);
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
            self.replica(&entry.replica).add_restored(now_us, sent_us, assignment);
        }
        self.requests.insert(id, entry);
    }

    /// The entry for a request; `None` if the ledger is full, or the replica's queue already contains the request.
    fn new_entry(&mut self, now_us: u64, sent_us: u64, assignment: &Assignment, state: State) -> Option<Entry> {
        let request = &assignment.request;
        if self.requests.len() + self.requests_elsewhere >= MAX_REQUESTS
            || self.replica(&assignment.replica).has(request.id)
        {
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
            is_leased: false,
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
        let request = &assignment.request;
        let is_unparsed = request.prefix_kind == PrefixKind::Digests && request.prefixes.is_empty();
        if is_unparsed && entry.key.is_some() {
            holder.capacity.expect_several_inputs(now_us);
        }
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

    /// Microseconds per token on a typical replica of a pool.
    fn typical_token_time(&mut self, now_us: u64, pool: u64) -> f64 {
        if let Some(known) = self.pool(pool).typical_token_time {
            return known;
        }
        self.compute_typical_token_times(now_us);
        *self.pool(pool).typical_token_time.get_or_insert_with(|| TokenTime::typical(now_us, std::iter::empty()))
    }

    /// Computes the typical time per token and the size of all pools that lack them, in one pass over the replicas.
    fn compute_typical_token_times(&mut self, now_us: u64) {
        let mut members: HashMap<u64, Vec<&TokenTime>> = HashMap::new();
        for replica in self.replicas.values() {
            if self.pools.get(&replica.pool).is_none_or(|pool| pool.typical_token_time.is_none()) {
                members.entry(replica.pool).or_default().push(&replica.token_time);
            }
        }
        for (hash, token_times) in members {
            let pool = self.pools.entry(hash).or_default();
            pool.size = token_times.len();
            pool.typical_token_time = Some(TokenTime::typical(now_us, token_times.into_iter()));
        }
    }

    fn forget_typical_token_times(&mut self) {
        for pool in self.pools.values_mut() {
            pool.typical_token_time = None;
        }
    }

    /// The hash of a replica's pool; 0 if the replica is unknown or in no pool.
    fn pool_of(&self, replica: Option<&str>) -> u64 {
        replica.and_then(|name| self.replicas.get(name)).map_or(0, |replica| replica.pool)
    }

    /// The hash of the pool of a request's candidates, which are all in the same pool.
    fn pool_of_candidates(&self, candidates: &[Candidate]) -> u64 {
        self.pool_of(candidates.first().map(|first| &*first.replica))
    }

    /// The state of a pool, which is created if necessary.
    fn pool(&mut self, pool: u64) -> &mut PoolWork {
        self.pools.entry(pool).or_default()
    }

    /// The state of a replica, which is created if necessary.
    fn replica(&mut self, name: &Arc<str>) -> &mut ReplicaWork {
        self.replicas.entry(Arc::clone(name)).or_default()
    }
}
