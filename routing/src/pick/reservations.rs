//! Reserves cache capacity for live conversations.
//!
//! A conversation holds a *reservation* on the replica that served its latest turn, and is recognized by the outline of
//! its prompt. A prefix that several reservations on a replica share is counted once. A reservation becomes inactive
//! when its conversation has been idle for longer than nearly all pauses between turns. Every node derives the same
//! reservations from the published assignments.
//!
//! Reservations hold back other requests only once returning turns lose their cache.

use crate::pick::decaying::DecayingSum;
use crate::pick::input::{Assignment, Claim, HashedPrefix, RequestId};
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

/// Share of a cache up to which requests without a reservation are admitted.
pub(super) const LOW_WATERMARK: f64 = 0.75;
/// Share to which admitted conversations may grow. Above this share, the least recently used conversations lose their
/// reservation.
pub(super) const HIGH_WATERMARK: f64 = 0.9;
/// Share of a cache that is reserved for a request that appears larger than any cache. Its size may be overestimated.
pub(super) const OVERSIZED_SHARE: f64 = 0.25;
/// Time after which a conversation is long-running. It limits how often the content of a cache is replaced.
const TENURE_US: u64 = 300_000_000;
/// Small requests pass the queue, so after this wait a request takes the room of those that are this many times smaller.
const STARVING_US: u64 = 10_000_000;
const STARVING_FACTOR: u32 = 8;
/// Shortest and longest time for which an idle reservation stays active.
const MIN_IDLE_US: u64 = 3_000_000;
const MAX_IDLE_US: u64 = 60_000_000;
/// The longest for a prompt that isn't known to have further turns.
const FIRST_IDLE_US: u64 = 10_000_000;
/// Pauses between turns that are remembered, and the quantile of them after which a conversation is idle.
const PAUSES: usize = 256;
const IDLE_QUANTILE: f64 = 0.98;
/// Share of the reservations' tokens in running requests at which idle time passes slowest, and the factor by which it
/// does. The end of an answer is often not seen, so a backlog would otherwise make conversations look idle, and admit
/// more.
const BUSY_SHARE: f64 = 0.8;
const SLOWDOWN: f64 = 8.0;
/// Share of the later turns that may be the last of their conversation. Above this share the clients are not agents,
/// and reserving capacity for further turns costs more than it saves.
const MAX_ENDED: f64 = 0.25;
/// Conversations are protected once their lost tokens are this share of all uncached tokens, in at least so many turns.
const LOST_SHARE: f64 = 0.3;
const MIN_LOST_TURNS: f64 = 4.0;
/// Least ratio of reusable to new tokens. The protection leaves replicas partly idle, which short conversations don't repay.
const MIN_REUSE_FACTOR: f64 = 3.0;
/// Share of the replicas' time in prefills below which computing a turn again costs less than waiting.
const BUSY_PREFILL_SHARE: f64 = 0.6;
/// Ratio of the computed to the predicted tokens from which the index evidently misses losses.
const UNFORESEEN_FACTOR: f64 = 2.0;
/// Time for which the protection outlasts the losses and the waits.
const PROTECTION_US: u64 = 30_000_000;
/// First turns that are assumed to have returned, before any is measured.
const PRIOR_RETURNS: f64 = 2.0;
/// Time for which an idle conversation is recognized.
const REMEMBER_US: u64 = 120_000_000;
/// Time for which the statistics of a pool without reservations are kept.
const UNUSED_POOL_US: u64 = 600_000_000;
/// Tokens at the end of a prompt that its next turn may have changed.
const VOLATILE_TOKENS: u32 = 128;
/// Memory of a hashed prefix in its outline and its cache, and of a reservation besides its hashed prefixes, in hashed
/// prefixes.
const PREFIX_BYTES: usize = 48;
const PREFIXES_PER_RESERVATION: usize = 5;

