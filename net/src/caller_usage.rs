//! Counts how much of a limited resource each caller holds, such as bytes or streams. Each limit has its own rule for
//! whom to refuse.

use hashbrown::HashMap;
use std::hash::Hash;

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

    /// Adds an amount unless the caller would then hold more than is free of `limit` now, so one caller gets at most
    /// half. Returns true if it was added.
    pub fn add_within_share(&mut self, caller: &C, amount: usize, limit: usize) -> bool {
        let fits = self.held_by(caller).saturating_add(amount) <= limit.saturating_sub(self.total);
        if fits {
            self.add(caller, amount);
        }
        fits
    }

    /// Removes an amount, but not more than the caller holds.
    pub fn remove(&mut self, caller: &C, amount: usize) {
        let Some(held) = self.by_caller.get_mut(caller) else { return };
        let amount = amount.min(*held);
        (*held, self.total) = (*held - amount, self.total - amount);
        if *held == 0 {
            self.by_caller.remove(caller);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_caller_leaves_a_share_for_the_next() {
        let mut caller_usage = CallerUsage::default();
        let shares =
            ["a", "b", "c"].map(|caller| (0..).take_while(|_| caller_usage.add_within_share(&caller, 1, 32)).count());
        assert_eq!((shares, caller_usage.total(), caller_usage.largest()), ([16, 8, 4], 28, Some((&"a", 16))));
        ["a", "b", "c"].iter().for_each(|caller| caller_usage.remove(caller, 16));
        assert_eq!((caller_usage.total(), caller_usage.largest()), (0, None));
    }
}
