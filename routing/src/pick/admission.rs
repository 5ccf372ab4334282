//! Admission control: finds the replicas on which a request evicts no live conversation. See
//! docs/contributing/router-design.md.

use crate::pick::input::{Candidate, Claim, Role};
use crate::pick::reservations::{HIGH_WATERMARK, LOW_WATERMARK, OVERSIZED_SHARE, Reservations};

/// A request that needs at most this share of a cache is *small*. It passes the queue while the cache stays below the
/// high watermark.
const SMALL_SHARE: f64 = 0.02;
/// Minimum cached share at which a prompt is considered cached.
const CACHED_SHARE: f64 = 0.8;
/// Share of its tokens by which a conversation may grow in one turn while others wait. A larger step queues.
const MAX_GROWTH: f64 = 0.5;
/// Maximum number of requests ahead for which room is set aside. [`Rule::Fits`] admits no request that is further back.
const MAX_AHEAD: usize = 64;

/// Whether the caches have room for a request.
#[derive(Debug, PartialEq)]
pub(super) struct Verdict {
    /// Positions of the candidates that may generate its answer.
    pub(super) allowed: Vec<usize>,
    /// Tokens that the request needs on its best candidate; 0 if it continues with its reservation.
    pub(super) need: f64,
}

/// The ledger's state of a candidate.
#[derive(Copy, Clone)]
pub(super) struct ReplicaState {
    /// Leading tokens of the prompt that the replica has cached or has just received.
    pub(super) cached_tokens: u32,
    /// True if the replica has no work, or is mostly idle.
    pub(super) is_idle: bool,
}

/// A candidate's cache capacity and the request's need for it, in tokens.
struct Room {
    /// Position of the candidate.
    at: usize,
    capacity: f64,
    /// Tokens that the active reservations occupy.
    used: f64,
    /// Tokens that are set aside for the requests ahead.
    reserved: f64,
    /// Tokens that the request would add.
    need: f64,
    /// Leading tokens of the prompt that the active reservations already cover.
    live: f64,
    /// True if the replica has evicted the reserved prefix of the prompt. The conversation is then queued as if it were
    /// new, since recomputing it would evict another conversation.
    was_evicted: bool,
    state: ReplicaState,
}

/// Why a request needn't wait for a replica.
#[derive(PartialEq)]
enum Rule {
    /// Its conversation has a reservation there.
    HasReservation,
    /// It is small or mostly cached, and stays below the high watermark.
    IsCheap,
    /// The request and all requests ahead of it fit below the low watermark.
    Fits,
    /// It is the first in the queue, and the replica is nearly empty or idle.
    ReplicaIsIdle,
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
            return Some(Rule::ReplicaIsIdle);
        }
        None
    }

    /// Tokens below the low watermark that are neither used nor set aside.
    fn free(&self) -> f64 {
        LOW_WATERMARK * self.capacity - self.used - self.reserved
    }
}

/// Finds the candidates that have room for a request. `ahead` has the tokens that each request ahead of it needs.
/// Returns `None` if the request needs no reservation, or no candidate's capacity is known.
pub(super) fn judge(
    now_us: u64,
    reservations: &Reservations,
    claim: &Claim,
    candidates: &[Candidate],
    mut ahead: Vec<f64>,
    state: impl Fn(&Candidate) -> ReplicaState,
) -> Option<Verdict> {
    let mut rooms = rooms(reservations, claim, candidates, state)?;
    // The requests ahead get their room first, beginning with the largest.
    ahead.sort_unstable_by(|a, b| b.total_cmp(a));
    for need in ahead.iter().take(MAX_AHEAD) {
        let roomiest = rooms.iter_mut().max_by(|a, b| a.free().total_cmp(&b.free()))?;
        roomiest.reserved += need;
    }
    let own_replica = reservations.replica_of(claim);
    let mut verdict = Verdict { allowed: Vec::new(), need: f64::INFINITY };
    for room in &rooms {
        let replica = &candidates[room.at].replica;
        let displaced = reservations.displaceable_tokens(now_us, replica, claim);
        let rule = room.admits(claim, own_replica == Some(replica), ahead.len(), displaced);
        verdict.need = if rule == Some(Rule::HasReservation) { 0.0 } else { verdict.need.min(room.need) };
        if rule.is_some() {
            verdict.allowed.push(room.at);
        }
    }
    Some(verdict)
}

/// The room on each candidate that generates answers; `None` if the request needs no reservation, or no capacity is
/// known. A replica that hasn't reported its capacity is assumed to be as large as the largest candidate.
fn rooms(
    reservations: &Reservations,
    claim: &Claim,
    candidates: &[Candidate],
    state: impl Fn(&Candidate) -> ReplicaState,
) -> Option<Vec<Room>> {
    let generating = candidates.iter().enumerate().filter(|(_, candidate)| candidate.role != Role::Prefill);
    let largest = generating.clone().map(|(_, candidate)| candidate.capacity_tokens).max()?;
    if claim.outline.is_empty() || largest == 0 {
        return None;
    }
    let mut rooms = Vec::new();
    for (at, candidate) in generating {
        let state = state(candidate);
        let capacity = if candidate.capacity_tokens == 0 { largest } else { candidate.capacity_tokens };
        let covered = reservations.covered_tokens(&candidate.replica, claim);
        let was_evicted = candidate.reports_cache && f64::from(state.cached_tokens) < CACHED_SHARE * f64::from(covered);
        let present = if was_evicted { state.cached_tokens } else { covered };
        let need = if claim.tokens > largest {
            OVERSIZED_SHARE * f64::from(largest)
        } else {
            claim.tokens.saturating_sub(present).into()
        };
        rooms.push(Room {
            at,
            capacity: capacity.into(),
            used: reservations.tokens(&candidate.replica),
            reserved: 0.0,
            need,
            live: covered.into(),
            was_evicted,
            state,
        });
    }
    Some(rooms)
}

/// Tokens that a replica can keep for conversations. Offloaded tokens are weighted by the time that loading saves over
/// recomputing.
pub fn capacity_tokens(gpu_tokens: u64, indexed_tokens: u64) -> u32 {
    const OFFLOADED_WORTH: f64 = 0.8;
    (gpu_tokens as f64 + OFFLOADED_WORTH * indexed_tokens.saturating_sub(gpu_tokens) as f64) as u32
}

#[cfg(test)]
mod tests;