/// The reservation of one conversation.
#[derive(Clone, Debug, PartialEq)]
pub struct Reservation {
    /// The replica.
    pub replica: Arc<str>,
    /// Tokens that the replica can cache; 0 if that isn't known.
    pub capacity: u32,
    /// The latest turn.
    pub claim: Claim,
    /// Its request.
    pub request: RequestId,
    /// Time since which the conversation has had a reservation, in microseconds.
    pub since_us: u64,
    /// Time at which the latest turn was sent, in microseconds.
    pub sent_us: u64,
    /// Time of the last activity, in microseconds.
    pub active_us: u64,
    /// True if further turns are expected.
    pub recurs: bool,
}

impl Reservation {
    /// True if the conversation gives up its reservation for a new one.
    fn yields_to(&self, now_us: u64, new: &Claim) -> bool {
        let is_long_running = now_us >= self.since_us + TENURE_US;
        let is_starving = new.waited_us >= STARVING_US && new.tokens / STARVING_FACTOR >= self.claim.tokens;
        new.priority > self.claim.priority || is_starving || new.is_overdue() && is_long_running
    }
}

/// The prompt tokens per second that a pool's counters show, and that its replicas could compute.
#[derive(Copy, Clone, Debug, Default)]
pub(super) struct PrefillRate {
    pub(super) counted: f64,
    pub(super) possible: f64,
}

/// Tokens of its previous turn that a request computes again because live conversations fill the cache.
#[derive(Copy, Clone, Default)]
struct Loss {
    tokens: u32,
    /// True if the loss follows from the size of the cache, and not from events.
    is_inferred: bool,
}

/// The tokens that conversations reuse from turn to turn.
#[derive(Default)]
pub(super) struct Reuse {
    pub(super) tokens_per_second: f64,
    /// Mean tokens that the caches must keep for that, by Little's law.
    pub(super) kept_tokens: f64,
}

/// The active reservations on one replica.
#[derive(Debug, Default)]
struct Cache {
    keys: BTreeSet<u64>,
    /// For each hashed prefix, the reservations that have it, and the tokens since the hashed prefix before it.
    segments: HashMap<u64, (u32, u32)>,
    tokens: u64,
}

/// The reservations of a tenant.
#[derive(Debug, Default)]
pub(super) struct Reservations {
    /// All reservations by [`key`], including inactive reservations.
    all: BTreeMap<u64, Reservation>,
    prefixes: usize,
    /// Memory from which further conversations get no reservation; `None` for no limit.
    pub(super) max_bytes: Option<usize>,
    caches: HashMap<Arc<str>, Cache>,
    /// By [`Claim::pool`].
    pools: HashMap<u64, TurnStatistics>,
}

/// How the conversations of one pool go on.
#[derive(Debug, Default)]
struct TurnStatistics {
    /// Recent uncached tokens, the part that returning turns had lost, and the number of these turns.
    uncached_tokens: DecayingSum<10>,
    lost_tokens: DecayingSum<10>,
    lost_turns: DecayingSum<60>,
    /// The tokens that returning turns could reuse in the same time.
    reusable_tokens: DecayingSum<10>,
    protected_until_us: u64,
    /// Recent first turns that had a second turn, and first turns that became idle.
    returned: DecayingSum<120>,
    abandoned: DecayingSum<120>,
    /// Recent tokens that later turns could reuse, and their product with the seconds since the previous turns.
    reused_tokens: DecayingSum<60>,
    token_seconds: DecayingSum<120>,
    pauses: VecDeque<u64>,
    /// Share of the recent conversations with further turns expected that had none, as a moving average.
    ended: f64,
    /// When the pool last had a reservation.
    used_us: u64,
}

impl TurnStatistics {
    /// Share of the first turns that have a second turn.
    fn return_rate(&self, now_us: u64) -> f64 {
        let returned = self.returned.at(now_us) + PRIOR_RETURNS;
        returned / (returned + self.abandoned.at(now_us))
    }

