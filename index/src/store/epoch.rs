//! Epoch-based reclamation. A reader publishes the current epoch in a slot while it reads, and clears the slot
//! afterwards. Memory that was retired in epoch `e` is reused once no slot holds `e` or less. The writer never
//! waits: a stalled reader only delays the reuse of memory.

use crate::store::atomic_word::AtomicWord;
#[cfg(loom)]
use loom::sync::atomic::fence;
#[cfg(not(loom))]
use std::sync::atomic::fence;
use std::sync::atomic::{AtomicU64, Ordering};

/// Readers that can be pinned at the same time; further ones spin until a slot is free.
const SLOTS: usize = 256;
/// Value of a slot without a reader. Epochs start at 1.
const UNPINNED: u64 = 0;

/// Reader slot on a cache line of its own: the epoch in which its reader was pinned, or [`UNPINNED`].
#[repr(align(64))]
struct ReaderSlot<W>(W);

/// Global epoch and the slots of all readers. `W` lets tests substitute the atomics of loom.
pub(crate) struct Readers<W = AtomicU64> {
    /// Current epoch, from 1. Only the writer advances it.
    epoch: W,
    slots: Box<[ReaderSlot<W>]>,
    /// Highest slot that was ever used, plus one. The writer scans only this many slots.
    used_slots: W,
}

/// Guard of a pinned reader. Unpins on drop.
pub(crate) struct PinGuard<'r, W: AtomicWord = AtomicU64> {
    slot: &'r ReaderSlot<W>,
}

impl<W: AtomicWord> Drop for PinGuard<'_, W> {
    fn drop(&mut self) {
        self.slot.0.store(UNPINNED, Ordering::Release);
    }
}

impl<W: AtomicWord> Readers<W> {
    /// Creates the given number of slots, but at least one.
    pub(crate) fn with_slots(slots: usize) -> Self {
        let slots = (0..slots.max(1)).map(|_| ReaderSlot(W::new(UNPINNED))).collect();
        Self { epoch: W::new(1), slots, used_slots: W::new(0) }
    }

    /// Pins a reader: until the guard is dropped, no memory that it can find is reused. `hint` is the slot to try
    /// first; threads with different hints don't contend.
    #[inline]
    pub(crate) fn pin(&self, hint: usize) -> PinGuard<'_, W> {
        let mut candidate = hint;
        loop {
            let index = candidate % self.slots.len();
            self.raise_used_slots(index as u64 + 1);
            let slot = &self.slots[index];
            let epoch = self.epoch.load(Ordering::Acquire);
            // Sequentially consistent: either the writer's `advance` sees this slot, or the reader sees everything that
            // the writer made unreachable before that `advance`.
            if slot.0.compare_swap(UNPINNED, epoch) {
                fence_after_swap();
                return PinGuard { slot };
            }
            candidate = candidate.wrapping_add(1);
        }
    }

    /// Raises `used_slots` to at least `count`.
    #[inline]
    fn raise_used_slots(&self, count: u64) {
        let mut used_slots = self.used_slots.load(Ordering::Relaxed);
        while used_slots < count && !self.used_slots.compare_swap(used_slots, count) {
            used_slots = self.used_slots.load(Ordering::Relaxed);
        }
    }

    /// Current epoch, in which the writer retires what it has just made unreachable.
    pub(crate) fn current(&self) -> u64 {
        self.epoch.load(Ordering::Relaxed)
    }

    /// Advances the epoch, and returns the oldest pinned epoch, or the new epoch if no reader is pinned. Memory that
    /// was retired before the returned epoch can be reused. Only the writer may call it.
    pub(crate) fn advance(&self) -> u64 {
        let epoch = self.epoch.load(Ordering::Relaxed) + 1;
        self.epoch.store(epoch, Ordering::SeqCst);
        // Pairs with the fence in `pin`.
        fence(Ordering::SeqCst);
        let used_slots = self.used_slots.load(Ordering::SeqCst);
        let pinned = self.slots.iter().take(used_slots as usize).map(|slot| slot.0.load(Ordering::SeqCst));
        pinned.filter(|&epoch_of_reader| epoch_of_reader != UNPINNED).min().unwrap_or(epoch)
    }
}

/// Sequentially consistent fence after a compare-and-swap with that ordering. On x86-64 the locked instruction
/// already is a full barrier, so only the compiler must be kept from reordering; a second instruction would double
/// the cost.
#[inline]
fn fence_after_swap() {
    #[cfg(all(target_arch = "x86_64", not(any(loom, miri))))]
    std::sync::atomic::compiler_fence(Ordering::SeqCst);
    #[cfg(not(all(target_arch = "x86_64", not(any(loom, miri)))))]
    fence(Ordering::SeqCst);
}

impl Readers {
    pub(crate) fn new() -> Self {
        Self::with_slots(SLOTS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pinned_reader_delays_reclamation() {
        let readers = Readers::new();
        let early_reader = readers.pin(3);
        let first_epoch = readers.current();
        assert_eq!(readers.advance(), first_epoch);

        let _late_reader = readers.pin(3);
        drop(early_reader);
        assert_eq!(readers.advance(), first_epoch + 1);
    }

    #[test]
    fn readers_with_the_same_hint_can_use_every_slot() {
        let readers = Readers::new();
        drop([readers.pin(3), readers.pin(3)]);
        // `pin` would spin forever if it missed a free or released slot.
        let guards: Vec<_> = (0..SLOTS).map(|_| readers.pin(250)).collect();
        assert_eq!(guards.len(), SLOTS);
    }
}
