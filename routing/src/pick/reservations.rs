//! Reserves cache capacity for live conversations.
//!
//! A conversation holds a *reservation* on the replica that served its latest turn, and is recognized by the outline of
//! its prompt. A reservation is *active* while it counts towards the replica's `cache`. It becomes inactive when its
//! conversation has been idle for longer than nearly all pauses between turns, or is displaced by another conversation.
//! Every node derives the same reservations from the published assignments.
//!
//! Reservations make other requests wait only while their pool is *protected*. The protection starts when the
//! statistics of the `turns` show that conversations evict each other, and lasts while the reservations save more work
//! than the engines have time for.
//!
//! A conversation is *slow* if its pauses are longer than the *break-even time*, in which a replica could compute all
//! that it reserves. Caches full of such conversations would serve fewer turns than engines that compute every turn
//! again. The protection therefore ignores slow conversations: they neither wait nor make others wait.

mod cache;
mod turns;

use crate::pick::input::{Assignment, Claim, HashedPrefix, RequestId};
use cache::Cache;
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use turns::{LaterTurn, Loss, TurnStatistics};

/// Share of a cache up to which requests without a reservation are admitted.
pub(super) const LOW_WATERMARK: f64 = 0.75;
/// Share of a cache to which admitted conversations may grow. Above this share, the least recently active conversations
/// lose their reservations.
pub(super) const HIGH_WATERMARK: f64 = 0.9;
/// Share of a cache that is reserved for a request that appears larger than any cache. Its size may be overestimated.
pub(super) const OVERSIZED_SHARE: f64 = 0.25;
/// A conversation that has held its reservation this long yields it to an overdue request. A shorter time would replace
/// the content of the caches more often.
const TENURE_US: u64 = 300_000_000;
/// Small requests pass the queue, and could starve a large request. After this wait, a request therefore displaces the
/// conversations that are at least `STARVING_FACTOR` times smaller.
const STARVING_US: u64 = 10_000_000;
const STARVING_FACTOR: u32 = 8;
/// A replica is fully busy when its running requests hold this share of its reserved tokens.
const BUSY_SHARE: f64 = 0.8;
/// Largest share of the elapsed time that doesn't count as idle time because the replica is busy.
const MAX_BUSY_TIME_SHARE: f64 = 0.875;
/// If the engines compute this many times more tokens than were predicted, the index is missing evictions.
const UNFORESEEN_FACTOR: f64 = 2.0;
/// Idle time after which a conversation is no longer recognized.
const REMEMBER_US: u64 = 120_000_000;
/// How long the statistics of a pool are kept after its last reservation.
const UNUSED_POOL_US: u64 = 600_000_000;
/// Number of tokens at the end of a prompt that its next turn may change.
const VOLATILE_TOKENS: u32 = 128;
/// Memory for one hashed prefix, in its outline and in its [`Cache`].
const PREFIX_BYTES: usize = 48;
/// Memory for one reservation, without its hashed prefixes.
const RESERVATION_BYTES: usize = 240;

/// The reservation of one conversation.
#[derive(Clone, Debug, PartialEq)]
pub struct Reservation {
    /// The replica that served the latest turn.
    pub replica: Arc<str>,
    /// Tokens that the replica can cache; 0 if that isn't known.
    pub capacity: u32,
    /// The claim of the latest turn.
    pub claim: Claim,
    /// The id of the latest turn.
    pub request: RequestId,
    /// Time since which the reservation has been active without interruption, in microseconds.
    pub since_us: u64,
    /// Time at which the latest turn was sent, in microseconds.
    pub sent_us: u64,
    /// How long the conversation has had no request in flight.
    pub idle: IdleTime,
    /// True if the conversation has had several turns.
    pub recurs: bool,
    /// Moving average of the pauses between its turns, in microseconds; 0 if none is known.
    pub mean_pause_us: u64,
}

impl Reservation {
    /// The idle time of the conversation before its next turn arrived, in microseconds.
    fn pause_us(&self, now_us: u64, next: &Claim) -> u64 {
        self.idle.at(now_us).saturating_sub(next.waited_us)
    }