    /// Records the uncached tokens of a request, of which a returning turn has lost some.
    fn record_uncached(&mut self, now_us: u64, assignment: &Assignment, loss: Loss, prefill_rate: PrefillRate) {
        self.uncached_tokens.add(now_us, assignment.uncached.max(loss.tokens).into());
        if loss.tokens == 0 {
            return;
        }
        self.lost_tokens.add(now_us, loss.tokens.into());
        self.lost_turns.add(now_us, 1.0);
        let is_costly = self.lost_tokens.at(now_us) >= LOST_SHARE * self.uncached_tokens.at(now_us);
        // The replicas' counters must confirm the cost of inferred losses.
        let rate = if loss.is_inferred { prefill_rate.counted } else { self.uncached_tokens.rate(now_us) };
        let is_busy = rate >= BUSY_PREFILL_SHARE * prefill_rate.possible;
        let new_tokens = self.uncached_tokens.at(now_us) - self.lost_tokens.at(now_us);
        let would_pay = self.reusable_tokens.at(now_us) >= MIN_REUSE_FACTOR * new_tokens;
        if is_costly && is_busy && would_pay && self.lost_turns.at(now_us) >= MIN_LOST_TURNS {
            self.protected_until_us = now_us + PROTECTION_US;
        }
    }

    /// Time after which a conversation is idle.
    fn idle_us(&self) -> u64 {
        let mut pauses: Vec<u64> = self.pauses.iter().copied().collect();
        if pauses.len() < PAUSES / 16 {
            return MAX_IDLE_US;
        }
        let at = (pauses.len() as f64 * IDLE_QUANTILE) as usize;
        (*pauses.select_nth_unstable(at).1).clamp(MIN_IDLE_US, MAX_IDLE_US)
    }
}

/// The last hashed prefix that the next turn will have too.
fn key(claim: &Claim) -> Option<u64> {
    claim
        .outline
        .iter()
        .rev()
        .find(|prefix| prefix.tokens.saturating_add(VOLATILE_TOKENS) <= claim.tokens)
        .map(|prefix| prefix.hash)
}

/// Tokens of a prompt after its last hashed prefix.
fn tail(claim: &Claim) -> u64 {
    claim.tokens.saturating_sub(claim.outline.last().map_or(0, |prefix| prefix.tokens)).into()
}

impl Cache {
    fn add(&mut self, key: u64, claim: &Claim) {
        self.keys.insert(key);
        let mut before = 0;
        for HashedPrefix { tokens, hash } in claim.outline.iter() {
            let (reservations, length) = self.segments.entry(*hash).or_insert((0, tokens.saturating_sub(before)));
            self.tokens += if *reservations == 0 { u64::from(*length) } else { 0 };
            *reservations += 1;
            before = *tokens;
        }
        self.tokens += tail(claim);
    }

    fn remove(&mut self, key: u64, claim: &Claim) {
        if !self.keys.remove(&key) {
            return;
        }
        for prefix in claim.outline.iter() {
            let Some((reservations, tokens)) = self.segments.get_mut(&prefix.hash) else { continue };
            *reservations -= 1;
            if *reservations == 0 {
                self.tokens -= u64::from(*tokens);
                self.segments.remove(&prefix.hash);
            }
        }
        self.tokens -= tail(claim);
    }

    /// Leading tokens of a prompt that are shared by at least the given number of reservations.
    fn shared_tokens(&self, claim: &Claim, reservations: u32) -> u32 {
        let is_shared =
            |prefix: &HashedPrefix| self.segments.get(&prefix.hash).is_some_and(|(count, _)| *count >= reservations);
        claim.outline[..claim.outline.partition_point(is_shared)].last().map_or(0, |prefix| prefix.tokens)
    }
}

impl Reservations {
    /// Tokens of the reservations on a replica.
    pub(super) fn tokens(&self, replica: &str) -> f64 {
        self.caches.get(replica).map_or(0.0, |cache| cache.tokens as f64)
    }

    /// Leading tokens of a prompt that are among these.
    pub(super) fn live_tokens(&self, replica: &str, claim: &Claim) -> u32 {
        self.caches.get(replica).map_or(0, |cache| cache.shared_tokens(claim, 1))
    }

