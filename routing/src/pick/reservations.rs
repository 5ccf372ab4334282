//! Reserves cache capacity for live conversations.
//!
//! A conversation holds a *reservation* on the engine that served its latest turn, and is recognized by the outline of
//! its prompt. A prefix that several reservations on an engine share is counted once. A reservation becomes inactive
//! when its conversation has been idle for longer than nearly all pauses between turns. Every node derives the same
//! reservations from the published assignments.

use crate::pick::input::{Claim, HashedPrefix, RequestId};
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
    /// The engine.
    pub engine: Arc<str>,
    /// Tokens that the engine can cache; 0 if that isn't known.
    pub capacity: u32,
    /// The latest turn.
    pub claim: Claim,
    /// Its request.
    pub request: RequestId,
    /// Time since which the conversation has had a reservation, in microseconds.
    pub since_us: u64,
    /// Time of the last activity, in microseconds.
    pub active_us: u64,
    /// True if further turns are expected.
    pub recurs: bool,
}

/// The active reservations on one engine.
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
    pools: HashMap<u64, Traffic>,
}

/// The clients of one pool, and how their conversations go on.
#[derive(Debug, Default)]
struct Traffic {
    /// Prompt tokens of the active reservations, by client.
    clients: HashMap<u64, u64>,
    pauses: VecDeque<u64>,
    /// Share of the recent conversations with further turns expected that had none, as a moving average.
    ended: f64,
    /// When the pool last had a reservation.
    used_us: u64,
}

impl Traffic {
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

    /// Returns false if the reservation was inactive.
    fn remove(&mut self, key: u64, claim: &Claim) -> bool {
        if !self.keys.remove(&key) {
            return false;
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
        true
    }

    /// Leading tokens of a prompt that are shared by at least the given number of reservations.
    fn shared_tokens(&self, claim: &Claim, reservations: u32) -> u32 {
        let is_shared =
            |prefix: &HashedPrefix| self.segments.get(&prefix.hash).is_some_and(|(count, _)| *count >= reservations);
        claim.outline[..claim.outline.partition_point(is_shared)].last().map_or(0, |prefix| prefix.tokens)
    }
}

impl Reservations {
    /// Tokens of the reservations on an engine.
    pub(super) fn tokens(&self, engine: &str) -> f64 {
        self.caches.get(engine).map_or(0.0, |cache| cache.tokens as f64)
    }

    /// Leading tokens of a prompt that are among these.
    pub(super) fn live_tokens(&self, engine: &str, claim: &Claim) -> u32 {
        self.caches.get(engine).map_or(0, |cache| cache.shared_tokens(claim, 1))
    }

    /// Tokens that only long-running conversations have on an engine.
    pub(super) fn long_running_tokens(&self, now_us: u64, engine: &str) -> f64 {
        let Some(cache) = self.caches.get(engine) else { return 0.0 };
        let own = |reservation: &Reservation| {
            f64::from(reservation.claim.tokens.saturating_sub(cache.shared_tokens(&reservation.claim, 2)))
        };
        let reservations = cache.keys.iter().filter_map(|key| self.all.get(key));
        reservations.filter(|reservation| now_us >= reservation.since_us + TENURE_US).map(own).sum()
    }

    /// A client's reserved tokens, in multiples of its fair share. `tokens` is divided equally among the pool's clients
    /// plus one newcomer.
    pub(super) fn fair_shares(&self, pool: u64, client: u64, tokens: f64) -> u64 {
        let Some(Traffic { clients, .. }) = self.pools.get(&pool) else { return 0 };
        let share = tokens / (clients.len() + 1) as f64;
        clients.get(&client).map_or(0, |own| (*own as f64 / share) as u64)
    }

    /// The engine on which the conversation of a prompt has an active reservation.
    pub(super) fn engine_of(&self, claim: &Claim) -> Option<&Arc<str>> {
        self.previous(claim)
            .filter(|(key, reservation)| self.counts(*key, reservation))
            .map(|(_, reservation)| &reservation.engine)
    }