    /// [`Self::mean_pause_us`] for the next turn.
    fn next_mean_pause_us(&self, now_us: u64, next: &Claim) -> u64 {
        let pause_us = self.pause_us(now_us, next);
        if self.recurs { self.mean_pause_us.midpoint(pause_us) } else { pause_us }
    }

    /// True if the conversation gives up its reservation for a new request.
    fn yields_to(&self, now_us: u64, new: &Claim) -> bool {
        let has_lower_priority = self.claim.priority < new.priority;
        let starves_new = new.waited_us >= STARVING_US && new.tokens / STARVING_FACTOR >= self.claim.tokens;
        let is_long_running = now_us >= self.since_us + TENURE_US;
        has_lower_priority || starves_new || (is_long_running && new.is_overdue())
    }
}

/// A stopwatch for the idle time of a conversation.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct IdleTime {
    /// The idle time up to `counted_at_us`.
    counted_us: u64,
    counted_at_us: u64,
}

impl IdleTime {
    /// A running stopwatch that shows `idle_us` at `now_us`.
    pub fn new(now_us: u64, idle_us: u64) -> Self {
        Self { counted_us: idle_us, counted_at_us: now_us }
    }

    /// The idle time at `now_us`, in microseconds.
    pub fn at(self, now_us: u64) -> u64 {
        self.counted_us.saturating_add(now_us).saturating_sub(self.counted_at_us)
    }

    /// Counts the time up to `now_us` as idle, except for `busy_us`.
    fn count(&mut self, now_us: u64, busy_us: u64) {
        self.counted_us = self.at(now_us).saturating_sub(busy_us);
        self.counted_at_us = now_us;
    }
}

/// The prefill throughput of a pool, in tokens per second.
#[derive(Copy, Clone, Debug, Default)]
pub(super) struct PrefillRate {
    /// The rate that the engines' counters show.
    pub(super) counted: f64,
    /// The rate at which the replicas would do nothing but prefills.
    pub(super) possible: f64,
    /// Number of the replicas.
    pub(super) replicas: f64,
    /// True if at least half of the replicas have partial metrics or other clients. The rates then don't show what the
    /// router's requests cost, or what holding them would save.
    pub(super) is_unreliable: bool,
}

/// The tokens that a pool's conversations reuse from turn to turn.
#[derive(Default)]
pub(super) struct Reuse {
    pub(super) tokens_per_second: f64,
    /// Mean number of tokens that the caches must keep for this reuse. By Little's law, it is the rate of the tokens
    /// multiplied by the time between their uses.
    pub(super) kept_tokens: f64,
}

/// The reservations of a tenant.
#[derive(Debug, Default)]
pub(super) struct Reservations {
    /// The active and the inactive reservations, by [`conversation_key`].
    all: BTreeMap<u64, Reservation>,
    /// Number of hashed prefixes in the outlines of all reservations.
    prefixes: usize,
    /// Memory limit, beyond which further conversations get no reservation; `None` for no limit.
    pub(super) max_bytes: Option<usize>,
    /// The part of that limit that the tenant's other ledgers use.
    pub(super) bytes_elsewhere: usize,
    /// The active reservations, by replica.
    caches: HashMap<Arc<str>, Cache>,
    /// By [`Claim::pool`].
    pools: HashMap<u64, TurnStatistics>,
}

impl Reservations {
    /// Memory of all reservations.
    pub(super) fn bytes(&self) -> usize {
        self.prefixes * PREFIX_BYTES + self.all.len() * RESERVATION_BYTES
    }

    /// Takes over the reservations on other replicas.
    pub(super) fn absorb(&mut self, mut other: Self) {
        for key in other.all.keys() {
            self.forget(*key);
        }
        self.all.append(&mut other.all);
        self.prefixes += other.prefixes;
        self.caches.extend(other.caches);
        self.pools.extend(other.pools);
    }

    /// Tokens that the active reservations occupy on a replica.
    pub(super) fn tokens(&self, replica: &str) -> f64 {
        self.caches.get(replica).map_or(0.0, |cache| cache.tokens as f64)
    }

