//! Stores the entries of the index. Logically a map from (partition, hash, replica) to an entry: last-seen time,
//! token count, tier, access count. Physically, neighbouring blocks of a chain lie side by side:
//!
//! ```text
//! chunk   2 MiB of memory, cut into granules of 64 bytes
//!         +--------+--------+------------+------+---------------+------
//!         |  slab  |  slab  | span array | free | table buckets | ...
//!         +--------+--------+------------+------+---------------+------
//!
//! slab    up to 255 hashes of one partition
//!         +--------+--------+--------+--------+--------+--------+
//!         | header | hash 0 | hash 1 | hash 2 | hash 3 | hash 4 |    0 to 4 are positions
//!         +--------+--------+--------+--------+--------+--------+
//!
//! spans            [--------- replica A, seen at 12:00 ---------]    positions 0..5
//!                  [- replica B, seen at 12:05 -]                    positions 0..3
//! ```
//!
//! - A **slab** holds the hashes. They are appended and never changed.
//! - A **span** says that one replica holds a range of positions of a slab, and since when.
//! - A **key** is a hash in a partition. It has one position in one slab; the **table** finds it.
//! - A **replica slot** is the number by which spans name a replica of a (tenant, model).
//!
//! One thread, the writer, owns [`Store`]. Readers use [`SharedStore`], take no lock and never wait:
//!
//! 1. A reader pins the current epoch (`epoch`).
//! 2. It finds the first hash of a chain in the table, compares the next hashes with the slab's and reads the spans
//!    (`chain_lookup`).
//! 3. The writer changes a published span by storing one word, or writes a copy and publishes its address (`update`).
//! 4. Replaced memory is reused once no reader is pinned that could still find it (epoch-based reclamation).
//!
//! Files, from the bottom up: `memory` (the only unsafe code), `allocator`, `epoch`, `table`, `slab`, `span`,
//! `slab_directory` (the writer's record of each slab), `insert`, `update`, `merge_slabs`, `split_slabs`, `preimages`
//! (slabs as they were when a snapshot began), `token_changes`, `slab_cursor` (the progress of a listing). Counting,
//! expiry and eviction are in `apply`.

mod allocator;
pub(crate) mod atomic_word;
pub(crate) mod chain_lookup;
mod epoch;
mod eviction_rank;
mod free_ids;
mod hash_list;
mod insert;
#[expect(
    unsafe_code,
    reason = "memory shared by the writer and lock-free readers; the other modules use its safe interface"
)]
mod memory;
mod merge_slabs;
#[cfg(all(test, loom))]
mod models;
mod pending_spans;
mod preimages;
mod slab;
mod slab_cursor;
mod slab_directory;
pub(crate) mod span;
mod span_list;
mod split_slabs;
mod table;
#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests;
pub(crate) mod token_changes;
mod update;
pub(crate) mod work_limit;

pub(crate) use eviction_rank::{EvictionRank, FirstEntry};
pub(crate) use hash_list::HashList;
pub(crate) use insert::{ChainTail, OwnerIds};
pub(crate) use preimages::{Preimages, SlabImage};
pub(crate) use slab::HashBytes;
pub(crate) use slab_cursor::SlabCursor;
pub(crate) use span::{REPLICA_SLOT_BITS, Span, reported_tier};
pub(crate) use span_list::{Block, EntryAttributes};
pub(crate) use table::SharedStore;
pub(crate) use update::SlabEdit;

use allocator::Allocator;
use pending_spans::PendingSpans;
use slab::Slab;
use slab_cursor::KeyMoves;
use slab_directory::{SlabDirectory, SlabRecord};
use std::collections::VecDeque;
use std::sync::Arc;
use table::{KEY_BYTES, TableWriter};
use token_changes::TokenChanges;

/// Granules of retired memory above which a change frees it at once, instead of at the end of the log entry: 1 MiB. A
/// log entry may change a slab with many spans thousands of times, and each change can retire 2 MiB.
const MAX_RETIRED_GRANULES: u64 = 1 << 14;

/// Memory of a slab in its directory and in the heaps that order slabs, on average.
const SLAB_RECORD_BYTES: u64 = 64;
/// Number of hashes that the prefetching of table buckets is ahead.
const PREFETCH_AHEAD: usize = 4;

/// All entries, with what only the writer needs.
pub(crate) struct Store {
    shared: Arc<SharedStore>,
    allocator: Allocator,
    keys: TableWriter,
    slabs: SlabDirectory,
    /// Slabs merged into others since the last [`SlabEdit`] reported it.
    merged: u32,
    /// The latest splits and merges, for listings.
    moves: KeyMoves,
    /// Retired memory that readers may still use: the epoch of its retirement, first granule, number of granules.
    retired_memory: VecDeque<(u64, (u32, u32))>,
    /// Sum of these numbers of granules.
    retired_granules: u64,
    retired: Vec<(u32, u32)>,
    pending: PendingSpans,
    /// True while entries are removed to free memory. A slab is then compacted after it has lost an eighth, not two
    /// thirds.
    pub(crate) compacts_early: bool,
    /// Pre-images for the snapshot in progress.
    pub(crate) preimages: Option<Preimages>,
    /// Token counts of the latest changes. The caller clears them when it counts a [`SlabEdit`].
    pub(crate) token_changes: TokenChanges,
    old: Vec<Span>,
    new: Vec<Span>,
    hashes: Vec<u64>,
}

