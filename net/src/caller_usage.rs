//! Counts how much of a limited resource each caller holds, such as bytes or streams. [`CallerUsage`] only counts, and
//! [`Budget`] also enforces a limit.

use bytes::Bytes;
use hashbrown::HashMap;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::hash::Hash;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll};
use tokio::sync::oneshot;

/// Amounts by caller. A caller that holds nothing takes no memory.
#[derive(Debug)]
pub struct CallerUsage<C> {
    total: usize,
    by_caller: HashMap<C, usize>,
}

impl<C> Default for CallerUsage<C> {
    fn default() -> Self {
        Self { total: 0, by_caller: HashMap::new() }
    }
}

impl<C: Clone + Eq + Hash> CallerUsage<C> {
    /// Amount of all callers.
    pub fn total(&self) -> usize {
        self.total
    }

    /// Amount of one caller.
    pub fn held_by(&self, caller: &C) -> usize {
        self.by_caller.get(caller).copied().unwrap_or(0)
    }

    /// The caller that holds most, and its amount.
    pub fn largest(&self) -> Option<(&C, usize)> {
        self.by_caller.iter().map(|(caller, held)| (caller, *held)).max_by_key(|(_, held)| *held)
    }

    /// Adds an amount.
    pub fn add(&mut self, caller: &C, amount: usize) {
        if amount > 0 {
            self.total += amount;
            *self.by_caller.entry(caller.clone()).or_default() += amount;
        }
    }

    /// Adds an amount if the caller's new total is at most the part of `limit` that is free now. A caller that adds
    /// small amounts therefore gets half of what the other callers leave. Returns true if the amount was added.
    pub fn add_within_share(&mut self, caller: &C, amount: usize, limit: usize) -> bool {
        let fits = self.is_within_share(caller, amount, limit);
        if fits {
            self.add(caller, amount);
        }
        fits
    }

    fn is_within_share(&self, caller: &C, amount: usize, limit: usize) -> bool {
        self.held_by(caller).saturating_add(amount) <= limit.saturating_sub(self.total)
    }

    /// Removes an amount, but not more than the caller holds.
    pub fn remove(&mut self, caller: &C, amount: usize) {
        let Some(held) = self.by_caller.get_mut(caller) else { return };
        let amount = amount.min(*held);
        *held -= amount;
        self.total -= amount;
        if *held == 0 {
            self.by_caller.remove(caller);
        }
    }
}

/// How much of a [`Budget`] one caller may hold.
#[derive(Copy, Clone, Debug)]
pub enum Share {
    /// About [half of what the other callers leave](CallerUsage::add_within_share).
    Half,
    /// A fixed amount.
    AtMost(usize),
    /// Everything, until another caller needs room. The caller that holds the most then loses its largest charge, or
    /// the oldest of equal charges. Holders must call [`Charge::poll_evicted`].
    Evictable,
}

/// A limited resource that callers share. Clones share the usage.
#[derive(Clone, Debug)]
pub struct Budget<C>(Arc<Mutex<Ledger<C>>>);

/// A part of a [`Budget`], which is released when this value is dropped.
#[derive(Debug)]
pub struct Charge<C: Clone + Eq + Hash> {
    budget: Budget<C>,
    id: u64,
    /// Closed when the charge is evicted, or when its wait ends.
    signal: oneshot::Sender<()>,
}

#[derive(Debug)]
struct Ledger<C> {
    limit: usize,
    share: Share,
    usage: CallerUsage<C>,
    /// The charges that add up to `usage`, by id. Older charges have lower ids.
    held: BTreeMap<u64, Entry<C>>,
    /// The charges that don't fit yet, by id.
    waiting: BTreeMap<u64, Entry<C>>,
    last_id: u64,
    gauge: Arc<AtomicUsize>,
}

#[derive(Debug)]
struct Entry<C> {
    caller: C,
    amount: usize,
    /// The other end of [`Charge::signal`].
    signal: oneshot::Receiver<()>,
}

impl<C: Clone + Eq + Hash> Budget<C> {
    /// Creates a budget in which all callers together may hold `limit`.
    pub fn new(limit: usize, share: Share) -> Self {
        Self::with_gauge(limit, share, Arc::default())
    }