    /// Leading tokens of a prompt that the replica's reservations already cover.
    pub(super) fn covered_tokens(&self, replica: &str, claim: &Claim) -> u32 {
        self.caches.get(replica).map_or(0, |cache| cache.shared_tokens(claim, 1))
    }

    /// Tokens that would become free on a replica if all conversations that yield to a request were displaced.
    pub(super) fn displaceable_tokens(&self, now_us: u64, replica: &str, claim: &Claim) -> f64 {
        let can_displace = claim.priority > 0 || claim.waited_us >= STARVING_US;
        if !can_displace {
            return 0.0;
        }
        let mut tokens = 0.0;
        for (key, reservation) in self.active_on(replica) {
            if reservation.yields_to(now_us, claim) {
                tokens += f64::from(self.unshared_tokens(key, reservation));
            }
        }
        tokens
    }

    /// The tokens that the conversations of a pool reuse from turn to turn.
    pub(super) fn reuse(&self, now_us: u64, pool: u64) -> Reuse {
        self.pools.get(&pool).map(|turns| turns.reuse(now_us)).unwrap_or_default()
    }

    /// True if a request must wait instead of evicting the reservations of its pool.
    pub(super) fn are_protected(&self, now_us: u64, claim: &Claim) -> bool {
        claim.may_wait && self.is_pool_protected(now_us, claim.pool) && !self.continues_slowly(now_us, claim)
    }

    fn is_pool_protected(&self, now_us: u64, pool: u64) -> bool {
        self.pools.get(&pool).is_some_and(|turns| turns.is_protected(now_us))
    }

    /// True if a prompt is the next turn of a slow conversation.
    fn continues_slowly(&self, now_us: u64, claim: &Claim) -> bool {
        let Some((_, previous)) = self.previous_turn(claim) else { return false };
        let Some(turns) = self.pools.get(&claim.pool) else { return false };
        previous.next_mean_pause_us(now_us, claim) > turns.break_even_us(previous.capacity)
    }

    /// Starts the protection of a pool, as if its conversations had just evicted each other.
    #[cfg(test)]
    pub(super) fn protect(&mut self, now_us: u64, pool: u64) {
        self.pools.entry(pool).or_default().protect(now_us);
    }

    /// Records that this node checks whether a request of a pool must wait, as only the owner does.
    pub(super) fn record_check(&mut self, now_us: u64, pool: u64) {
        if let Some(turns) = self.pools.get_mut(&pool) {
            turns.record_check(now_us);
        }
    }

    /// Records the tokens that the waiting requests of each pool need.
    pub(super) fn record_waiting(&mut self, tokens_of_pool: impl Fn(u64) -> f64) {
        for (pool, turns) in &mut self.pools {
            turns.record_waiting(tokens_of_pool(*pool));
        }
    }

    /// The replica on which the conversation of a prompt has an active reservation.
    pub(super) fn replica_of(&self, claim: &Claim) -> Option<&Arc<str>> {
        let (key, reservation) = self.previous_turn(claim)?;
        self.is_active(key, reservation).then_some(&reservation.replica)
    }

    /// The active reservations on all replicas.
    pub(super) fn active(&self) -> impl Iterator<Item = &Reservation> {
        let active = self.all.iter().filter(|(key, reservation)| self.is_active(**key, reservation));
        active.map(|(_, reservation)| reservation)
    }

