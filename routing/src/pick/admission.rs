//! Admission control: finds the engines with cache capacity for a request, or queues the request. See
//! docs/control-admission.md.
//!
//! A waiting request stays on its origin node, which polls the owner. The queue stores only the order of the requests,
//! so a new owner can rebuild it from the next polls. An entry expires when its origin stops polling.

use crate::pick::input::{Candidate, Claim, Role};
use crate::pick::reservations::{HIGH_WATERMARK, LOW_WATERMARK, OVERSIZED_SHARE, Reservations};
use hashbrown::HashMap;
use std::cmp::Reverse;
use std::sync::Arc;

/// Share of a cache up to which a request is small, and needn't queue.
const SMALL_SHARE: f64 = 0.02;
/// Minimum cached share at which a prompt is considered cached.
const CACHED_SHARE: f64 = 0.8;
/// Share of its tokens by which a conversation may grow in one turn while others wait. A larger step queues.
const MAX_GROWTH: f64 = 0.5;
/// Time until the first request asks again. Each one before it adds as much, up to the maximum.
const RETRY_US: u64 = 100_000;
const MAX_RETRY_US: u64 = 2_000_000;
/// Time by which a request may ask late without losing its position.
const LATE_US: u64 = 2_000_000;
/// Maximum number of requests that are admitted before earlier requests have polled again.
const MAX_AHEAD: usize = 64;
/// Capacity of the queue. On overflow, the client with the most waiting requests loses the position of its newest
/// request.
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

/// The ledger's state of a candidate.
#[derive(Copy, Clone)]
pub(super) struct EngineState {
    /// Leading tokens of the prompt that the engine has cached or has just received.
    pub(super) cached_tokens: u32,
    /// True if the engine has no work.
    pub(super) is_idle: bool,
}

/// A candidate's cache capacity and the request's demand on it, in tokens.
struct Room {
    /// Position of the candidate.
    at: usize,
    capacity: f64,
    used: f64,
    /// Set aside for the requests that are ahead.
    reserved: f64,
    need: f64,
    /// Tokens of the prompt that reservations on the engine have.
    live: f64,
    /// True if the engine has evicted the reserved prefix of the prompt. The conversation is then queued as if it were
    /// new, since recomputing it would evict another conversation.
    was_evicted: bool,
    state: EngineState,
}

/// Why a request needn't wait for an engine.
enum Rule {
    /// Its conversation has a reservation there.
    HasReservation,
    /// It is small or mostly cached, and stays below the high watermark.
    IsCheap,
    /// The request and all requests ahead of it fit below the low watermark.
    Fits,
    /// It is the first in the queue, and the engine is nearly empty or has no work.
    EngineIsIdle,
}

impl Room {
    /// The first rule that admits a request with `ahead` others before it. `displaced` is the number of tokens that
    /// other conversations would give up for it.
    fn admits(&self, claim: &Claim, has_reservation: bool, ahead: usize, displaced: f64) -> Option<Rule> {
        let is_small = self.need <= SMALL_SHARE * self.capacity;
        let may_grow = ahead == 0 || is_small || self.need <= MAX_GROWTH * self.live;
        if has_reservation && may_grow && !self.was_evicted {
            return Some(Rule::HasReservation);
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

    /// Positions of the candidates that may receive a request; `None` for all. A conversation needs room on the engine
    /// that generates its answers, so prefill engines are always among them.
    pub(super) fn admit(
        &mut self,
        now_us: u64,
        reservations: &Reservations,
        claim: &Claim,
        candidates: &[Candidate],
        state: impl Fn(&Candidate) -> EngineState,
    ) -> Result<Option<Vec<usize>>, Wait> {
        self.0.remove(&claim.digest);
        let Some(mut rooms) = rooms(reservations, claim, candidates, state) else { return Ok(None) };
        let since_us = now_us.saturating_sub(claim.waited_us);
        let ahead = self.ahead(reservations, claim, since_us, rooms.iter().map(|room| room.capacity).sum());
        for need in &ahead {
            if let Some(roomiest) = rooms.iter_mut().max_by(|a, b| a.free().total_cmp(&b.free())) {
                roomiest.reserved += need;
            }
        }
        let own_engine = reservations.engine_of(claim);
        let mut allowed = Vec::new();
        for room in &rooms {
            let candidate = &candidates[room.at];
            let has_reservation = own_engine == Some(&candidate.engine);
            let displaced =
                if claim.is_overdue() { reservations.long_running_tokens(now_us, &candidate.engine) } else { 0.0 };
            if room.admits(claim, has_reservation, ahead.len(), displaced).is_some() {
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

    /// The demands of up to [`MAX_AHEAD`] requests ahead of `claim`. The queue is ordered by priority, then by the
    /// client's usage of its fair share of `capacity`, then by age.
    fn ahead(&self, reservations: &Reservations, claim: &Claim, since_us: u64, capacity: f64) -> Vec<f64> {
        let rank = |priority, client, since_us, digest| {
            (
                Reverse(priority),
                reservations.fair_shares(claim.pool, client, LOW_WATERMARK * capacity),
                since_us,
                digest,
            )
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

    /// Removes a request that has been assigned to an engine.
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

/// The cache capacity of each decode candidate; `None` if the request is exempt from waiting, or capacities are
/// unknown. An engine that hasn't reported its capacity is assumed to be as large as the largest candidate.
fn rooms(
    reservations: &Reservations,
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
        let live = reservations.live_tokens(engine, claim);
        let was_evicted = *reports_cache && f64::from(state.cached_tokens) < CACHED_SHARE * f64::from(live);
        let lacking = claim.tokens.saturating_sub(if was_evicted { state.cached_tokens } else { live });
        Room {
            at,
            capacity: f64::from(if *capacity_tokens == 0 { largest } else { *capacity_tokens }),
            used: reservations.tokens(engine),
            reserved: 0.0,
            need: if claim.tokens > largest { OVERSIZED_SHARE * f64::from(largest) } else { lacking.into() },
            live: live.into(),
            was_evicted,
            state,
        }
    };
    applies.then(|| generating.map(room).collect())
}

/// Tokens that an engine can keep for conversations. Offloaded tokens are weighted by the time that loading saves over
/// recomputing.
pub fn capacity_tokens(gpu_tokens: u64, indexed_tokens: u64) -> u32 {
    const OFFLOADED_WORTH: f64 = 0.8;
    (gpu_tokens as f64 + OFFLOADED_WORTH * indexed_tokens.saturating_sub(gpu_tokens) as f64) as u32
}

#[cfg(test)]
mod tests;
