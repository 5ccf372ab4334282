//! The order of the waiting requests: by priority, then by their API key's weighted use of the pool, then by deadline.
//!
//! A waiting request stays on its origin node, which polls the owner. The queue stores only the order of the requests,
//! so a new owner can rebuild it from the next polls. An entry expires when its origin stops polling.

use crate::WaitCause;
use crate::pick::input::{Candidate, Claim, Role};
use hashbrown::HashMap;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64;

/// Bounds of the time between two polls of a request.
const MIN_RETRY_US: u64 = 20_000;
const MAX_RETRY_US: u64 = 2_000_000;
/// A request whose poll is this late loses its position.
const LATE_US: u64 = 2_000_000;
/// A request whose poll is this late no longer holds back the requests behind it.
const ABSENT_US: u64 = 100_000;
/// Capacity of the queue. On overflow, the client with the most waiting requests loses the position of its newest
/// request.
const MAX_WAITING: usize = 10_000;
/// Number of a request's candidates among which the least contested is sought, which bounds the cost of a poll.
const MAX_COMPARED_REPLICAS: usize = 16;

/// The answer to a request that must wait.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Wait {
    /// Time until the next poll, in microseconds.
    pub retry_us: u64,
    /// Time that the request has waited so far, in microseconds.
    pub waited_us: u64,
    /// True if the request is beyond its [`Claim::max_ahead`]. It then has no position in the queue, and must not poll.
    pub is_refused: bool,
    /// Why the request must wait.
    pub cause: WaitCause,
}

/// Why a request waits.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Obstacle {
    /// The request would evict a conversation that is expected to continue.
    Cache,
    /// The replicas have all the work that they can start, and another key may be owed the next turn.
    Backlog,
    /// The same for the prefill replicas.
    PrefillBacklog,
    /// A shorter prompt would wait behind the request's `tokens` uncached tokens on its chosen replica.
    Prefill { replica: Arc<str>, tokens: f64 },
}

impl Obstacle {
    fn cause(&self) -> WaitCause {
        match self {
            Self::Cache => WaitCause::Cache,
            Self::Backlog => WaitCause::Backlog,
            Self::PrefillBacklog => WaitCause::PrefillBacklog,
            Self::Prefill { .. } => WaitCause::PrefillTime,
        }
    }
}

/// A request in the queue, or a request that may have to join it.
#[derive(Clone, Debug)]
pub(super) struct Waiting {
    pub(super) obstacle: Obstacle,
    /// Tokens of cache capacity that the request needs; 0 if its conversation has a reservation, or if the caches
    /// aren't protected.
    pub(super) need: f64,
    /// See [`crate::pick::order`].
    pub(super) deadline_us: u64,
    /// Number of requests of the same key that are ahead of this request.
    pub(super) own_ahead: usize,
    /// The key's use of the pool once its requests ahead have started, divided by the key's weight.
    weighted_use: f64,
    /// The [`replica_hash`] of each candidate, in ascending order, and a hash of that list.
    replicas: Box<[u64]>,
    replicas_digest: u64,
    pool: u64,
    client: u64,
    priority: i32,
    max_ahead: Option<u32>,
    digest: u64,
    /// When the request arrived.
    pub(super) since_us: u64,
    /// When its next poll is due.
    due_us: u64,
}

impl Waiting {
    pub(super) fn new(now_us: u64, claim: &Claim, candidates: &[Candidate], deadline_us: u64) -> Self {
        let mut replicas: Box<[u64]> = candidates.iter().map(replica_hash).collect();
        replicas.sort_unstable();
        Self {
            replicas_digest: replicas.iter().copied().fold(0, u64::wrapping_add),
            replicas,
            obstacle: Obstacle::Backlog,
            need: 0.0,
            deadline_us,
            own_ahead: 0,
            weighted_use: 0.0,
            pool: claim.pool,
            client: claim.client,
            priority: claim.priority,
            max_ahead: claim.max_ahead,
            digest: claim.digest,
            since_us: claim.arrived_us(now_us),
            due_us: now_us,
        }
    }