    /// Creates a budget that adds its usage to `gauge`.
    pub fn with_gauge(limit: usize, share: Share, gauge: Arc<AtomicUsize>) -> Self {
        let usage = CallerUsage::default();
        let ledger = Ledger { limit, share, usage, held: BTreeMap::new(), waiting: BTreeMap::new(), last_id: 0, gauge };
        Self(Arc::new(Mutex::new(ledger)))
    }

    /// Charges an amount to a caller. Returns `None` if the caller may not hold that much.
    pub fn charge(&self, caller: C, amount: usize) -> Option<Charge<C>> {
        let mut ledger = self.0.lock();
        if !ledger.make_room(&caller, amount) {
            return None;
        }
        let (charge, signal) = self.new_charge(&mut ledger);
        ledger.hold(charge.id, Entry { caller, amount, signal });
        Some(charge)
    }

    /// Waits until one unit can be charged to a caller. Waiters are served in order, but a caller that has used up its
    /// share delays no other. Cancel safe. Not for [`Share::Evictable`].
    pub async fn acquire(&self, caller: C) -> Charge<C> {
        let mut charge = {
            let mut ledger = self.0.lock();
            let (charge, signal) = self.new_charge(&mut ledger);
            ledger.waiting.insert(charge.id, Entry { caller, amount: 1, signal });
            ledger.admit_waiting();
            charge
        };
        charge.signal.closed().await;
        charge
    }

    fn new_charge(&self, ledger: &mut Ledger<C>) -> (Charge<C>, oneshot::Receiver<()>) {
        let (signal, receiver) = oneshot::channel();
        ledger.last_id += 1;
        (Charge { budget: self.clone(), id: ledger.last_id, signal }, receiver)
    }
}

impl<C: Clone + Eq + Hash> Ledger<C> {
    fn fits(&self, caller: &C, amount: usize) -> bool {
        let is_free = amount <= self.limit - self.usage.total();
        match self.share {
            Share::Half => self.usage.is_within_share(caller, amount, self.limit),
            Share::AtMost(share) => is_free && self.usage.held_by(caller) + amount <= share,
            Share::Evictable => is_free,
        }
    }

    /// Evicts charges until `amount` fits. Returns false if that isn't possible.
    fn make_room(&mut self, caller: &C, amount: usize) -> bool {
        while !self.fits(caller, amount) {
            let Some(victim) = self.choose_victim(self.usage.held_by(caller) + amount) else { return false };
            self.release(victim);
        }
        true
    }

    /// Returns the id of the charge to evict, if a caller holds more than `threshold`.
    fn choose_victim(&self, threshold: usize) -> Option<u64> {
        let Share::Evictable = self.share else { return None };
        let (heaviest, _) = self.usage.largest().filter(|(_, held)| *held > threshold)?;
        let charges = self.held.iter().filter(|(_, entry)| entry.caller == *heaviest);
        charges.rev().max_by_key(|(_, entry)| entry.amount).map(|(id, _)| *id)
    }

    fn admit_waiting(&mut self) {
        while let Some((&id, _)) = self.waiting.iter().find(|(_, entry)| self.fits(&entry.caller, entry.amount))
            && let Some(mut entry) = self.waiting.remove(&id)
        {
            entry.signal.close();
            self.hold(id, entry);
        }
    }

    fn hold(&mut self, id: u64, entry: Entry<C>) {
        self.usage.add(&entry.caller, entry.amount);
        self.gauge.fetch_add(entry.amount, Relaxed);
        self.held.insert(id, entry);
    }

    fn release(&mut self, id: u64) -> Option<Entry<C>> {
        let entry = self.held.remove(&id)?;
        self.usage.remove(&entry.caller, entry.amount);
        self.gauge.fetch_sub(entry.amount, Relaxed);
        Some(entry)
    }
}

impl<C: Clone + Eq + Hash> Charge<C> {
    /// Changes the amount. Returns `None`, and releases the charge, if it doesn't fit or was evicted.
    pub fn resize(self, amount: usize) -> Option<Self> {
        let mut ledger = self.budget.0.lock();
        let entry = ledger.release(self.id)?;
        if !ledger.make_room(&entry.caller, amount) {
            return None;
        }
        ledger.hold(self.id, Entry { amount, ..entry });
        drop(ledger);
        Some(self)
    }