    /// Tokens that the conversations on a replica would give up for a request.
    pub(super) fn displaceable_tokens(&self, now_us: u64, replica: &str, claim: &Claim) -> f64 {
        if claim.priority == 0 && claim.waited_us < STARVING_US {
            return 0.0;
        }
        let Some(cache) = self.caches.get(replica) else { return 0.0 };
        let own = |reservation: &Reservation| {
            f64::from(reservation.claim.tokens.saturating_sub(cache.shared_tokens(&reservation.claim, 2)))
        };
        let reservations = cache.keys.iter().filter_map(|key| self.all.get(key));
        reservations.filter(|reservation| reservation.yields_to(now_us, claim)).map(own).sum()
    }

    /// What the later turns of a pool's conversations need of the caches.
    pub(super) fn reuse(&self, now_us: u64, pool: u64) -> Reuse {
        let Some(turns) = self.pools.get(&pool) else { return Reuse::default() };
        Reuse { tokens_per_second: turns.reused_tokens.rate(now_us), kept_tokens: turns.token_seconds.rate(now_us) }
    }

    /// True if a request must respect the reservations of its pool.
    pub(super) fn are_protected(&self, now_us: u64, claim: &Claim) -> bool {
        claim.may_wait && self.pools.get(&claim.pool).is_some_and(|turns| now_us < turns.protected_until_us)
    }

    /// Starts the protection of a pool, as if its conversations had just lost their caches.
    #[cfg(test)]
    pub(super) fn protect(&mut self, now_us: u64, pool: u64) {
        self.pools.entry(pool).or_default().protected_until_us = now_us + PROTECTION_US;
    }

    /// Extends the protection of a pool. It prevents the losses, so only the waits show that it is still needed.
    pub(super) fn keep_protecting(&mut self, now_us: u64, pool: u64) {
        if let Some(turns) = self.pools.get_mut(&pool).filter(|turns| now_us < turns.protected_until_us) {
            turns.protected_until_us = now_us + PROTECTION_US;
        }
    }

    /// Tokens of a conversation that no other reservation on its replica has.
    fn own_tokens(&self, key: u64, reservation: &Reservation) -> u32 {
        let holders = 1 + u32::from(self.counts(key, reservation));
        let shared =
            self.caches.get(&reservation.replica).map_or(0, |cache| cache.shared_tokens(&reservation.claim, holders));
        reservation.claim.tokens.saturating_sub(shared)
    }

    /// What a returning turn loses of its previous turn, if anything.
    fn loss(&self, now_us: u64, assignment: &Assignment, prefill_rate: PrefillRate) -> Option<Loss> {
        let claim = &assignment.request.claim;
        let (key, previous) = self.previous(claim)?;
        let filled = self.tokens(&previous.replica) / f64::from(previous.capacity);
        if previous.capacity == 0 || filled < LOW_WATERMARK {
            return None;
        }
        let own = self.own_tokens(key, previous);
        if assignment.reports_cache {
            let new = claim.tokens.saturating_sub(previous.claim.tokens);
            let lost = assignment.uncached.saturating_sub(new).min(own);
            if lost > own / 2 {
                return Some(Loss { tokens: lost, is_inferred: false });
            }
            // A prefix that is cached now can be evicted while the turn waits in the replica's queue.
            let predicted_rate = self.pools.get(&claim.pool)?.uncached_tokens.rate(now_us);
            if prefill_rate.counted <= UNFORESEEN_FACTOR * predicted_rate {
                return None;
            }
        }
        (filled > 1.0).then_some(Loss { tokens: own, is_inferred: true })
    }

    /// The replica on which the conversation of a prompt has an active reservation.
    pub(super) fn replica_of(&self, claim: &Claim) -> Option<&Arc<str>> {
        self.previous(claim)
            .filter(|(key, reservation)| self.counts(*key, reservation))
            .map(|(_, reservation)| &reservation.replica)
    }

    /// The active reservations.
    pub(super) fn counting(&self) -> impl Iterator<Item = &Reservation> {
        self.all.iter().filter(|(key, reservation)| self.counts(**key, reservation)).map(|(_, reservation)| reservation)
    }

