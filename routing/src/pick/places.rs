//! The live conversations, and the room that they take in the caches.
//!
//! A conversation has a *place* on the engine that answered its latest turn. It is recognized by the outline of its prompt, and a
//! beginning that several places on an engine share counts once. A place stops counting when its conversation has been idle
//! for longer than nearly all pauses between turns. Every node derives the same places from the bookings that it hears.

use crate::pick::input::{Claim, Mark, RequestId};
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

/// Share of a cache up to which requests without a place are admitted.
pub(super) const LOW_WATERMARK: f64 = 0.75;
/// Share to which admitted conversations may grow. Beyond it, the least recently used ones lose their place.
pub(super) const HIGH_WATERMARK: f64 = 0.9;
/// Share of a cache that a request counts as if it seems larger than any cache. Its size may only be an estimate.
pub(super) const OVERSIZED_SHARE: f64 = 0.25;
/// Time after which a conversation is long-running. It limits how often the content of a cache is replaced.
const TENURE_US: u64 = 300_000_000;
/// Shortest and longest time for which an idle place counts.
const MIN_IDLE_US: u64 = 3_000_000;
const MAX_IDLE_US: u64 = 60_000_000;
/// The longest for a prompt that isn't known to have further turns.
const FIRST_IDLE_US: u64 = 10_000_000;
/// Pauses between turns that are remembered, and the quantile of them after which a conversation is idle.
const PAUSES: usize = 256;
const IDLE_QUANTILE: f64 = 0.98;
/// Share of the places' tokens in running requests at which idle time passes slowest, and the factor by which it does. The
/// end of an answer is often not seen, so a backlog would otherwise make conversations look idle, and admit more.
const BUSY_SHARE: f64 = 0.8;
const SLOWDOWN: f64 = 8.0;
/// Share of the later turns that may be the last of their conversation. Above it the traffic is not that of agents, and
/// keeping room for further turns costs more than it saves.
const MAX_ENDED: f64 = 0.25;
/// Time for which an idle conversation is recognized.
const REMEMBER_US: u64 = 120_000_000;
/// Time for which the statistics of a pool without places are kept.
const UNUSED_POOL_US: u64 = 600_000_000;
/// Tokens at the end of a prompt that its next turn may have changed.
const VOLATILE_TOKENS: u32 = 128;
/// Memory of a mark in its outline and its cache, and of a place besides its marks, in marks.
const MARK_BYTES: usize = 48;
const MARKS_PER_PLACE: usize = 5;

/// The place of one conversation.
#[derive(Clone, Debug, PartialEq)]
pub struct Place {
    /// The engine.
    pub engine: Arc<str>,
    /// Tokens that the engine can cache; 0 if that isn't known.
    pub capacity: u32,
    /// The latest turn.
    pub claim: Claim,
    /// Its request.
    pub request: RequestId,
    /// Time since which the conversation has had a place, in microseconds.
    pub since_us: u64,
    /// Time since which it counts as idle.
    pub active_us: u64,
    /// True if further turns are expected.
    pub recurs: bool,
}

/// The places that count on one engine.
#[derive(Debug, Default)]
struct Cache {
    keys: BTreeSet<u64>,
    /// For each mark, the places that have it, and the tokens since the mark before it.
    segments: HashMap<u64, (u32, u32)>,
    tokens: u64,
}

/// The places of a tenant.
#[derive(Debug, Default)]
pub(super) struct Places {
    /// By [`key`], also those that don't count any more.
    all: BTreeMap<u64, Place>,
    marks: usize,
    /// Memory from which further conversations get no place; `None` for no limit.
    pub(super) max_bytes: Option<usize>,
    caches: HashMap<Arc<str>, Cache>,
    /// By [`Claim::pool`].
    pools: HashMap<u64, Traffic>,
}

