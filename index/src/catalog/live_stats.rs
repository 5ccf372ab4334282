//! The stats of a replica from its latest heartbeat, for lookups. Any thread may set them.
//!
//! The pressure and the full stats are stored independently, so they may come from different heartbeats. Each has its
//! own time, so a reader needs no ordering between them.

use crate::catalog::pressure_cell::TimedPressure;
use crate::delta::{Heartbeat, TimedStats};
use arc_swap::ArcSwapOption;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

const MICROS_PER_SECOND: u64 = 1_000_000;
/// Value of the packed pressure if there are no stats. No heartbeat has this value, because its time is after 1970.
const NO_PRESSURE: u64 = 0;

/// Stats outside the replicated state. Initially none.
#[derive(Default)]
pub(crate) struct LiveStats {
    heartbeat: ArcSwapOption<Heartbeat>,
    /// The heartbeat's time in seconds (upper half) and its pressure (lower half), so that ranking needs only one load.
    pressure: AtomicU64,
}

impl LiveStats {
    pub(crate) fn set(&self, heartbeat: Arc<Heartbeat>) {
        let seconds = heartbeat.at_us.div_ceil(MICROS_PER_SECOND);
        let packed = match heartbeat.stats {
            Some(stats) => (seconds << u32::BITS) | u64::from(stats.pressure.to_bits()),
            None => NO_PRESSURE,
        };
        self.pressure.store(packed, Ordering::Relaxed);
        self.heartbeat.store(Some(heartbeat));
    }

    /// Returns the stats of the latest heartbeat.
    pub(crate) fn get(&self) -> Option<TimedStats> {
        self.heartbeat.load().as_ref()?.timed_stats()
    }

    /// Returns the pressure of the latest heartbeat. Its time is rounded up to a whole second.
    #[inline]
    pub(crate) fn pressure(&self) -> Option<TimedPressure> {
        let packed = self.pressure.load(Ordering::Relaxed);
        if packed == NO_PRESSURE {
            return None;
        }
        let seconds = packed >> u32::BITS;
        Some(TimedPressure { pressure: f32::from_bits(packed as u32), at_us: seconds * MICROS_PER_SECOND })
    }
}
