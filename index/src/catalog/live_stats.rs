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
    /// The heartbeat's pressure and time in one word, so that ranking needs only one load.
    packed_pressure: AtomicU64,
}

impl LiveStats {
    pub(crate) fn set(&self, heartbeat: Arc<Heartbeat>) {
        self.packed_pressure.store(pack(&heartbeat), Ordering::Relaxed);
        self.heartbeat.store(Some(heartbeat));
    }

    /// Returns the stats of the latest heartbeat.
    pub(crate) fn get(&self) -> Option<TimedStats> {
        self.heartbeat.load().as_ref()?.timed_stats()
    }

    /// Returns the pressure of the latest heartbeat. Its time is rounded up to a whole second.
    #[inline]
    pub(crate) fn pressure(&self) -> Option<TimedPressure> {
        unpack(self.packed_pressure.load(Ordering::Relaxed))
    }
}

/// Packs the time in seconds into the upper half of a word, and the bits of the pressure into the lower half.
fn pack(heartbeat: &Heartbeat) -> u64 {
    let Some(stats) = &heartbeat.stats else { return NO_PRESSURE };
    let seconds = heartbeat.at_us.div_ceil(MICROS_PER_SECOND);
    (seconds << u32::BITS) | u64::from(stats.pressure.to_bits())
}

#[inline]
fn unpack(packed: u64) -> Option<TimedPressure> {
    if packed == NO_PRESSURE {
        return None;
    }
    let seconds = packed >> u32::BITS;
    Some(TimedPressure { pressure: f32::from_bits(packed as u32), at_us: seconds * MICROS_PER_SECOND })
}