/// The clients of one pool, and how their conversations go on.
#[derive(Debug, Default)]
struct Traffic {
    /// Prompt tokens of the places that count, by client.
    clients: HashMap<u64, u64>,
    pauses: VecDeque<u64>,
    /// Share of the recent conversations with further turns expected that had none, as a moving average.
    ended: f64,
    /// When the pool last had a place.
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

/// The last mark that the next turn will have too.
fn key(claim: &Claim) -> Option<u64> {
    claim
        .outline
        .iter()
        .rev()
        .find(|mark| mark.tokens.saturating_add(VOLATILE_TOKENS) <= claim.tokens)
        .map(|mark| mark.hash)
}

/// Tokens of a prompt after its last mark.
fn tail(claim: &Claim) -> u64 {
    claim.tokens.saturating_sub(claim.outline.last().map_or(0, |mark| mark.tokens)).into()
}

impl Cache {
    fn add(&mut self, key: u64, claim: &Claim) {
        self.keys.insert(key);
        let mut before = 0;
        for Mark { tokens, hash } in claim.outline.iter() {
            let (places, length) = self.segments.entry(*hash).or_insert((0, tokens.saturating_sub(before)));
            self.tokens += if *places == 0 { u64::from(*length) } else { 0 };
            *places += 1;
            before = *tokens;
        }
        self.tokens += tail(claim);
    }

    /// Returns false if the place didn't count.
    fn remove(&mut self, key: u64, claim: &Claim) -> bool {
        if !self.keys.remove(&key) {
            return false;
        }
        for mark in claim.outline.iter() {
            let Some((places, tokens)) = self.segments.get_mut(&mark.hash) else { continue };
            *places -= 1;
            if *places == 0 {
                self.tokens -= u64::from(*tokens);
                self.segments.remove(&mark.hash);
            }
        }
        self.tokens -= tail(claim);
        true
    }

    /// Leading tokens of a prompt that at least so many places have.
    fn shared_tokens(&self, claim: &Claim, places: u32) -> u32 {
        let is_shared = |mark: &Mark| self.segments.get(&mark.hash).is_some_and(|(count, _)| *count >= places);
        claim.outline[..claim.outline.partition_point(is_shared)].last().map_or(0, |mark| mark.tokens)
    }
}

impl Places {
    /// Tokens of the places on an engine.
    pub(super) fn tokens(&self, engine: &str) -> f64 {
        self.caches.get(engine).map_or(0.0, |cache| cache.tokens as f64)
    }

    /// Leading tokens of a prompt that are among these.
    pub(super) fn live_tokens(&self, engine: &str, claim: &Claim) -> u32 {
        self.caches.get(engine).map_or(0, |cache| cache.shared_tokens(claim, 1))
    }

    /// For each engine with places, the tokens that no place on another engine has.
    pub(super) fn exclusive_tokens(&self) -> Vec<(&Arc<str>, u64)> {
        let mut holders: HashMap<u64, u32> = HashMap::new();
        for hash in self.caches.values().flat_map(|cache| cache.segments.keys()) {
            *holders.entry(*hash).or_default() += 1;
        }
        let mut all = Vec::new();
        for (engine, cache) in &self.caches {
            let shared = cache.segments.iter().filter(|(hash, _)| holders[*hash] > 1);
            let shared_tokens: u64 = shared.map(|(_, (_, tokens))| u64::from(*tokens)).sum();
            all.push((engine, cache.tokens - shared_tokens));
        }
        all
    }

    /// Tokens that only long-running conversations have on an engine.
    pub(super) fn long_running_tokens(&self, now_us: u64, engine: &str) -> f64 {
        let Some(cache) = self.caches.get(engine) else { return 0.0 };
        let own = |place: &Place| f64::from(place.claim.tokens.saturating_sub(cache.shared_tokens(&place.claim, 2)));
        let places = cache.keys.iter().filter_map(|key| self.all.get(key));
        places.filter(|place| now_us >= place.since_us + TENURE_US).map(own).sum()
    }

    /// How often a client's places fill its share of so many tokens, if the clients of the pool and a new one get equal shares.
    pub(super) fn fair_shares(&self, pool: u64, client: u64, tokens: f64) -> u64 {
        let Some(Traffic { clients, .. }) = self.pools.get(&pool) else { return 0 };
        let share = tokens / (clients.len() + 1) as f64;
        clients.get(&client).map_or(0, |own| (*own as f64 / share) as u64)
    }

    /// The engine on which the conversation of a prompt has a place that counts.
    pub(super) fn engine_of(&self, claim: &Claim) -> Option<&Arc<str>> {
        self.previous(claim).filter(|(key, place)| self.counts(*key, place)).map(|(_, place)| &place.engine)
    }

    /// The places that count.
    pub(super) fn counting(&self) -> impl Iterator<Item = &Place> {
        self.all.iter().filter(|(key, place)| self.counts(**key, place)).map(|(_, place)| place)
    }