    /// Reserves capacity for a request's conversation on a replica, and ends the reservation of its previous turn.
    pub(super) fn occupy(
        &mut self,
        now_us: u64,
        replica: &Arc<str>,
        assignment: &Assignment,
        prefill_rate: PrefillRate,
    ) {
        let claim = &assignment.request.claim;
        let is_slow = self.continues_slowly(now_us, claim);
        let loss = self.loss(now_us, assignment, prefill_rate).unwrap_or_default();
        let turns = self.pools.entry(claim.pool).or_default();
        turns.prefill_rate = prefill_rate;
        turns.record_uncached(now_us, assignment.uncached, loss, is_slow);

        let mut since_us = now_us;
        let mut recurs = false;
        let mut mean_pause_us = 0;
        if let Some((key, previous)) = self.previous_turn(claim) {
            recurs = true;
            mean_pause_us = previous.next_mean_pause_us(now_us, claim);
            if self.is_active(key, previous) {
                since_us = previous.since_us;
            }
            let turn = LaterTurn {
                is_second: !previous.recurs,
                is_slow,
                reusable_tokens: self.unshared_tokens(key, previous).into(),
                kept_us: now_us.saturating_sub(previous.sent_us + claim.waited_us),
                pause_us: previous.pause_us(now_us, claim),
                reserved_tokens: self.tokens(&previous.replica),
                capacity: previous.capacity,
            };
            let pool = previous.claim.pool;
            self.pools.entry(pool).or_default().record_later_turn(now_us, &turn);
            self.forget(key);
        }

        let reservation = Reservation {
            replica: Arc::clone(replica),
            capacity: assignment.capacity_tokens,
            claim: self.claim_to_reserve(now_us, claim, assignment.capacity_tokens),
            request: assignment.request.id,
            since_us,
            sent_us: now_us,
            idle: IdleTime::new(now_us, 0),
            recurs,
            mean_pause_us,
        };
        self.insert(now_us, reservation);
    }

    /// Adds a reservation from a peer's snapshot, unless its conversation is already known.
    pub(super) fn restore(&mut self, now_us: u64, reservation: Reservation) {
        if self.previous_turn(&reservation.claim).is_none() {
            self.insert(now_us, reservation);
        }
    }

    /// Removes the reservation of a request that its replica didn't work on.
    pub(super) fn withdraw(&mut self, replica: &str, request: RequestId) {
        let found = self.active_on(replica).find(|(_, reservation)| reservation.request == request);
        if let Some((key, _)) = found {
            self.forget(key);
        }
    }

    /// Counts the idle time of all conversations, deactivates the reservations that have been idle for too long, and
    /// forgets old conversations. `elapsed_us` is the time since the last sweep. `running_tokens` returns the tokens
    /// that a replica's running requests hold.
    pub(super) fn sweep(
        &mut self,
        now_us: u64,
        elapsed_us: u64,
        is_in_flight: impl Fn(&Reservation) -> bool,
        running_tokens: impl Fn(&str) -> f64,
    ) {
        let mut usual_pauses_us = HashMap::new();
        let mut expired = Vec::new();
        let mut forgotten = Vec::new();
        for (key, reservation) in &mut self.all {
            let pool = reservation.claim.pool;
            let turns = self.pools.entry(pool).or_default();
            turns.used_us = now_us;
            let usual_pause_us = *usual_pauses_us.entry(pool).or_insert_with(|| turns.longest_usual_pause_us());
            let limit_us = turns.idle_limit_us(now_us, usual_pause_us, reservation);

            let mut is_active = false;
            if let Some(cache) = self.caches.get(&reservation.replica)
                && cache.keys.contains(key)
            {
                is_active = true;
                if is_in_flight(reservation) {
                    reservation.idle = IdleTime::new(now_us, 0);
                } else if reservation.recurs && turns.do_conversations_continue() {
                    let busy_us = busy_time_us(elapsed_us, running_tokens(&reservation.replica), cache);
                    reservation.idle.count(now_us, busy_us);
                }
            } else if reservation.idle.at(now_us) <= elapsed_us && is_in_flight(reservation) {
                // The pause of a conversation without an active reservation also begins when its answer ends.
                reservation.idle = IdleTime::new(now_us, 0);
            }

            let idle_us = reservation.idle.at(now_us);
            if idle_us >= REMEMBER_US {
                if reservation.recurs {
                    turns.record_end();
                }
                forgotten.push(*key);
            } else if is_active && idle_us > limit_us {
                turns.record_expiry(now_us, !reservation.recurs);
                expired.push(*key);
            }
        }
        for key in expired {
            self.deactivate(key);
        }
        for key in forgotten {
            self.forget(key);
        }
        self.caches.retain(|_, cache| !cache.keys.is_empty());
        self.pools.retain(|_, turns| now_us < turns.used_us + UNUSED_POOL_US);
    }