impl Store {
    pub(crate) fn new(shared: Arc<SharedStore>) -> Self {
        Self {
            shared,
            allocator: Allocator::new(),
            keys: TableWriter::new(),
            slabs: SlabDirectory::default(),
            merged: 0,
            moves: KeyMoves::default(),
            retired_memory: VecDeque::new(),
            retired_granules: 0,
            retired: Vec::new(),
            pending: PendingSpans::default(),
            compacts_early: false,
            preimages: None,
            token_changes: TokenChanges::default(),
            old: Vec::new(),
            new: Vec::new(),
            hashes: Vec::new(),
        }
    }

    /// Memory of the entries in bytes, without free memory that the allocator keeps. The table counts with its average
    /// load, because it grows in steps and doesn't shrink when a few keys are removed.
    pub(crate) fn bytes(&self) -> u64 {
        let granules =
            self.allocator.used_granules().saturating_sub(self.retired_granules + self.shared.table.granules());
        granules * memory::LINE_BYTES as u64 + self.keys.total() * KEY_BYTES + self.slabs.len() * SLAB_RECORD_BYTES
    }

    /// The part of [`Store::bytes`] that belongs to a domain.
    pub(crate) fn bytes_of(&self, domain: u64) -> u64 {
        self.slabs.bytes_of(domain)
    }

    /// Updates [`Store::bytes_of`] after a change of a slab.
    fn count_bytes(&mut self, slab_number: u32) {
        let Some(slab) = self.slab(slab_number) else { return };
        let shape = slab.shape();
        let mut granules = self.allocator.rounded(slab::granules(shape.capacity, shape.width));
        let (span_array, spans) = slab.spans_word();
        if span_array != 0 {
            granules += self.allocator.rounded(update::array_granules(spans));
        }
        let key_bytes = u64::from(shape.used) * KEY_BYTES;
        let bytes = u64::from(granules) * memory::LINE_BYTES as u64 + key_bytes + SLAB_RECORD_BYTES;
        self.slabs.set_bytes(slab_number, u32::try_from(bytes).unwrap_or(u32::MAX));
    }

    /// Upper bound of the slab numbers in use; some below it may be free.
    pub(crate) fn slab_end(&self) -> u32 {
        self.slabs.end()
    }

    /// Partition of a slab; `None` if no slab has this number.
    pub(crate) fn partition_of(&self, slab_number: u32) -> Option<u32> {
        self.record(slab_number).map(|record| record.partition)
    }

    fn record(&self, slab_number: u32) -> Option<&SlabRecord> {
        self.slabs.get(slab_number)
    }

    /// True if the slab exists and its partition belongs to the domain.
    fn is_in_domain(&self, slab_number: u32, domain: u64) -> bool {
        self.record(slab_number).is_some_and(|record| self.slabs.domain(record) == domain)
    }