    /// Makes this charge the newest, so that equal charges of its caller are evicted first.
    pub fn renew(&mut self) {
        let mut ledger = self.budget.0.lock();
        let Some(entry) = ledger.held.remove(&self.id) else { return };
        ledger.last_id += 1;
        self.id = ledger.last_id;
        ledger.held.insert(self.id, entry);
    }

    /// Ready once the charge has been [evicted](Share::Evictable). Its holder must then free the resource.
    pub fn poll_evicted(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.signal.poll_closed(context)
    }
}

impl<C: Clone + Eq + Hash> Drop for Charge<C> {
    fn drop(&mut self) {
        let mut ledger = self.budget.0.lock();
        ledger.waiting.remove(&self.id);
        if ledger.release(self.id).is_some() {
            ledger.admit_waiting();
        }
    }
}

/// Returns the same bytes, and keeps `charge` until they have been sent or discarded.
pub fn hold_until_sent(bytes: Bytes, charge: impl Send + 'static) -> Bytes {
    Bytes::from_owner(ChargedBytes { bytes, _charge: charge })
}

struct ChargedBytes<T> {
    bytes: Bytes,
    _charge: T,
}

impl<T> AsRef<[u8]> for ChargedBytes<T> {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::task::Waker;

    #[test]
    fn the_caller_that_holds_most_loses_its_largest_and_then_its_oldest_charge() {
        let context = &mut Context::from_waker(Waker::noop());
        let gauge = Arc::new(AtomicUsize::new(0));
        let budget = Budget::with_gauge(7, Share::Evictable, gauge.clone());
        let mut greedy = [2, 3, 2].map(|amount| budget.charge("a", amount).unwrap());
        assert!(budget.charge("a", 1).is_none(), "a caller never evicts its own charges");
        let second = budget.charge("b", 1).unwrap().resize(3).unwrap();
        assert_eq!(greedy.each_mut().map(|charge| charge.poll_evicted(context).is_ready()), [false, true, false]);
        let third = budget.charge("c", 2).unwrap();
        assert!(budget.charge("d", 3).is_none(), "no caller holds more");
        assert_eq!(gauge.load(Relaxed), 7);
        assert!(third.resize(3).is_none());
        assert_eq!(greedy.map(|charge| charge.resize(1).is_some()), [false, false, true]);
        drop(second);
        assert_eq!(gauge.load(Relaxed), 0);
    }

    #[test]
    fn a_renewed_charge_is_evicted_last() {
        let budget = Budget::new(2, Share::Evictable);
        let [mut busy, idle] = [1, 1].map(|amount| budget.charge("a", amount).unwrap());
        busy.renew();
        let _other = budget.charge("b", 1).unwrap();
        assert_eq!([busy, idle].map(|charge| charge.resize(1).is_some()), [true, false]);
    }

    #[test]
    fn a_caller_waits_in_order_and_delays_no_other() {
        let context = &mut Context::from_waker(Waker::noop());
        for share in [Share::Half, Share::AtMost(1)] {
            let budget = Budget::new(2, share);
            let held = budget.charge("a", 1).unwrap();
            let mut waiters = ["a", "a", "a", "b"].map(|caller| Box::pin(budget.acquire(caller)));
            let admitted = waiters.each_mut().map(|waiter| waiter.as_mut().poll(context).is_ready());
            assert_eq!(admitted, [false, false, false, true]);
            let [cancelled, next, mut last, _] = waiters;
            drop((cancelled, held));
            assert!(last.as_mut().poll(context).is_pending());
            drop(next);
            assert!(last.as_mut().poll(context).is_ready());
        }
    }

    #[test]
    fn each_caller_leaves_a_share_for_the_next() {
        let mut usage = CallerUsage::default();
        for (caller, share) in [("a", 16), ("b", 8), ("c", 4)] {
            let added = (0..).take_while(|_| usage.add_within_share(&caller, 1, 32)).count();
            assert_eq!(added, share, "{caller}");
        }
        assert_eq!(usage.total(), 28);
        assert_eq!(usage.largest(), Some((&"a", 16)));
        for caller in ["a", "b", "c"] {
            usage.remove(&caller, 16);
        }
        assert_eq!(usage.total(), 0);
        assert_eq!(usage.largest(), None);
    }
}
