//! Decides which engines have room for a request, or that it waits. docs/ADMISSION.md explains the rules to operators.
//!
//! Waiting requests stay with their origins, which ask again and again. This queue only has their order, so another node
//! can rebuild it from their next calls, and a request that is no longer asked for leaves it.

use crate::pick::input::{Candidate, Claim, Role};
use crate::pick::places::{HIGH_WATERMARK, LOW_WATERMARK, OVERSIZED_SHARE, Places};
use hashbrown::HashMap;
use std::cmp::Reverse;
use std::sync::Arc;

/// Share of a cache up to which a request is small, and needn't queue.
const SMALL_SHARE: f64 = 0.02;
/// Share of a prompt that an engine must have for it to count as cached.
const CACHED_SHARE: f64 = 0.8;
/// Share of its tokens by which a conversation may grow in one turn while others wait. A larger step queues.
const MAX_GROWTH: f64 = 0.5;
/// Time until the first request asks again. Each one before it adds as much, up to the maximum.
const RETRY_US: u64 = 100_000;
const MAX_RETRY_US: u64 = 2_000_000;
/// Time by which a request may ask late without losing its position.
const LATE_US: u64 = 2_000_000;
/// Most requests that are admitted before those ahead of them have asked again.
const MAX_AHEAD: usize = 64;
/// Most requests in the queue. Beyond it, the newest one of the client with the most loses its position.
const MAX_WAITING: usize = 10_000;

/// The answer to a request for which there is no room.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Wait {
    /// Time after which to ask again, in microseconds.
    pub retry_us: u64,
    /// Time that the request has waited so far.
    pub waited_us: u64,
}

#[derive(Debug)]
struct Waiting {
    pool: u64,
    client: u64,
    priority: u8,
    /// The engine on which it needs least room, and the tokens.
    engine: Arc<str>,
    need: f64,
    since_us: u64,
    expires_us: u64,
}

/// The waiting requests of a tenant, by [`Claim::digest`].
#[derive(Debug, Default)]
pub(super) struct Queue(HashMap<u64, Waiting>);

/// What the ledger knows of a candidate.
#[derive(Copy, Clone)]
pub(super) struct EngineState {
    /// Leading tokens of the prompt that it has, or has just been sent.
    pub(super) cached_tokens: u32,
    /// True if it has no work.
    pub(super) is_idle: bool,
}

/// What a candidate has left, and what the request needs there, in tokens.
struct Room {
    /// Position of the candidate.
    at: usize,
    capacity: f64,
    used: f64,
    /// Set aside for the requests that are ahead.
    reserved: f64,
    need: f64,
    /// Tokens of the prompt that places on the engine have.
    live: f64,
    /// True if the engine has evicted what the places have of the prompt. Its conversation then queues like a new one, since
    /// computing it again would evict the next.
    was_evicted: bool,
    state: EngineState,
}

/// Why a request needn't wait for an engine.
enum Rule {
    /// Its conversation has a place there.
    HasPlace,
    /// It is small or mostly cached, and stays below the high watermark.
    IsCheap,
    /// There is room for it and for those ahead of it, below the low watermark.
    Fits,
    /// It is the first in the queue, and the engine is nearly empty or has no work.
    EngineIsIdle,
}

impl Room {
    /// The first rule that admits a request with `ahead` others before it. `displaced` is the number of tokens that
    /// other conversations would give up for it.
    fn admits(&self, claim: &Claim, has_place: bool, ahead: usize, displaced: f64) -> Option<Rule> {
        let is_small = self.need <= SMALL_SHARE * self.capacity;
        let may_grow = ahead == 0 || is_small || self.need <= MAX_GROWTH * self.live;
        if has_place && may_grow && !self.was_evicted {
            return Some(Rule::HasPlace);
        }
        let is_cached = f64::from(self.state.cached_tokens) >= CACHED_SHARE * f64::from(claim.tokens);
        if (is_cached || is_small) && self.used + self.need <= HIGH_WATERMARK * self.capacity {
            return Some(Rule::IsCheap);
        }
        if ahead < MAX_AHEAD && self.need <= self.free() + displaced {
            return Some(Rule::Fits);
        }
        let is_nearly_empty = self.used <= (1.0 - LOW_WATERMARK) * self.capacity;
        if ahead == 0 && (is_nearly_empty || self.state.is_idle) {
            return Some(Rule::EngineIsIdle);
        }
        None
    }

    fn free(&self) -> f64 {
        LOW_WATERMARK * self.capacity - self.used - self.reserved
    }
}

impl Queue {
    /// Time that a request has waited, according to its origin or to this queue.
    pub(super) fn waited_us(&self, now_us: u64, claim: &Claim) -> u64 {
        self.0.get(&claim.digest).map_or(0, |waiting| now_us.saturating_sub(waiting.since_us)).max(claim.waited_us)
    }