    /// The active reservations.
    pub(super) fn counting(&self) -> impl Iterator<Item = &Reservation> {
        self.all.iter().filter(|(key, reservation)| self.counts(**key, reservation)).map(|(_, reservation)| reservation)
    }

    /// Reserves capacity for a request's conversation on an engine, replacing its previous reservation.
    pub(super) fn occupy(&mut self, now_us: u64, engine: &Arc<str>, capacity: u32, request: RequestId, claim: &Claim) {
        let mut since_us = now_us;
        let mut recurs = claim.waited_us > 0;
        if let Some((key, previous)) = self.previous(claim) {
            let pause_us = now_us.saturating_sub(previous.active_us + claim.waited_us);
            if self.counts(key, previous) {
                since_us = previous.since_us;
            }
            recurs = true;
            let was_expected = previous.recurs;
            let pool = previous.claim.pool;
            let traffic = self.pools.entry(pool).or_default();
            if was_expected {
                traffic.ended -= traffic.ended / PAUSES as f64;
            }
            traffic.pauses.truncate(PAUSES - 1);
            traffic.pauses.push_front(pause_us);
            self.forget(key);
        }
        let engine = Arc::clone(engine);
        let mut claim = claim.clone();
        // Admission control needs the size of the cache.
        claim.may_wait &= capacity > 0;
        if claim.may_wait && claim.tokens > capacity {
            claim.tokens = (OVERSIZED_SHARE * f64::from(capacity)) as u32;
            claim.outline = Arc::from([HashedPrefix { tokens: 1, hash: claim.digest }]);
        }
        self.insert(now_us, Reservation { engine, capacity, claim, request, since_us, active_us: now_us, recurs });
    }

    /// Adds a reservation that another node knows, unless this one knows its conversation.
    pub(super) fn restore(&mut self, now_us: u64, reservation: Reservation) {
        if self.previous(&reservation.claim).is_none() {
            self.insert(now_us, reservation);
        }
    }

    /// Removes the reservation of a request that its engine didn't work on.
    pub(super) fn withdraw(&mut self, engine: &str, request: RequestId) {
        let keys = self.caches.get(engine).into_iter().flat_map(|cache| &cache.keys);
        let key = keys.copied().find(|key| self.all.get(key).is_some_and(|reservation| reservation.request == request));
        if let Some(key) = key {
            self.forget(key);
        }
    }