    /// The key and the reservation of the longest earlier prompt that a prompt continues.
    fn previous_turn(&self, claim: &Claim) -> Option<(u64, &Reservation)> {
        for prefix in claim.outline.iter().rev() {
            if let Some(reservation) = self.all.get(&prefix.hash) {
                return Some((prefix.hash, reservation));
            }
        }
        None
    }

    fn is_active(&self, key: u64, reservation: &Reservation) -> bool {
        self.caches.get(&reservation.replica).is_some_and(|cache| cache.keys.contains(&key))
    }

    /// The active reservations on a replica, with their keys.
    fn active_on(&self, replica: &str) -> impl Iterator<Item = (u64, &Reservation)> {
        let keys = self.caches.get(replica).into_iter().flat_map(|cache| &cache.keys);
        keys.filter_map(|key| Some((*key, self.all.get(key)?)))
    }

    /// Tokens of a conversation that no other active reservation on its replica contains.
    fn unshared_tokens(&self, key: u64, reservation: &Reservation) -> u32 {
        let Some(cache) = self.caches.get(&reservation.replica) else { return reservation.claim.tokens };
        // An active reservation is itself one of the reservations that contain its prompt.
        let min_reservations = if cache.keys.contains(&key) { 2 } else { 1 };
        reservation.claim.tokens.saturating_sub(cache.shared_tokens(&reservation.claim, min_reservations))
    }

    /// The tokens of its previous turn that a request must compute again because other conversations fill the cache;
    /// `None` if the request is a first turn, or has lost little.
    fn loss(&self, now_us: u64, assignment: &Assignment, prefill_rate: PrefillRate) -> Option<Loss> {
        let claim = &assignment.request.claim;
        let (key, previous) = self.previous_turn(claim)?;
        let reserved_share = self.tokens(&previous.replica) / f64::from(previous.capacity);
        if previous.capacity == 0 || reserved_share < LOW_WATERMARK {
            return None;
        }
        let unshared_tokens = self.unshared_tokens(key, previous);
        if assignment.reports_cache {
            let new_tokens = claim.tokens.saturating_sub(previous.claim.tokens);
            let lost_tokens = assignment.uncached.saturating_sub(new_tokens).min(unshared_tokens);
            if lost_tokens > unshared_tokens / 2 {
                return Some(Loss { tokens: lost_tokens, is_inferred: false });
            }
            // The index shows no loss, but the prefix can still be evicted while the turn waits in the engine's queue.
            // The engines then compute much more than was predicted.
            let predicted_rate = self.pools.get(&claim.pool)?.uncached_rate(now_us);
            if prefill_rate.counted <= UNFORESEEN_FACTOR * predicted_rate {
                return None;
            }
        }
        let is_overcommitted = reserved_share > 1.0;
        is_overcommitted.then_some(Loss { tokens: unshared_tokens, is_inferred: true })
    }

    /// The claim that a request's reservation holds in a cache of `capacity` tokens.
    fn claim_to_reserve(&self, now_us: u64, claim: &Claim, capacity: u32) -> Claim {
        let mut claim = claim.clone();
        // A cache of unknown size can't be protected.
        if capacity == 0 {
            claim.may_wait = false;
        }
        if self.are_protected(now_us, &claim) && claim.tokens > capacity {
            claim.tokens = (OVERSIZED_SHARE * f64::from(capacity)) as u32;
            claim.outline = Arc::from([HashedPrefix { tokens: 1, hash: claim.digest }]);
        }
        claim
    }

