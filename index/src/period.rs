//! The order in which the entries of registered engines are evicted.
//!
//! A chain only matches from its beginning, so a block must stay at least as long as those after it. The time of a
//! report doesn't ensure that, since the beginning of a prompt is reported first. So the index divides time into
//! *periods*, and evicts by period, and within one the blocks with most tokens first. A producer that names a period in
//! a report promises to have reported all blocks before the new ones in the same period. This also restores those that
//! were evicted.
//!
//! The period is stored in place of the last-seen time, with the bit `REGISTERED`. That is later than any time, so
//! these entries never expire: their engine reports its evictions, and they are removed with its registration.

use serde::{Deserialize, Serialize};

/// Bit in the last-seen time of the entries that a registered engine has reported.
pub(crate) const REGISTERED: u64 = 1 << 63;
/// Periods in which engines add as many entries as the cap allows. Each one repeats the reports of the prompts in use.
const PERIODS_PER_CAP: u64 = 4;
/// Longest period in which entries were evicted, in microseconds.
const MAX_EVICTING_US: u64 = 60_000_000;

/// The current period.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Period {
    /// Cluster time of its start in microseconds, which identifies it. Never 0.
    pub start_us: u64,
    /// Entries that registered engines have added in it.
    pub added: u64,
    /// True if the cap or a quota has evicted entries in it.
    pub has_evictions: bool,
    /// Cluster time of the last eviction by the cap, in any period; 0 if there was none.
    pub full_us: u64,
}

impl Default for Period {
    fn default() -> Self {
        Self { start_us: 1, added: 0, has_evictions: false, full_us: 0 }
    }
}

impl Period {
    /// Starts the next period if it is due after a log entry, in which the cap or a quota may have evicted entries.
    pub(crate) fn advance(&mut self, time_us: u64, max_entries: u64, has_evictions: bool) {
        self.has_evictions |= has_evictions;
        let age_us = time_us.saturating_sub(self.start_us);
        let is_full = max_entries > 0 && self.added >= max_entries.div_ceil(PERIODS_PER_CAP);
        if is_full && age_us > 0 || self.has_evictions && age_us >= MAX_EVICTING_US {
            *self = Self { start_us: time_us, full_us: self.full_us, ..Self::default() };
        }
    }
}

/// Last-seen times for the whole chains and for the later blocks of a report that names a period, or 0. Without one,
/// nothing is known of the blocks before the later ones, so these are evicted first.
pub(crate) fn last_seen_us(period_us: u64, time_us: u64) -> (u64, u64) {
    let later = REGISTERED | period_us.min(time_us);
    (if period_us == 0 { REGISTERED | time_us } else { later }, later)
}
