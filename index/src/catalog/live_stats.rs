//! The stats of a replica from its latest heartbeat, for lookups. Any thread may set them.

use crate::delta::{Heartbeat, Stats};
use arc_swap::ArcSwapOption;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Stats outside the replicated state. Initially none.
#[derive(Default)]
pub(crate) struct LiveStats {
    heartbeat: ArcSwapOption<Heartbeat>,
    /// Its time in whole seconds, rounded up, and below that its pressure; 0 without stats.
    pressure: AtomicU64,
}

impl LiveStats {
    pub(crate) fn set(&self, heartbeat: Arc<Heartbeat>) {
        let packed = |stats: Stats| heartbeat.at_us.div_ceil(1_000_000) << 32 | u64::from(stats.pressure.to_bits());
        self.pressure.store(heartbeat.stats.map_or(0, packed), Ordering::Relaxed);
        self.heartbeat.store(Some(heartbeat));
    }

    /// Stats, and their time in microseconds.
    pub(crate) fn get(&self) -> Option<(Stats, u64)> {
        self.heartbeat.load().as_ref()?.timed_stats()
    }

    /// Pressure, and its time in microseconds, to the second. It reads one word.
    #[inline]
    pub(crate) fn pressure(&self) -> Option<(f32, u64)> {
        let packed = self.pressure.load(Ordering::Relaxed);
        (packed != 0).then(|| (f32::from_bits(packed as u32), (packed >> 32) * 1_000_000))
    }
}