    /// Positions of the candidates that may get a request; `None` for all. A conversation needs room on the engine that
    /// generates its answers, so prefill engines are always among them.
    pub(super) fn admit(
        &mut self,
        now_us: u64,
        places: &Places,
        claim: &Claim,
        candidates: &[Candidate],
        state: impl Fn(&Candidate) -> EngineState,
    ) -> Result<Option<Vec<usize>>, Wait> {
        self.0.remove(&claim.digest);
        let Some(mut rooms) = rooms(places, claim, candidates, state) else { return Ok(None) };
        let since_us = now_us.saturating_sub(claim.waited_us);
        let ahead = self.ahead(places, claim, since_us, rooms.iter().map(|room| room.capacity).sum());
        for need in &ahead {
            if let Some(roomiest) = rooms.iter_mut().max_by(|a, b| a.free().total_cmp(&b.free())) {
                roomiest.reserved += need;
            }
        }
        let own_engine = places.engine_of(claim);
        let mut allowed = Vec::new();
        for room in &rooms {
            let candidate = &candidates[room.at];
            let has_place = own_engine == Some(&candidate.engine);
            let displaced =
                if claim.is_overdue() { places.long_running_tokens(now_us, &candidate.engine) } else { 0.0 };
            if room.admits(claim, has_place, ahead.len(), displaced).is_some() {
                allowed.push(room.at);
            }
        }
        let best = rooms.iter().min_by(|a, b| a.need.total_cmp(&b.need));
        let Some(room) = best.filter(|_| allowed.is_empty()) else {
            allowed.extend((0..candidates.len()).filter(|at| candidates[*at].role == Role::Prefill));
            return Ok(Some(allowed));
        };
        let retry_us = (RETRY_US * (1 + ahead.len() as u64)).min(MAX_RETRY_US);
        let engine = Arc::clone(&candidates[room.at].engine);
        let expires_us = now_us + retry_us + LATE_US;
        let Claim { pool, client, priority, .. } = *claim;
        self.0.insert(claim.digest, Waiting { pool, client, priority, engine, need: room.need, since_us, expires_us });
        if self.0.len() > MAX_WAITING {
            self.remove_newest_of_largest_client();
        }
        Err(Wait { retry_us, waited_us: claim.waited_us })
    }

    fn remove_newest_of_largest_client(&mut self) {
        let mut counts: HashMap<u64, usize> = HashMap::new();
        for waiting in self.0.values() {
            *counts.entry(waiting.client).or_default() += 1;
        }
        let last = self.0.iter().max_by_key(|(digest, one)| (counts[&one.client], one.since_us, **digest));
        if let Some((&digest, _)) = last {
            self.0.remove(&digest);
        }
    }

    /// What the requests need that go before one: those with a higher priority, then those of clients that have fewer fair
    /// shares of the pool's `capacity`, then older ones. At most [`MAX_AHEAD`].
    fn ahead(&self, places: &Places, claim: &Claim, since_us: u64, capacity: f64) -> Vec<f64> {
        let rank = |priority, client, since_us, digest| {
            (Reverse(priority), places.fair_shares(claim.pool, client, LOW_WATERMARK * capacity), since_us, digest)
        };
        let own = rank(claim.priority, claim.client, since_us, claim.digest);
        // Otherwise a stream of new clients could starve it.
        let may_overtake = |one: &Waiting| !claim.is_overdue() || one.priority > claim.priority;
        let rivals =
            self.0.iter().filter(|(_, one)| one.pool == claim.pool && (one.since_us <= since_us || may_overtake(one)));
        let ranked = rivals.map(|(digest, one)| (rank(one.priority, one.client, one.since_us, *digest), one.need));
        let mut ahead: Vec<_> = ranked.filter(|(rank, _)| *rank < own).take(MAX_AHEAD).collect();
        ahead.sort_unstable_by_key(|(rank, _)| *rank);
        ahead.into_iter().map(|(_, need)| need).collect()
    }

    /// Removes a request, which an engine has got.
    pub(super) fn remove(&mut self, claim: &Claim) {
        self.0.remove(&claim.digest);
    }

    /// Removes the requests that are no longer asked for.
    pub(super) fn sweep(&mut self, now_us: u64) {
        self.0.retain(|_, waiting| now_us < waiting.expires_us);
    }

    /// Tokens that the waiting requests need, by engine.
    pub(super) fn tokens(&self) -> impl Iterator<Item = (&Arc<str>, f64)> {
        self.0.values().map(|waiting| (&waiting.engine, waiting.need))
    }
}

/// The room of each candidate that generates answers; `None` if the request needn't wait, or too little is known to let
/// it. An engine that hasn't told its capacity yet is taken to have that of the largest other one.
fn rooms(
    places: &Places,
    claim: &Claim,
    candidates: &[Candidate],
    state: impl Fn(&Candidate) -> EngineState,
) -> Option<Vec<Room>> {
    let generating = candidates.iter().enumerate().filter(|(_, one)| one.role != Role::Prefill);
    let largest = generating.clone().map(|(_, one)| one.capacity_tokens).max()?;
    let applies = claim.may_wait && !claim.outline.is_empty() && largest > 0;
    let room = |(at, candidate): (usize, &Candidate)| {
        let Candidate { engine, capacity_tokens, reports_cache, .. } = candidate;
        let state = state(candidate);
        let live = places.live_tokens(engine, claim);
        let was_evicted = *reports_cache && f64::from(state.cached_tokens) < CACHED_SHARE * f64::from(live);
        let lacking = claim.tokens.saturating_sub(if was_evicted { state.cached_tokens } else { live });
        Room {
            at,
            capacity: f64::from(if *capacity_tokens == 0 { largest } else { *capacity_tokens }),
            used: places.tokens(engine),
            reserved: 0.0,
            need: if claim.tokens > largest { OVERSIZED_SHARE * f64::from(largest) } else { lacking.into() },
            live: live.into(),
            was_evicted,
            state,
        }
    };
    applies.then(|| generating.map(room).collect())
}

/// Tokens that an engine can keep for conversations. Those beyond its GPU count as much as loading them saves.
pub fn capacity_tokens(gpu_tokens: u64, held_tokens: u64) -> u32 {
    const OFFLOADED_WORTH: f64 = 0.8;
    (gpu_tokens as f64 + OFFLOADED_WORTH * held_tokens.saturating_sub(gpu_tokens) as f64) as u32
}

#[cfg(test)]
mod tests;
