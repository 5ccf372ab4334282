//! Cluster time: the clock by which entries expire.
//!
//! The leader's [`ClusterTimeSource`] gives commands their timestamps; each node's [`ClusterClock`] returns the current time
//! for lookups. Between timestamps both follow the monotonic clock, so that a wrong or jumping wall clock expires
//! nothing. The clocks of the machine are passed as arguments, in microseconds; the monotonic one may start anywhere.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

/// Cluster time is corrected towards the wall clock by at most one part in this many of the time passed.
const SLEW_PARTS: u64 = 100;

/// Clock for the timestamps of commands.
///
/// On a follower it is set to the applied timestamps. On the leader it runs by itself, and is slowly corrected
/// towards the wall clock.
#[derive(Clone, Debug, Default)]
pub struct ClusterTimeSource {
    /// Cluster time at `mono_us`.
    time_us: u64,
    mono_us: u64,
    /// Monotonic time not yet used for a correction. It limits the next one.
    unslewed_us: u64,
    leads: bool,
    /// True from the election until the median wall clock is known.
    may_step: bool,
}

impl ClusterTimeSource {
    /// Creates a clock that continues from the timestamp of the loaded state (0 if it is empty).
    pub fn new(stamp_us: u64, mono_us: u64) -> ClusterTimeSource {
        ClusterTimeSource { time_us: stamp_us, mono_us, ..ClusterTimeSource::default() }
    }

    /// Makes this node the leader. `median_us` is the [`median_wall_us`] of a quorum, if it is known already; it can
    /// only move the time forward.
    pub fn elected(&mut self, median_us: Option<u64>, mono_us: u64) {
        self.leads = true;
        self.may_step = true;
        self.time_us = self.advance(mono_us);
        self.unslewed_us = 0;
        if let Some(median_us) = median_us {
            self.median(median_us, mono_us);
        }
    }

    /// Sets the median wall clock after an election. Only the first call per election has an effect.
    pub fn median(&mut self, median_us: u64, mono_us: u64) {
        self.time_us = self.advance(mono_us);
        if self.leads && self.may_step {
            self.may_step = false;
            self.time_us = self.time_us.max(median_us);
        }
    }

    /// True if the median wall clock is needed: after an election, until it is set.
    pub fn wants_median(&self) -> bool {
        self.leads && self.may_step
    }

    /// Returns the timestamp for a command that is proposed now. It never decreases while this node is the leader.
    pub fn stamp(&mut self, wall_us: u64, mono_us: u64) -> u64 {
        let free = self.advance(mono_us);
        let most = self.unslewed_us / SLEW_PARTS;
        self.unslewed_us %= SLEW_PARTS;
        let slewed = wall_us.clamp(free.saturating_sub(most), free.saturating_add(most));
        self.time_us = self.time_us.max(slewed);
        self.time_us
    }

    /// Advances `mono_us` and returns the uncorrected cluster time.
    fn advance(&mut self, mono_us: u64) -> u64 {
        let passed = mono_us.saturating_sub(self.mono_us);
        self.mono_us += passed;
        self.unslewed_us = self.unslewed_us.saturating_add(passed);
        self.time_us.saturating_add(passed)
    }
}

/// Median of the wall clocks, if there are enough for a quorum of `voters`. Of the two middle values it takes the
/// lower one: expiring entries too late does less harm.
pub fn median_wall_us(walls_us: &[u64], voters: usize) -> Option<u64> {
    if walls_us.is_empty() || walls_us.len() < crate::member::quorum(voters) {
        return None;
    }
    let mut sorted = walls_us.to_vec();
    sorted.sort_unstable();
    sorted.get((sorted.len() - 1) / 2).copied()
}

/// Current cluster time for lookups: the last applied timestamp plus the time since then. Lock-free, with one writer
/// (the apply thread) and any number of readers. It never runs backwards.
#[derive(Debug, Default)]
pub struct ClusterClock {
    /// Last applied timestamp minus the monotonic clock at that time.
    offset_us: AtomicI64,
    /// Highest time returned so far.
    highest_us: AtomicU64,
}

impl ClusterClock {
    /// Records the timestamp of an applied command.
    pub fn applied(&self, stamp_us: u64, mono_us: u64) {
        self.offset_us.store(stamp_us.wrapping_sub(mono_us).cast_signed(), Ordering::Relaxed);
        self.highest_us.fetch_max(stamp_us, Ordering::Relaxed);
    }

    /// Current cluster time.
    pub fn now_us(&self, mono_us: u64) -> u64 {
        let candidate = mono_us.wrapping_add_signed(self.offset_us.load(Ordering::Relaxed));
        let highest = self.highest_us.load(Ordering::Relaxed);
        if candidate <= highest {
            return highest;
        }
        self.highest_us.fetch_max(candidate, Ordering::Relaxed).max(candidate)
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests;
