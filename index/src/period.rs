//! The order in which the entries of registered engines are evicted when the index reaches its *cap*, the maximum
//! number of entries. A *producer* is the process that reports the blocks of an engine.
//!
//! A chain matches only from its beginning, so a block must stay at least as long as the blocks after it. Evicting by
//! the time of the report would do the opposite, since the beginning of a prompt is reported first. So the index
//! divides time into *periods*. It evicts the oldest period first, and within a period the deepest blocks first.
//!
//! A producer that names a period in a report promises that it has reported all preceding blocks in the same period.
//! Reporting them again also restores any blocks that the index has evicted.
//!
//! An entry stores its period as its last-seen time, with the bit `REGISTERED` set. Such a value is later than any real
//! time, so the entry never expires. It stays until it is evicted or its registration ends.

use serde::{Deserialize, Serialize};

/// Bit in the last-seen time of the entries that a registered engine has reported.
pub(crate) const REGISTERED: u64 = 1 << 63;
/// A period ends once engines have added `max_entries / PERIODS_PER_CAP` entries. More periods would cause more
/// traffic, because producers report the prompts in use again in each period.
const PERIODS_PER_CAP: u64 = 4;
/// A period with evictions ends after this many microseconds.
const MAX_PERIOD_WITH_EVICTIONS_US: u64 = 60_000_000;
/// The `period_us` of a delta that names no period. It is earlier than the start of any period.
const NO_PERIOD: u64 = 0;

/// The current period. Snapshots store this layout.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Period {
    /// Cluster time at which the period started, in microseconds. It identifies the period, and is never 0.
    pub start_us: u64,
    /// Number of entries that registered engines have added in this period.
    pub added: u64,
    /// True if the cap or a quota has evicted entries in this period.
    pub has_evictions: bool,
    /// Stored form of [`Period::last_full_us`], with 0 for `None`.
    pub full_us: u64,
}

impl Default for Period {
    fn default() -> Self {
        Self { start_us: NO_PERIOD + 1, added: 0, has_evictions: false, full_us: 0 }
    }
}

impl Period {
    /// Cluster time of the last eviction by the cap, in any period.
    pub fn last_full_us(&self) -> Option<u64> {
        (self.full_us != 0).then_some(self.full_us)
    }

    /// Starts the next period if it is due. `max_entries` is the cap, if there is one.
    pub(crate) fn advance(&mut self, time_us: u64, max_entries: Option<u64>) {
        let age_us = time_us.saturating_sub(self.start_us);
        let has_added_enough = max_entries.is_some_and(|cap| self.added >= cap.div_ceil(PERIODS_PER_CAP));
        let is_overdue = self.has_evictions && age_us >= MAX_PERIOD_WITH_EVICTIONS_US;
        // The start identifies a period, so the next period must start later.
        if (has_added_enough && age_us > 0) || is_overdue {
            *self = Self { start_us: time_us, full_us: self.full_us, ..Self::default() };
        }
    }
}

/// Returns the last-seen time for a registered engine's chain, which begins with the first block of a prompt.
/// `period_us` is the period that the delta names, or [`NO_PERIOD`].
pub(crate) fn chain_seen_us(period_us: u64, time_us: u64) -> u64 {
    if period_us == NO_PERIOD { REGISTERED | time_us } else { later_blocks_seen_us(period_us, time_us) }
}

/// Returns the last-seen time for a registered engine's blocks that continue a prompt. If the delta names no period,
/// the preceding blocks may be of any age, so these blocks are evicted first.
pub(crate) fn later_blocks_seen_us(period_us: u64, time_us: u64) -> u64 {
    // A producer can't postpone an eviction by naming a future period.
    REGISTERED | period_us.min(time_us)
}

/// Limits a last-seen time to `time_us`, and keeps its bit `REGISTERED`.
pub(crate) fn clamp_seen_us(seen_us: u64, time_us: u64) -> u64 {
    seen_us.min((seen_us & REGISTERED) | time_us)
}

/// True if an entry with this last-seen time was reported by a registered engine.
#[inline]
pub(crate) fn is_registered(seen_us: u64) -> bool {
    seen_us & REGISTERED != 0
}
