//! Visits all [slabs](crate::store::slab) by number while the store changes between the visits. Unlike a snapshot, a
//! cursor copies nothing and isn't registered in the store, so any number of cursors cost the writer nothing.
//!
//! Splits and merges move keys to slabs that a cursor may have passed. The store records the latest moves, and a cursor
//! visits such slabs again. An entry that exists throughout is therefore visited at least once.
//!
//! The [spans](crate::store::span) of a slab are sorted by the *slot* that identifies the replica, see
//! [`crate::store`].

use crate::store::Store;
use crate::store::table::SharedStore;
use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Weak};

/// Moves that are retained: 128 KiB. Tests reach the limit sooner.
const MAX_MOVES: usize = if cfg!(test) { 16 } else { 16_384 };

/// Keys have moved between the slabs with these numbers.
#[derive(Copy, Clone)]
struct KeyMove {
    source: u32,
    target: u32,
}

/// A visit to the spans of a slab.
#[derive(Copy, Clone)]
pub(crate) struct SlabVisit {
    /// Number of the slab, which may be free.
    pub(crate) slab: u32,
    /// The spans of lower replica slots were already visited.
    pub(crate) first_slot: u32,
}

/// The latest moves of keys between slabs.
#[derive(Default)]
pub(super) struct KeyMoves {
    /// Oldest first.
    latest: VecDeque<KeyMove>,
    /// Number of all moves so far.
    count: u64,
}

impl KeyMoves {
    /// Records that some or all keys of the slab `source` are now in the slab `target`.
    pub(super) fn record(&mut self, source: u32, target: u32) {
        if self.latest.len() == MAX_MOVES {
            self.latest.pop_front();
        }
        self.latest.push_back(KeyMove { source, target });
        self.count += 1;
    }

    /// Position in `latest` of the move after the first `seen` moves; `None` if it is no longer retained.
    fn position_after(&self, seen: u64) -> Option<usize> {
        let unseen = usize::try_from(self.count.checked_sub(seen)?).ok()?;
        self.latest.len().checked_sub(unseen)
    }
}

/// The slabs that are still to be visited. A new cursor begins at its first [`SlabCursor::follow_moves`].
#[derive(Default)]
pub(crate) struct SlabCursor {
    /// Store that the slab numbers refer to.
    store: Weak<SharedStore>,
    /// Number of the store's moves that the cursor has followed.
    seen_moves: u64,
    /// Numbers that the cursor hasn't reached.
    ahead: Range<u32>,
    /// Other slabs that have received keys from unvisited slabs.
    targets: BTreeSet<u32>,
    /// The remainder of an interrupted visit.
    interrupted: Option<SlabVisit>,
}

impl SlabCursor {
    /// Accounts for the keys that have moved since the last call. Call it before further visits whenever the store may
    /// have changed. The cursor starts over if the moves are no longer retained, or if this is another store.
    pub(crate) fn follow_moves(&mut self, store: &Store) {
        let shared = Arc::downgrade(&store.shared);
        match store.moves.position_after(self.seen_moves) {
            Some(first) if self.store.ptr_eq(&shared) => {
                for &KeyMove { source, target } in store.moves.latest.range(first..) {
                    self.follow_move(source, target);
                }
            }
            _ => *self = Self { store: shared, ahead: 0..store.slab_end(), ..Self::default() },
        }
        self.seen_moves = store.moves.count;
    }

    fn follow_move(&mut self, source: u32, target: u32) {
        let is_interrupted = self.interrupted.is_some_and(|visit| visit.slab == source);
        let is_unvisited = is_interrupted || self.ahead.contains(&source) || self.targets.contains(&source);
        if is_unvisited && !self.ahead.contains(&target) {
            self.targets.insert(target);
        }
    }

    /// Returns the next visit, or `None` if all slabs were visited.
    pub(crate) fn next_visit(&mut self) -> Option<SlabVisit> {
        if self.interrupted.is_some() {
            return self.interrupted.take();
        }
        let slab = self.targets.pop_first().or_else(|| self.ahead.next())?;
        Some(SlabVisit { slab, first_slot: 0 })
    }

    /// Interrupts the visit of a slab. The next visit continues with the replica in `slot`. A position couldn't mark
    /// the progress, because compaction changes positions.
    pub(crate) fn interrupt(&mut self, slab: u32, slot: u32) {
        self.interrupted = Some(SlabVisit { slab, first_slot: slot });
    }
}