    fn slab(&self, slab_number: u32) -> Option<Slab<'_>> {
        self.record(slab_number).map(|record| Slab::at(&self.shared.memory, record.granule))
    }

    /// Hashes in these ranges of a slab's positions.
    pub(crate) fn hashes_in(&self, slab_number: u32, ranges: &[(u32, u32)]) -> Option<HashList> {
        self.slab(slab_number).map(|slab| HashList::of_slab(&slab, ranges))
    }

    /// Width of a slab's hashes in bytes.
    fn width_of(&self, slab_number: u32) -> u64 {
        self.slab(slab_number).map_or(0, |slab| u64::from(slab.shape().width))
    }

    /// Finds a key: its slab and position.
    pub(crate) fn find(&self, domain: u64, partition: u64, hash: &[u8]) -> Option<(u32, u32)> {
        let SharedStore { memory, table, .. } = &*self.shared;
        let is_match = |at: table::KeyLocation| {
            let slab = Slab::at(memory, at.granule);
            slab.partition() == partition && slab.holds(at.position, hash)
        };
        let at = table.find(memory, table.hash(domain, hash), is_match)?;
        Some((Slab::at(memory, at.granule).number(), at.position))
    }

    /// True if the slab has this hash at the position.
    #[inline]
    pub(crate) fn is_at(&self, slab_number: u32, position: u32, hash: &[u8]) -> bool {
        self.slab(slab_number).is_some_and(|slab| slab.holds(position, hash))
    }

    /// Finds a hash in every partition of a domain, and adds slab and position of each to `found`.
    pub(crate) fn find_all(&self, domain: u64, hash: &[u8], found: &mut Vec<(u32, u32)>) {
        let SharedStore { memory, table, .. } = &*self.shared;
        let _ = table.find(memory, table.hash(domain, hash), |at| {
            let slab = Slab::at(memory, at.granule);
            let slab_number = slab.number();
            if slab.holds(at.position, hash) && self.is_in_domain(slab_number, domain) {
                found.push((slab_number, at.position));
            }
            false
        });
    }

    /// Finds those of some hashes that a replica slot holds in a partition: each slab with ascending ranges of it.
    pub(crate) fn held_ranges(
        &self,
        (domain, partition): (u64, u64),
        slot: u32,
        hashes: &[&[u8]],
    ) -> Vec<(u32, Vec<(u32, u32)>)> {
        // Slab, start and end. Engines evict chains from their end, so most hashes precede the last one in its slab.
        let mut runs: Vec<(u32, u32, u32)> = Vec::new();
        for (at, hash) in hashes.iter().enumerate() {
            match runs.last_mut() {
                Some((slab, start, _)) if *start > 0 && self.is_at(*slab, *start - 1, hash) => *start -= 1,
                Some((slab, _, end)) if self.is_at(*slab, *end, hash) => *end += 1,
                _ => {
                    hashes.get(at + PREFETCH_AHEAD).into_iter().for_each(|later| self.prefetch(domain, later));
                    runs.extend(self.find(domain, partition, hash).map(|(slab, at)| (slab, at, at + 1)));
                }
            }
        }
        runs.sort_unstable();
        runs.dedup_by(|(slab, start, end), last| {
            let joins = *slab == last.0 && *start <= last.2;
            last.2 = if joins { last.2.max(*end) } else { last.2 };
            joins
        });
        let held = |runs: &[(u32, u32, u32)]| {
            let (slab, mut ranges) = (runs.first()?.0, Vec::new());
            for span in self.spans_of(slab, slot) {
                let overlaps = runs.iter().map(|(_, start, end)| (span.start.max(*start), span.end.min(*end)));
                ranges.extend(overlaps.filter(|(start, end)| start < end));
            }
            (!ranges.is_empty()).then_some((slab, ranges))
        };
        runs.chunk_by(|a, b| a.0 == b.0).filter_map(held).collect()
    }

    /// Prefetches the table bucket that [`Store::find`] or [`Store::find_all`] will read.
    pub(crate) fn prefetch(&self, domain: u64, hash: &[u8]) {
        let SharedStore { memory, table, .. } = &*self.shared;
        table.prefetch(memory, table.hash(domain, hash));
    }

    /// Replica slots that hold a position.
    pub(crate) fn slots_at(&self, slab_number: u32, position: u32) -> Vec<u32> {
        self.spans(slab_number).filter(|span| span.covers(position)).map(|span| span.slot).collect()
    }

    /// Span of a replica slot that covers a position.
    pub(crate) fn span(&self, slab_number: u32, slot: u32, position: u32) -> Option<Span> {
        self.spans_of(slab_number, slot).find(|span| span.covers(position))
    }

    /// True if a replica slot holds a position in `start..end` that was last seen before `seen_us`.
    pub(crate) fn has_older(&self, slab_number: u32, slot: u32, (start, end): (u32, u32), seen_us: u64) -> bool {
        self.spans_of(slab_number, slot).any(|span| span.seen_us < seen_us && span.start < end && start < span.end)
    }

    /// Hash at a position of a slab.
    pub(crate) fn hash_of(&self, slab_number: u32, position: u32) -> Option<HashBytes> {
        self.slab(slab_number).map(|slab| slab.hash(position))
    }

    /// Copy of a slab's current content.
    pub(crate) fn image(&self, slab_number: u32) -> Option<SlabImage> {
        let (record, slab) = (self.record(slab_number)?, self.slab(slab_number)?);
        Some(SlabImage::of(record.partition, &slab, self.spans(slab_number)))
    }

    /// Frees the retired memory that no reader can still use.
    pub(crate) fn reclaim(&mut self) {
        if self.retired_memory.is_empty() {
            return;
        }
        let until = self.shared.readers.advance();
        while let Some(&(epoch, (granule, granules))) = self.retired_memory.front()
            && epoch < until
        {
            self.retired_memory.pop_front();
            self.retired_granules -= u64::from(granules);
            self.allocator.free(&self.shared.memory, granule, granules);
        }
    }

    /// Current epoch: what becomes unreachable now is retired in it.
    pub(crate) fn current_epoch(&self) -> u64 {
        self.shared.readers.current()
    }

    /// Advances the epoch, see [`epoch::Readers::advance`].
    pub(crate) fn advance_epoch(&self) -> u64 {
        self.shared.readers.advance()
    }

    fn retire(&mut self, granule: u32, granules: u32) {
        self.retired_granules += u64::from(granules);
        self.retired_memory.push_back((self.shared.readers.current(), (granule, granules)));
    }

    fn retire_old_buckets(&mut self) {
        while let Some((granule, granules)) = self.retired.pop() {
            self.retire(granule, granules);
        }
    }
}