    /// True if the request waits only for a replica's time, and its origin is still polling.
    pub(super) fn wants_replica(&self, now_us: u64) -> bool {
        self.obstacle != Obstacle::Cache && now_us < self.due_us + ABSENT_US
    }

    /// True if the replica with this hash is a candidate of the request.
    fn can_use(&self, replica: u64) -> bool {
        self.replicas.binary_search(&replica).is_ok()
    }

    /// The share of this request's candidates that another request can use too, from 0 to 1.
    fn overlap_with(&self, other: &Self) -> f64 {
        if self.replicas_digest == other.replicas_digest {
            return 1.0;
        }
        let common = self.replicas.iter().filter(|replica| other.can_use(**replica)).count();
        common as f64 / self.replicas.len().max(1) as f64
    }

    /// Keeps the rivals that compete for the least contested of the `usable` candidates of this request. A backlog for
    /// other candidates therefore doesn't delay the request.
    pub(super) fn keep_closest_rivals<'c>(&self, rivals: &mut Vec<&Self>, usable: impl Iterator<Item = &'c Candidate>) {
        // Rivals with the same candidates count equally for each, and are the usual case.
        let has_other_candidates = |rival: &Self| rival.replicas_digest != self.replicas_digest;
        let different: Vec<&Self> = rivals.iter().copied().filter(|rival| has_other_candidates(rival)).collect();
        if different.is_empty() {
            return;
        }
        let competitors = |replica: &u64| different.iter().filter(|rival| rival.can_use(*replica)).count();
        let compared = usable.filter(|candidate| candidate.role != Role::Prefill).take(MAX_COMPARED_REPLICAS);
        if let Some(least_contested) = compared.map(replica_hash).min_by_key(competitors) {
            rivals.retain(|rival| rival.can_use(least_contested));
        }
    }

    /// True if this request is ahead of another in the queue.
    pub(super) fn precedes(&self, other: &Self) -> bool {
        if self.priority != other.priority {
            return self.priority > other.priority;
        }
        if self.client != other.client && self.weighted_use != other.weighted_use {
            return self.weighted_use < other.weighted_use;
        }
        (self.deadline_us, self.digest) < (other.deadline_us, other.digest)
    }

    /// Determines the request's position among its rivals. `used` is its key's use of the pool, in average requests.
    pub(super) fn rank(&mut self, rivals: &[&Self], candidates: &[Candidate], used: f64, weight: u16) {
        let mut own_ahead = rivals.to_vec();
        own_ahead.retain(|rival| rival.client == self.client && rival.precedes(self));
        self.keep_closest_rivals(&mut own_ahead, candidates.iter());
        self.own_ahead = own_ahead.len();
        // Rounding lets the deadline decide between keys that use almost nothing.
        self.weighted_use = (used.round() + self.own_ahead as f64) / f64::from(weight.max(1));
    }
}

fn replica_hash(candidate: &Candidate) -> u64 {
    xxh3_64(candidate.replica.as_bytes())
}

/// The waiting requests of a tenant, by [`Claim::digest`].
#[derive(Debug, Default)]
pub(super) struct Queue(HashMap<u64, Waiting>);

impl Queue {
    /// The requests that wait for a pool, in no particular order.
    pub(super) fn of_pool(&self, pool: u64) -> impl Iterator<Item = &Waiting> {
        self.0.values().filter(move |waiting| waiting.pool == pool)
    }

    /// True if as many requests wait ahead of a request as its limit allows. A request that has other candidates too
    /// counts in proportion.
    fn is_full_for(&self, waiting: &Waiting) -> bool {
        let Some(max_ahead) = waiting.max_ahead else { return false };
        let rivals_ahead = self.of_pool(waiting.pool).filter(|rival| rival.precedes(waiting));
        let ahead: f64 = rivals_ahead.map(|rival| rival.overlap_with(waiting)).sum();
        ahead >= f64::from(max_ahead)
    }

