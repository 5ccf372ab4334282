//! A sequence lock around the pressure (the load) of a replica and its time, so that lookups needn't load all stats.
//! Readers never wait: a reader that finds a change in progress reads the stats instead.

use crate::store::atomic_word::AtomicWord;
use std::sync::atomic::{AtomicU64, Ordering};

/// Set if the replica has stats.
const HAS_STATS: u64 = 1 << 32;
/// Set while the writer changes the cell. Never set together with [`HAS_STATS`].
const IS_CHANGING: u64 = 1 << 33;
/// Lowest bit of the version, which is above the flags.
const VERSION_STEP: u64 = 1 << 34;
const VERSION_MASK: u64 = !(VERSION_STEP - 1);

/// Holds an optional [`TimedPressure`], initially `None`. `W` differs from the default only in tests with loom.
pub(crate) struct PressureCell<W = AtomicU64> {
    /// Version and flags; the lower half is the pressure.
    state: W,
    at_us: W,
}

#[derive(Copy, Clone, Debug, PartialEq)]
pub(crate) struct TimedPressure {
    pub(crate) pressure: f32,
    /// Cluster time of the report in microseconds.
    pub(crate) at_us: u64,
}

/// Result of reading the cell.
#[derive(Copy, Clone, Debug, PartialEq)]
pub(crate) enum PressureReading {
    /// The replica has no stats.
    None,
    /// The pressure in the replica's latest stats.
    Reported(TimedPressure),
    /// The writer is changing the cell. Read the stats instead.
    Changing,
}

impl<W: AtomicWord> Default for PressureCell<W> {
    fn default() -> Self {
        Self { state: W::new(0), at_us: W::new(0) }
    }
}

impl<W: AtomicWord> PressureCell<W> {
    #[inline]
    pub(crate) fn read(&self) -> PressureReading {
        let state = self.state.load(Ordering::Acquire);
        if state & HAS_STATS == 0 {
            return if state & IS_CHANGING == 0 { PressureReading::None } else { PressureReading::Changing };
        }
        // Acquire: a reader that sees a later time also sees below that `state` has changed.
        let at_us = self.at_us.load(Ordering::Acquire);
        if self.state.load(Ordering::Relaxed) != state {
            return PressureReading::Changing;
        }
        PressureReading::Reported(TimedPressure { pressure: f32::from_bits(state as u32), at_us })
    }

    /// Sets the pressure and its time, or none. Only for the writer.
    pub(crate) fn set(&self, new: Option<TimedPressure>) {
        let version = self.state.load(Ordering::Relaxed).wrapping_add(VERSION_STEP) & VERSION_MASK;
        let state = match new {
            Some(TimedPressure { pressure, at_us }) => {
                self.state.store(version | IS_CHANGING, Ordering::Relaxed);
                // Release: pairs with the load of `at_us` in `read`.
                self.at_us.store(at_us, Ordering::Release);
                version | HAS_STATS | u64::from(pressure.to_bits())
            }
            None => version,
        };
        self.state.store(state, Ordering::Release);
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn reads_what_was_set() {
        let pressure = <PressureCell>::default();
        assert_eq!(pressure.read(), PressureReading::None);
        for (value, at_us) in [(0.5, 7), (-0.0, u64::MAX), (f32::INFINITY, 0)] {
            pressure.set(Some(TimedPressure { pressure: value, at_us }));
            assert_eq!(pressure.read(), PressureReading::Reported(TimedPressure { pressure: value, at_us }));
        }
        pressure.set(None);
        assert_eq!(pressure.read(), PressureReading::None);
    }
}