    /// Reserves capacity for a request's conversation on a replica, replacing its previous reservation.
    pub(super) fn occupy(
        &mut self,
        now_us: u64,
        replica: &Arc<str>,
        assignment: &Assignment,
        prefill_rate: PrefillRate,
    ) {
        let capacity = assignment.capacity_tokens;
        let request = assignment.request.id;
        let claim = &assignment.request.claim;
        let loss = self.loss(now_us, assignment, prefill_rate).unwrap_or_default();
        let turns = self.pools.entry(claim.pool).or_default();
        turns.record_uncached(now_us, assignment, loss, prefill_rate);
        // Only the owner sees the requests that still wait.
        if claim.waited_us >= MIN_IDLE_US {
            self.keep_protecting(now_us, claim.pool);
        }
        let mut since_us = now_us;
        let mut recurs = false;
        if let Some((key, previous)) = self.previous(claim) {
            let pause_us = now_us.saturating_sub(previous.active_us + claim.waited_us);
            if self.counts(key, previous) {
                since_us = previous.since_us;
            }
            recurs = true;
            let reused_tokens = f64::from(self.own_tokens(key, previous));
            let kept_us = now_us.saturating_sub(previous.sent_us + claim.waited_us);
            let was_expected = previous.recurs;
            let pool = previous.claim.pool;
            let turns = self.pools.entry(pool).or_default();
            if was_expected {
                turns.ended -= turns.ended / PAUSES as f64;
            } else {
                turns.returned.add(now_us, 1.0);
            }
            turns.reusable_tokens.add(now_us, reused_tokens);
            turns.reused_tokens.add(now_us, reused_tokens);
            turns.token_seconds.add(now_us, reused_tokens * kept_us as f64 / 1e6);
            turns.pauses.truncate(PAUSES - 1);
            turns.pauses.push_front(pause_us);
            self.forget(key);
        }
        let replica = Arc::clone(replica);
        let mut claim = claim.clone();
        // Admission control needs the size of the cache.
        claim.may_wait &= capacity > 0;
        if self.are_protected(now_us, &claim) && claim.tokens > capacity {
            claim.tokens = (OVERSIZED_SHARE * f64::from(capacity)) as u32;
            claim.outline = Arc::from([HashedPrefix { tokens: 1, hash: claim.digest }]);
        }
        self.insert(
            now_us,
            Reservation { replica, capacity, claim, request, since_us, sent_us: now_us, active_us: now_us, recurs },
        );
    }

    /// Adds a reservation that another node knows, unless this one knows its conversation.
    pub(super) fn restore(&mut self, now_us: u64, reservation: Reservation) {
        if self.previous(&reservation.claim).is_none() {
            self.insert(now_us, reservation);
        }
    }

    /// Removes the reservation of a request that its replica didn't work on.
    pub(super) fn withdraw(&mut self, replica: &str, request: RequestId) {
        let keys = self.caches.get(replica).into_iter().flat_map(|cache| &cache.keys);
        let key = keys.copied().find(|key| self.all.get(key).is_some_and(|reservation| reservation.request == request));
        if let Some(key) = key {
            self.forget(key);
        }
    }

    /// Deactivates idle reservations, and removes expired reservations. `elapsed_us` is the time since the last sweep.
    /// `running_tokens` returns the tokens of a replica's running requests.
    pub(super) fn sweep(
        &mut self,
        now_us: u64,
        elapsed_us: u64,
        is_in_flight: impl Fn(&Reservation) -> bool,
        running_tokens: impl Fn(&str) -> f64,
    ) {
        let limits: HashMap<u64, u64> = self.pools.iter().map(|(pool, turns)| (*pool, turns.idle_us())).collect();
        let mut idle = Vec::new();
        let mut old = Vec::new();
        for (key, reservation) in &mut self.all {
            let idle_us = limits.get(&reservation.claim.pool).copied().unwrap_or(MAX_IDLE_US);
            let turns = self.pools.entry(reservation.claim.pool).or_default();
            turns.used_us = now_us;
            let cache = self.caches.get(&reservation.replica).filter(|cache| cache.keys.contains(key));
            let counts = cache.is_some();
            let persists = reservation.recurs && turns.ended <= MAX_ENDED;
            if counts && is_in_flight(reservation) {
                reservation.active_us = now_us;
            } else if let Some(cache) = cache.filter(|_| persists) {
                let busy = running_tokens(&reservation.replica) / (BUSY_SHARE * cache.tokens as f64);
                reservation.active_us =
                    now_us.min(reservation.active_us + (elapsed_us as f64 * busy.min(1.0 - 1.0 / SLOWDOWN)) as u64);
            }
            let return_rate = if reservation.recurs { 1.0 } else { turns.return_rate(now_us) };
            let limit_us = if persists { idle_us } else { (return_rate * idle_us.min(FIRST_IDLE_US) as f64) as u64 };
            match now_us.saturating_sub(reservation.active_us) {
                REMEMBER_US.. => {
                    turns.ended += if reservation.recurs { (1.0 - turns.ended) / PAUSES as f64 } else { 0.0 };
                    old.push(*key);
                }
                pause_us if counts && pause_us > limit_us => {
                    turns.abandoned.add(now_us, f64::from(!reservation.recurs));
                    idle.push(*key);
                }
                _ => {}
            }
        }
        for key in idle {
            self.release(key);
        }
        for key in old {
            self.forget(key);
        }
        self.caches.retain(|_, cache| !cache.keys.is_empty());
        self.pools.retain(|_, turns| now_us < turns.used_us + UNUSED_POOL_US);
    }