    /// Adds a request whose next poll is due after about `retry_us`, unless the request is refused.
    pub(super) fn insert(&mut self, now_us: u64, waiting: Waiting, retry_us: u64) -> Wait {
        let retry_us = retry_us.clamp(MIN_RETRY_US, MAX_RETRY_US);
        let waited_us = now_us - waiting.since_us;
        let cause = waiting.obstacle.cause();
        if self.is_full_for(&waiting) {
            return Wait { retry_us, waited_us, is_refused: true, cause };
        }
        self.0.insert(waiting.digest, Waiting { due_us: now_us + retry_us, ..waiting });
        if self.0.len() > MAX_WAITING {
            self.remove_newest_of_largest_client();
        }
        Wait { retry_us, waited_us, is_refused: false, cause }
    }

    /// Removes a request. Returns the time that it has waited, according to its origin or to this queue,
    /// whichever is longer.
    pub(super) fn remove(&mut self, now_us: u64, claim: &Claim) -> u64 {
        let waited_us = self.0.remove(&claim.digest).map_or(0, |waiting| now_us.saturating_sub(waiting.since_us));
        waited_us.max(claim.waited_us)
    }

    pub(super) fn absorb(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    /// Removes the requests whose origins have stopped polling.
    pub(super) fn sweep(&mut self, now_us: u64) {
        self.0.retain(|_, waiting| now_us < waiting.due_us + LATE_US);
    }

    fn remove_newest_of_largest_client(&mut self) {
        let mut counts: HashMap<u64, usize> = HashMap::new();
        for waiting in self.0.values() {
            *counts.entry(waiting.client).or_default() += 1;
        }
        let newest = self.0.values().max_by_key(|waiting| (counts[&waiting.client], waiting.since_us, waiting.digest));
        if let Some(digest) = newest.map(|waiting| waiting.digest) {
            self.0.remove(&digest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waiting(client: u64, arrival_us: u64) -> Waiting {
        Waiting::new(arrival_us, &Claim { client, digest: arrival_us, ..Claim::default() }, &[], arrival_us)
    }

    #[test]
    fn a_full_queue_drops_the_newest_request_of_the_largest_client() {
        let mut queue = Queue::default();
        let count = MAX_WAITING as u64;
        for now_us in 0..count {
            queue.insert(now_us, waiting(0, now_us), 0);
        }
        queue.insert(count, waiting(1, count), 0);
        assert_eq!([count - 2, count - 1, count].map(|digest| queue.0.contains_key(&digest)), [true, false, true]);
    }

    #[test]
    fn a_limit_refuses_the_last_requests_in_the_order_of_the_queue() {
        let mut queue = Queue::default();
        let mut is_refused = |client, arrival_us, weighted_use| {
            let entry = Waiting { max_ahead: Some(2), weighted_use, ..waiting(client, arrival_us) };
            queue.0.remove(&entry.digest);
            queue.insert(arrival_us, entry, 0).is_refused
        };
        assert_eq!([1, 2, 3].map(|arrival_us| is_refused(0, arrival_us, 9.0)), [false, false, true]);
        assert!(!is_refused(1, 4, 0.0), "a key that uses little goes ahead of the backlog");
        assert_eq!([1, 2].map(|arrival_us| is_refused(0, arrival_us, 9.0)), [false, true], "the next polls");
        assert_eq!(queue.0.len(), 2);
    }

    #[test]
    fn the_order_is_priority_then_weighted_use_then_deadline() {
        let mut old = waiting(0, 1);
        old.rank(&[], &[], 4.0, 1);
        for (priority, used, weight, expected) in
            [(0, 4.0, 1, false), (0, 3.0, 1, true), (0, 11.0, 3, true), (0, 13.0, 3, false), (1, 99.0, 1, true)]
        {
            let mut new = Waiting { priority, ..waiting(1, 2) };
            new.rank(&[&old], &[], used, weight);
            assert_eq!(new.precedes(&old), expected, "{priority} {used} {weight}");
        }
    }
}
