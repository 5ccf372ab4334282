//! The ledgers of a tenant. Each has its own lock, so that the choices for different models run in parallel.
//!
//! A replica belongs to one ledger, which the hash of its pool and model selects. A choice needs all its candidates in
//! one ledger. If they are in two, as when two models have an adapter of the same name, these are merged for good.

use crate::pick::{Ledger, LedgerUsage, Reservation, Tuning};
use hashbrown::HashMap;
use parking_lot::{Mutex, MutexGuard, RwLock};
use std::sync::Arc;

const LEDGERS: usize = 16;

/// The work of all replicas of a tenant.
pub(crate) struct Ledgers {
    all: [Mutex<Ledger>; LEDGERS],
    /// Locked after the ledgers.
    positions: RwLock<Positions>,
}

struct Positions {
    /// The ledger that each replica was given, by its key.
    of_replica: HashMap<Arc<str>, usize>,
    /// For each ledger, the one that has its replicas now: itself, or a later one.
    successors: [usize; LEDGERS],
}

impl Positions {
    fn get(&self, key: &str) -> Option<usize> {
        self.of_replica.get(key).map(|position| self.successors[*position])
    }

    /// The first and the last ledger of some replicas, or else the ledger of their pool.
    fn range<'k>(&self, keys: impl Iterator<Item = &'k Arc<str>>, pool: u64) -> (usize, usize) {
        let known = keys.filter_map(|key| self.get(key)).map(|position| (position, position));
        let of_pool = self.successors[(pool % LEDGERS as u64) as usize];
        known.reduce(|a, b| (a.0.min(b.0), a.1.max(b.1))).unwrap_or((of_pool, of_pool))
    }
}

impl Ledgers {
    /// Creates ledgers whose reservations take at most `max_bytes` of memory together.
    pub(super) fn new(tuning: Tuning, max_bytes: usize) -> Self {
        let positions = Positions { of_replica: HashMap::new(), successors: std::array::from_fn(|own| own) };
        Self { all: std::array::from_fn(|_| Mutex::new(Ledger::new(tuning, max_bytes))), positions: positions.into() }
    }

    /// Locks the ledger of some replicas. New replicas join the others, or else the ledger for the hash of their pool.
    pub(crate) fn lock<'k>(
        &self,
        keys: impl IntoIterator<Item = &'k Arc<str>, IntoIter: Clone>,
        pool: u64,
    ) -> MutexGuard<'_, Ledger> {
        let keys = keys.into_iter();
        loop {
            let (first, last) = self.positions.read().range(keys.clone(), pool);
            if first != last {
                self.merge(first, last);
                continue;
            }
            let ledger = self.all[first].lock();
            // Another thread may have merged the ledger, or added one of the replicas, in the meantime.
            let are_all_here = |positions: &Positions| keys.clone().all(|key| positions.get(key) == Some(first));
            if are_all_here(&self.positions.read()) {
                return ledger;
            }
            let mut positions = self.positions.write();
            for key in keys.clone() {
                positions.of_replica.entry(Arc::clone(key)).or_insert(first);
            }
            if are_all_here(&positions) {
                return ledger;
            }
        }
    }

    /// Locks the ledger of one replica.
    pub(crate) fn of(&self, key: &Arc<str>) -> MutexGuard<'_, Ledger> {
        self.lock([key], 0)
    }

    /// Locks one ledger after the other. A merge in between skips nothing, because it moves to a later ledger.
    pub(crate) fn each(&self) -> impl Iterator<Item = MutexGuard<'_, Ledger>> {
        self.all.iter().map(Mutex::lock)
    }

    /// Copies the active reservations.
    pub(crate) fn reservations(&self) -> Vec<Reservation> {
        self.each().flat_map(|ledger| Vec::from_iter(ledger.reservations().cloned())).collect()
    }

    /// See [`Ledger::retain`].
    pub(super) fn retain(&self, now_us: u64, keep: impl Fn(&str) -> bool) {
        for (position, mut ledger) in self.each().enumerate() {
            ledger.retain(now_us, &keep);
            let Positions { of_replica, successors } = &mut *self.positions.write();
            of_replica.retain(|key, given| successors[*given] != position || keep(key) || ledger.has_replica(key));
        }
    }

    /// Tells each ledger how much of the tenant's limits the others use.
    pub(super) fn share_limits(&self) {
        let usages: Vec<LedgerUsage> = self.each().map(|ledger| ledger.usage()).collect();
        for (position, mut ledger) in self.each().enumerate() {
            ledger.set_usage_of_others(usages[..position].iter().chain(&usages[position + 1..]));
        }
    }

    fn merge(&self, first: usize, last: usize) {
        let (mut from, mut into) = (self.all[first].lock(), self.all[last].lock());
        let successors = &mut self.positions.write().successors;
        if successors[first] == first && successors[last] == last {
            into.absorb(&mut from);
            *successors = successors.map(|successor| if successor == first { last } else { successor });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pick::{Assignment, Order, Progress, Request, RequestId};

    fn send(ledgers: &Ledgers, replica: &Arc<str>, pool: u64) -> RequestId {
        let id = RequestId { origin: 1, number: pool };
        let assignment = Assignment {
            request: Request { id, tokens: 100, ..Request::default() },
            replica: Arc::clone(replica),
            decoder: None,
            uncached: 100,
            pulls: false,
            reports_cache: true,
            capacity_tokens: 0,
            order: Order::Unchanged,
        };
        let mut ledger = ledgers.lock([replica], pool);
        ledger.assign(0, assignment);
        ledger.update(0, id, &Progress::Tracked);
        id
    }

    #[test]
    fn pools_have_their_own_locks_until_a_choice_needs_both() {
        let ledgers = Ledgers::new(Tuning::default(), 1 << 20);
        let [a, b, c, new] = ["a", "b", "c", "new"].map(Arc::<str>::from);
        let ids = [send(&ledgers, &a, 1), send(&ledgers, &b, 2), send(&ledgers, &c, 3)];
        let position = |key: &str| ledgers.positions.read().get(key);
        assert_eq!([position("a"), position("b"), position("c")], [1, 2, 3].map(Some));

        let mut ledger = ledgers.lock([&new, &b, &a], 7);
        assert_eq!([&a, &b].map(|key| ledger.work(0, key).tracked_tokens), [100.0; 2]);
        ledger.update(0, ids[0], &Progress::Ended);
        assert_eq!(ids.map(|id| ledger.has_ended(id)), [Some(true), Some(false), None]);
        drop(ledger);
        assert_eq!(["a", "b", "c", "new"].map(position), [2, 2, 3, 2].map(Some));
        assert_eq!(ledgers.each().map(|ledger| ledger.usage().requests).sum::<usize>(), 3);

        ledgers.retain(u64::MAX, |key| key == "c");
        assert_eq!(["a", "b", "c", "new"].map(position), [None, None, Some(3), None]);
    }

    #[test]
    fn concurrent_merges_lose_no_request() {
        let ledgers = Ledgers::new(Tuning::default(), 1 << 20);
        let keys: Vec<Arc<str>> = (0..64).map(|number| number.to_string().into()).collect();
        std::thread::scope(|scope| {
            for (pool, key) in (0..).zip(&keys) {
                let (ledgers, keys) = (&ledgers, &keys);
                scope.spawn(move || {
                    send(ledgers, key, pool);
                    drop(ledgers.lock([key, &keys[pool as usize * 7 % keys.len()]], pool));
                });
            }
        });
        assert!(keys.iter().all(|key| ledgers.of(key).work(0, key).tracked_tokens == 100.0));
    }
}