    /// Adds a reservation, unless its prompt is too short to be recognized, exceeds the replica's cache, or exceeds the
    /// memory limit. The reservation is active, except for a slow conversation in a protected pool.
    fn insert(&mut self, now_us: u64, reservation: Reservation) {
        let claim = &reservation.claim;
        let Some(key) = conversation_key(claim) else { return };
        let bytes = self.bytes() + self.bytes_elsewhere + claim.outline.len() * PREFIX_BYTES;
        let exceeds_memory = self.max_bytes.is_some_and(|max_bytes| bytes > max_bytes);
        let exceeds_cache = reservation.capacity > 0 && claim.tokens > reservation.capacity;
        if exceeds_memory || exceeds_cache {
            return;
        }
        self.forget(key);
        self.prefixes += claim.outline.len();
        let turns = self.pools.entry(claim.pool).or_default();
        turns.used_us = now_us;
        if !turns.ignores(now_us, &reservation) {
            self.caches.entry(Arc::clone(&reservation.replica)).or_default().add(key, claim);
            if claim.may_wait && self.is_pool_protected(now_us, claim.pool) {
                self.make_room(now_us, &reservation);
            }
        }
        self.all.insert(key, reservation);
    }

    /// Deactivates other reservations on the replica of a new reservation. Above the low watermark, the conversations
    /// that yield to the new one lose their reservations. Above the high watermark, any conversation can.
    ///
    /// `new` already counts towards its cache, but isn't in `all` yet, so it can't displace itself.
    fn make_room(&mut self, now_us: u64, new: &Reservation) {
        loop {
            let share = self.tokens(&new.replica) / f64::from(new.capacity);
            if share <= LOW_WATERMARK {
                return;
            }
            let mut loser = self.oldest_that_yields(now_us, new);
            if loser.is_none() && share > HIGH_WATERMARK {
                loser = self.least_recently_active(now_us, &new.replica);
            }
            let Some(loser) = loser else { return };
            self.deactivate(loser);
        }
    }

    /// The key of the oldest reservation that yields to a new reservation on the same replica.
    fn oldest_that_yields(&self, now_us: u64, new: &Reservation) -> Option<u64> {
        // Conversations yield to a request that enters the cache, and not to the next turn of an active reservation.
        let enters_cache = new.since_us == now_us;
        if !enters_cache {
            return None;
        }
        let yielding = self.active_on(&new.replica).filter(|(_, other)| other.yields_to(now_us, &new.claim));
        let (key, _) = yielding.min_by_key(|(_, other)| other.since_us)?;
        Some(key)
    }

    /// The key of the active reservation on a replica that has been idle for the longest time.
    fn least_recently_active(&self, now_us: u64, replica: &str) -> Option<u64> {
        let (key, _) = self.active_on(replica).min_by_key(|(_, reservation)| Reverse(reservation.idle.at(now_us)))?;
        Some(key)
    }

    /// Frees the capacity of a reservation. Its conversation is still recognized.
    fn deactivate(&mut self, key: u64) {
        if let Some(reservation) = self.all.get(&key)
            && let Some(cache) = self.caches.get_mut(&reservation.replica)
        {
            cache.remove(key, &reservation.claim);
        }
    }

    /// Removes a reservation entirely.
    fn forget(&mut self, key: u64) {
        self.deactivate(key);
        if let Some(reservation) = self.all.remove(&key) {
            self.prefixes -= reservation.claim.outline.len();
        }
    }
}

/// The part of `elapsed_us` that doesn't count as idle time on a replica whose running requests hold `running_tokens`.
///
/// The end of an answer is often not observed, so a conversation that seems idle may be waiting in a busy replica. If
/// that time counted in full, a backlog would end reservations and admit even more requests.
fn busy_time_us(elapsed_us: u64, running_tokens: f64, cache: &Cache) -> u64 {
    let busy_share = running_tokens / (BUSY_SHARE * cache.tokens as f64);
    (elapsed_us as f64 * busy_share.min(MAX_BUSY_TIME_SHARE)) as u64
}

/// The key of a prompt's reservation: the hash of the longest prefix that the next turn will also have. `None` if the
/// prompt is too short to have such a prefix.
fn conversation_key(claim: &Claim) -> Option<u64> {
    let is_stable = |prefix: &&HashedPrefix| prefix.tokens.saturating_add(VOLATILE_TOKENS) <= claim.tokens;
    let prefix = claim.outline.iter().rfind(is_stable)?;
    Some(prefix.hash)
}