    /// The reservation of the longest earlier prompt that this one continues.
    fn previous(&self, claim: &Claim) -> Option<(u64, &Reservation)> {
        claim.outline.iter().rev().find_map(|prefix| Some((prefix.hash, self.all.get(&prefix.hash)?)))
    }

    fn counts(&self, key: u64, reservation: &Reservation) -> bool {
        self.caches.get(&reservation.replica).is_some_and(|cache| cache.keys.contains(&key))
    }

    fn insert(&mut self, now_us: u64, reservation: Reservation) {
        let bytes = (self.prefixes + reservation.claim.outline.len() + PREFIXES_PER_RESERVATION * self.all.len())
            * PREFIX_BYTES;
        let fits_cache = reservation.capacity == 0 || reservation.claim.tokens <= reservation.capacity;
        let fits = fits_cache && self.max_bytes.is_none_or(|max_bytes| bytes <= max_bytes);
        let Some(key) = key(&reservation.claim).filter(|_| fits) else { return };
        self.forget(key);
        self.prefixes += reservation.claim.outline.len();
        let turns = self.pools.entry(reservation.claim.pool).or_default();
        turns.used_us = now_us;
        self.caches.entry(Arc::clone(&reservation.replica)).or_default().add(key, &reservation.claim);
        if self.are_protected(now_us, &reservation.claim) {
            self.make_room(now_us, key, &reservation);
        }
        self.all.insert(key, reservation);
    }

    /// Takes the reservations of others until the replica of a new one is below its watermark.
    fn make_room(&mut self, now_us: u64, key: u64, new: &Reservation) {
        let yields = |reservation: &Reservation| new.since_us == now_us && reservation.yields_to(now_us, &new.claim);
        while let Some(cache) = self.caches.get(&new.replica) {
            let share = cache.tokens as f64 / f64::from(new.capacity);
            let others = cache.keys.iter().filter(|other| **other != key);
            let others = others.filter_map(|other| Some((*other, self.all.get(other)?)));
            let oldest = || others.clone().filter(|(_, one)| yields(one)).min_by_key(|(_, one)| one.since_us);
            let idlest = || others.clone().min_by_key(|(_, one)| one.active_us).filter(|_| share > HIGH_WATERMARK);
            let loser = (share > LOW_WATERMARK).then(|| oldest().or_else(idlest)).flatten();
            let Some((loser, _)) = loser else { return };
            self.release(loser);
        }
    }

    /// Deactivates a reservation.
    fn release(&mut self, key: u64) {
        let Some(Reservation { replica, claim, .. }) = self.all.get(&key) else { return };
        if let Some(cache) = self.caches.get_mut(replica) {
            cache.remove(key, claim);
        }
    }

    fn forget(&mut self, key: u64) {
        self.release(key);
        self.prefixes -= self.all.remove(&key).map_or(0, |reservation| reservation.claim.outline.len());
    }
}
