//! A 64-bit atomic word as a trait, so that the lock-free protocols run on std's atomics and on those of the model
//! checker loom.

use std::sync::atomic::{AtomicU64, Ordering};

/// 64-bit atomic word.
pub(crate) trait AtomicWord {
    fn new(value: u64) -> Self;
    fn load(&self, order: Ordering) -> u64;
    fn store(&self, value: u64, order: Ordering);
    /// Compare-and-swap. Returns false if the value wasn't `old`. The ordering is `SeqCst`, or `Relaxed` on failure.
    fn compare_swap(&self, old: u64, new: u64) -> bool;
}

impl AtomicWord for AtomicU64 {
    #[inline]
    fn new(value: u64) -> Self {
        AtomicU64::new(value)
    }

    #[inline]
    fn load(&self, order: Ordering) -> u64 {
        AtomicU64::load(self, order)
    }

    #[inline]
    fn store(&self, value: u64, order: Ordering) {
        AtomicU64::store(self, value, order);
    }

    #[inline]
    fn compare_swap(&self, old: u64, new: u64) -> bool {
        self.compare_exchange(old, new, Ordering::SeqCst, Ordering::Relaxed).is_ok()
    }
}
