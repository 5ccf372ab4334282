//! Counts how much of a limited resource each caller holds, such as bytes or streams. [`CallerUsage`] only counts, and
//! [`Budget`] also enforces a limit.

use bytes::Bytes;
use hashbrown::HashMap;
use parking_lot::Mutex;
use std::hash::Hash;
use std::sync::Arc;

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

/// A limited resource that callers share. Clones share the usage.
#[derive(Clone, Debug)]
pub struct Budget<C> {
    limit: Limit,
    usage: Arc<Mutex<CallerUsage<C>>>,
}

#[derive(Copy, Clone, Debug)]
enum Limit {
    Shared(usize),
    PerCaller(usize),
}

/// A part of a [`Budget`], which is released when this value is dropped.
#[derive(Debug)]
pub struct Charge<C: Clone + Eq + Hash> {
    usage: Arc<Mutex<CallerUsage<C>>>,
    caller: C,
    amount: usize,
}

impl<C: Clone + Eq + Hash> Budget<C> {
    /// Creates a budget in which each caller stays [within its share](CallerUsage::add_within_share) of `limit`.
    pub fn shared(limit: usize) -> Self {
        Self { limit: Limit::Shared(limit), usage: Arc::default() }
    }

    /// Creates a budget in which each caller may hold `limit`, whatever the others hold.
    pub fn per_caller(limit: usize) -> Self {
        Self { limit: Limit::PerCaller(limit), usage: Arc::default() }
    }

    /// Charges an amount to a caller. Returns `None` if the caller may not hold that much.
    pub fn charge(&self, caller: C, amount: usize) -> Option<Charge<C>> {
        let mut usage = self.usage.lock();
        let fits = match self.limit {
            Limit::Shared(limit) => usage.is_within_share(&caller, amount, limit),
            Limit::PerCaller(limit) => usage.held_by(&caller).saturating_add(amount) <= limit,
        };
        if !fits {
            return None;
        }
        usage.add(&caller, amount);
        Some(Charge { usage: Arc::clone(&self.usage), caller, amount })
    }
}

impl<C: Clone + Eq + Hash> Drop for Charge<C> {
    fn drop(&mut self) {
        self.usage.lock().remove(&self.caller, self.amount);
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