    /// Gives a request's conversation a place on an engine, instead of the one that it had.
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
            claim.outline = Arc::from([Mark { tokens: 1, hash: claim.digest }]);
        }
        self.insert(now_us, Place { engine, capacity, claim, request, since_us, active_us: now_us, recurs });
    }

    /// Adds a place that another node knows, unless this one knows its conversation.
    pub(super) fn restore(&mut self, now_us: u64, place: Place) {
        if self.previous(&place.claim).is_none() {
            self.insert(now_us, place);
        }
    }

    /// Removes the place of a request that its engine didn't work on.
    pub(super) fn withdraw(&mut self, engine: &str, request: RequestId) {
        let keys = self.caches.get(engine).into_iter().flat_map(|cache| &cache.keys);
        let key = keys.copied().find(|key| self.all.get(key).is_some_and(|place| place.request == request));
        if let Some(key) = key {
            self.forget(key);
        }
    }

    /// Stops counting idle places, and forgets old ones. `elapsed_us` is the time since the last sweep. `running_tokens` gives
    /// those of an engine's running requests.
    pub(super) fn sweep(
        &mut self,
        now_us: u64,
        elapsed_us: u64,
        is_in_flight: impl Fn(&Place) -> bool,
        running_tokens: impl Fn(&str) -> f64,
    ) {
        let limits: HashMap<u64, u64> = self.pools.iter().map(|(pool, traffic)| (*pool, traffic.idle_us())).collect();
        let mut idle = Vec::new();
        let mut old = Vec::new();
        for (key, place) in &mut self.all {
            let idle_us = limits.get(&place.claim.pool).copied().unwrap_or(MAX_IDLE_US);
            let traffic = self.pools.entry(place.claim.pool).or_default();
            traffic.used_us = now_us;
            let cache = self.caches.get(&place.engine).filter(|cache| cache.keys.contains(key));
            let counts = cache.is_some();
            let persists = place.recurs && traffic.ended <= MAX_ENDED;
            if counts && is_in_flight(place) {
                place.active_us = now_us;
            } else if let Some(cache) = cache.filter(|_| persists) {
                let busy = running_tokens(&place.engine) / (BUSY_SHARE * cache.tokens as f64);
                place.active_us =
                    now_us.min(place.active_us + (elapsed_us as f64 * busy.min(1.0 - 1.0 / SLOWDOWN)) as u64);
            }
            match now_us.saturating_sub(place.active_us) {
                REMEMBER_US.. => {
                    traffic.ended += if place.recurs { (1.0 - traffic.ended) / PAUSES as f64 } else { 0.0 };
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

    /// The place of the longest earlier prompt that this one continues.
    fn previous(&self, claim: &Claim) -> Option<(u64, &Place)> {
        claim.outline.iter().rev().find_map(|mark| Some((mark.hash, self.all.get(&mark.hash)?)))
    }

    fn counts(&self, key: u64, place: &Place) -> bool {
        self.caches.get(&place.engine).is_some_and(|cache| cache.keys.contains(&key))
    }

    fn insert(&mut self, now_us: u64, place: Place) {
        let bytes = (self.marks + place.claim.outline.len() + MARKS_PER_PLACE * self.all.len()) * MARK_BYTES;
        let fits_cache = place.capacity == 0 || place.claim.tokens <= place.capacity;
        let fits = fits_cache && self.max_bytes.is_none_or(|max_bytes| bytes <= max_bytes);
        let Some(key) = key(&place.claim).filter(|_| fits) else { return };
        self.forget(key);
        self.marks += place.claim.outline.len();
        let traffic = self.pools.entry(place.claim.pool).or_default();
        traffic.used_us = now_us;
        *traffic.clients.entry(place.claim.client).or_default() += u64::from(place.claim.tokens);
        self.caches.entry(Arc::clone(&place.engine)).or_default().add(key, &place.claim);
        if place.claim.may_wait {
            self.make_room(now_us, key, &place);
        }
        self.all.insert(key, place);
    }

    /// Takes the places of others until the engine of a new one is below its watermark.
    fn make_room(&mut self, now_us: u64, key: u64, new: &Place) {
        let is_overdue = new.claim.is_overdue() && new.since_us == now_us;
        let is_long_running = |place: &Place| is_overdue && now_us >= place.since_us + TENURE_US;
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

    /// Stops counting a place.
    fn release(&mut self, key: u64) {
        let Some(Place { engine, claim, .. }) = self.all.get(&key) else { return };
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
        self.marks -= self.all.remove(&key).map_or(0, |place| place.claim.outline.len());
    }
}
