//! A model of a replica's cache, which estimates when tokens were evicted and whether a larger cache would have kept
//! them.
//!
//! An LRU cache holds a token if fewer distinct tokens than its capacity have been used since (Mattson et al.,
//! "Evaluation Techniques for Storage Hierarchies"). The model counts these tokens by the period of their last use.

use std::collections::VecDeque;

/// Periods for each capacity of tokens, and the number of capacities that are kept.
const PERIODS_PER_CAPACITY: u64 = 32;
const KEPT_CAPACITIES: u64 = 4;
/// Maximum number of periods. Above the limit, the smallest period is merged into the previous period.
const MAX_PERIODS: usize = 192;

/// The tokens that a replica has used, the least recently used first.
#[derive(Default)]
pub(super) struct CacheModel {
    periods: VecDeque<Period>,
    capacity: u64,
}

struct Period {
    start_us: u64,
    tokens: u64,
    /// When the later periods first filled the cache.
    evicted_us: Option<u64>,
}

impl CacheModel {
    /// Records that tokens were used now.
    pub(super) fn add(&mut self, now_us: u64, tokens: u32, capacity: u32) {
        self.capacity = capacity.into();
        if let Some(current) = self.periods.back_mut()
            && (current.tokens <= self.capacity / PERIODS_PER_CAPACITY || now_us <= current.start_us)
        {
            current.tokens += u64::from(tokens);
            return;
        }
        self.periods.push_back(Period { start_us: now_us, tokens: tokens.into(), evicted_us: None });
        let mut newer = 0;
        let mut kept = 0;
        for period in self.periods.iter_mut().rev() {
            kept += usize::from(newer <= KEPT_CAPACITIES * self.capacity);
            newer += period.tokens;
            if newer > self.capacity {
                period.evicted_us.get_or_insert(now_us);
            }
        }
        self.periods.drain(..self.periods.len() - kept);
        if self.periods.len() > MAX_PERIODS
            && let Some(smallest) = (1..MAX_PERIODS).min_by_key(|at| self.periods[*at].tokens)
            && let Some(removed) = self.periods.remove(smallest)
        {
            self.periods[smallest - 1].tokens += removed.tokens;
        }
    }

    /// Removes tokens that were last used at a time, before they are added again.
    pub(super) fn remove(&mut self, used_us: u64, tokens: u32) {
        if let Some(at) = self.period_of(used_us) {
            self.periods[at].tokens = self.periods[at].tokens.saturating_sub(tokens.into());
        }
    }

    /// When the tokens that were last used at a time were evicted; `None` if the model doesn't explain that.
    pub(super) fn evicted_us(&self, used_us: u64) -> Option<u64> {
        self.periods[self.period_of(used_us)?].evicted_us
    }

    /// True if twice the capacity would have kept evicted tokens that were last used at a time. It wouldn't if they
    /// were lost in a cache that was half empty, as after a restart.
    pub(super) fn fits_twice(&self, used_us: u64) -> bool {
        let Some(at) = self.period_of(used_us) else { return false };
        let used_since: u64 = self.periods.range(at..).map(|period| period.tokens).sum();
        (self.capacity / 2..=2 * self.capacity).contains(&used_since)
    }

    fn period_of(&self, used_us: u64) -> Option<usize> {
        self.periods.partition_point(|period| period.start_us <= used_us).checked_sub(1)
    }
}