    /// Deactivates idle reservations, and removes expired reservations. `elapsed_us` is the time since the last sweep.
    /// `running_tokens` returns the tokens of an engine's running requests.
    pub(super) fn sweep(
        &mut self,
        now_us: u64,
        elapsed_us: u64,
        is_in_flight: impl Fn(&Reservation) -> bool,
        running_tokens: impl Fn(&str) -> f64,
    ) {
        let limits: HashMap<u64, u64> = self.pools.iter().map(|(pool, traffic)| (*pool, traffic.idle_us())).collect();
        let mut idle = Vec::new();
        let mut old = Vec::new();
        for (key, reservation) in &mut self.all {
            let idle_us = limits.get(&reservation.claim.pool).copied().unwrap_or(MAX_IDLE_US);
            let traffic = self.pools.entry(reservation.claim.pool).or_default();
            traffic.used_us = now_us;
            let cache = self.caches.get(&reservation.engine).filter(|cache| cache.keys.contains(key));
            let counts = cache.is_some();
            let persists = reservation.recurs && traffic.ended <= MAX_ENDED;
            if counts && is_in_flight(reservation) {
                reservation.active_us = now_us;
            } else if let Some(cache) = cache.filter(|_| persists) {
                let busy = running_tokens(&reservation.engine) / (BUSY_SHARE * cache.tokens as f64);
                reservation.active_us =
                    now_us.min(reservation.active_us + (elapsed_us as f64 * busy.min(1.0 - 1.0 / SLOWDOWN)) as u64);
            }
            match now_us.saturating_sub(reservation.active_us) {
                REMEMBER_US.. => {
                    traffic.ended += if reservation.recurs { (1.0 - traffic.ended) / PAUSES as f64 } else { 0.0 };
                    old.push(*key);
                }
                pause_us if counts && pause_us >= if persists { idle_us } else { idle_us.min(FIRST_IDLE_US) } => {
                    idle.push(*key)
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
        self.pools.retain(|_, traffic| now_us < traffic.used_us + UNUSED_POOL_US);
    }

    /// The reservation of the longest earlier prompt that this one continues.
    fn previous(&self, claim: &Claim) -> Option<(u64, &Reservation)> {
        claim.outline.iter().rev().find_map(|prefix| Some((prefix.hash, self.all.get(&prefix.hash)?)))
    }

    fn counts(&self, key: u64, reservation: &Reservation) -> bool {
        self.caches.get(&reservation.engine).is_some_and(|cache| cache.keys.contains(&key))
    }

    fn insert(&mut self, now_us: u64, reservation: Reservation) {
        let bytes = (self.prefixes + reservation.claim.outline.len() + PREFIXES_PER_RESERVATION * self.all.len())
            * PREFIX_BYTES;
        let fits_cache = reservation.capacity == 0 || reservation.claim.tokens <= reservation.capacity;
        let fits = fits_cache && self.max_bytes.is_none_or(|max_bytes| bytes <= max_bytes);
        let Some(key) = key(&reservation.claim).filter(|_| fits) else { return };
        self.forget(key);
        self.prefixes += reservation.claim.outline.len();
        let traffic = self.pools.entry(reservation.claim.pool).or_default();
        traffic.used_us = now_us;
        *traffic.clients.entry(reservation.claim.client).or_default() += u64::from(reservation.claim.tokens);
        self.caches.entry(Arc::clone(&reservation.engine)).or_default().add(key, &reservation.claim);
        if reservation.claim.may_wait {
            self.make_room(now_us, key, &reservation);
        }
        self.all.insert(key, reservation);
    }

    /// Takes the reservations of others until the engine of a new one is below its watermark.
    fn make_room(&mut self, now_us: u64, key: u64, new: &Reservation) {
        let is_overdue = new.claim.is_overdue() && new.since_us == now_us;
        let is_long_running = |reservation: &Reservation| is_overdue && now_us >= reservation.since_us + TENURE_US;
        while let Some(cache) = self.caches.get(&new.engine) {
            let share = cache.tokens as f64 / f64::from(new.capacity);
            let others = cache.keys.iter().filter(|other| **other != key);
            let others = others.filter_map(|other| Some((*other, self.all.get(other)?)));
            let oldest = || others.clone().filter(|(_, one)| is_long_running(one)).min_by_key(|(_, one)| one.since_us);
            let idlest = || others.clone().min_by_key(|(_, one)| one.active_us).filter(|_| share > HIGH_WATERMARK);
            let loser = (share > LOW_WATERMARK).then(|| oldest().or_else(idlest)).flatten();
            let Some((loser, _)) = loser else { return };
            self.release(loser);
        }
    }

    /// Deactivates a reservation.
    fn release(&mut self, key: u64) {
        let Some(Reservation { engine, claim, .. }) = self.all.get(&key) else { return };
        if self.caches.get_mut(engine).is_some_and(|cache| cache.remove(key, claim))
            && let Some(Traffic { clients, .. }) = self.pools.get_mut(&claim.pool)
            && let Some(tokens) = clients.get_mut(&claim.client)
        {
            *tokens -= u64::from(claim.tokens);
            if *tokens == 0 {
                clients.remove(&claim.client);
            }
        }
    }

    fn forget(&mut self, key: u64) {
        self.release(key);
        self.prefixes -= self.all.remove(&key).map_or(0, |reservation| reservation.claim.outline.len());
    }
}
