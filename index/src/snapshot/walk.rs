//! Produces the records of a snapshot while log entries are applied. Everything but the entries is copied at the
//! beginning. Entries are read [slab](crate::store::slab) by slab; a slab that changes before it is read is copied
//! first (see `store::preimages`).
//!
//! See also [spans](crate::store::span).

use crate::snapshot::SnapshotSlice;
use crate::snapshot::page::{PageBuilder, SnapshotNames};
use crate::snapshot::record::SnapshotRecord;
use crate::store::{PositionRange, SlabImage, Store};
use std::collections::VecDeque;

/// Records other than entries that one slice may contain.
const RECORDS_PER_SLICE: usize = 4;

/// Snapshot in progress.
pub(crate) struct SnapshotWalk {
    /// The slab that is partly read.
    current: Option<SlabReader>,
    /// Records without entries that no slice has returned yet.
    pending: VecDeque<SnapshotRecord>,
    names: SnapshotNames,
}

impl SnapshotWalk {
    /// Starts with records that are already complete, which the first slices return.
    pub(crate) fn new(pending: VecDeque<SnapshotRecord>, names: SnapshotNames) -> Self {
        Self { current: None, pending, names }
    }

    /// Returns the next records, from at most `max_entries` entries.
    pub(crate) fn slice(&mut self, store: &mut Store, max_entries: usize) -> SnapshotSlice {
        let count = self.pending.len().min(RECORDS_PER_SLICE);
        let mut records: Vec<SnapshotRecord> = self.pending.drain(..count).collect();
        let has_read_all = self.read_entries(store, max_entries, &mut records);
        SnapshotSlice { records, done: has_read_all && self.pending.is_empty() }
    }

    /// Reads at most `budget` entries into `records`. Returns true if no entries are left.
    fn read_entries(&mut self, store: &mut Store, mut budget: usize, records: &mut Vec<SnapshotRecord>) -> bool {
        let mut pages = PageBuilder::new(&self.names, records);
        let has_read_all = loop {
            if let Some(reader) = &mut self.current {
                budget -= reader.read(budget, &mut pages);
                if !reader.is_finished() {
                    break false;
                }
                self.current = None;
            }
            if !store.has_unread_slabs() {
                break true;
            }
            // The store returns `None` for a slab number that has nothing to read.
            self.current = store.read_next_slab().map(SlabReader::new);
            if budget == 0 {
                break false;
            }
            // Such a number costs as much as an entry, so that the work of a slice is bounded.
            if self.current.is_none() {
                budget -= 1;
            }
        };
        pages.finish_page();
        has_read_all
    }
}

/// Reads the entries of one slab, possibly over several slices.
struct SlabReader {
    slab: SlabImage,
    /// Index of the span that is being read.
    span_index: usize,
    /// Number of that span's entries that were read.
    offset: u32,
}

impl SlabReader {
    fn new(slab: SlabImage) -> Self {
        Self { slab, span_index: 0, offset: 0 }
    }

    fn is_finished(&self) -> bool {
        self.span_index == self.slab.spans.len()
    }

    /// Adds at most `limit` entries to `pages`, and returns how many.
    fn read(&mut self, limit: usize, pages: &mut PageBuilder<'_>) -> usize {
        let mut total = 0;
        while total < limit
            && let Some(span) = self.slab.spans.get(self.span_index)
        {
            let start = span.start + self.offset;
            let count = (limit - total).min((span.end - start) as usize);
            pages.push_entries(&self.slab, span, PositionRange::new(start, start + count as u32));
            total += count;
            self.offset += count as u32;
            if self.offset == span.len() {
                self.span_index += 1;
                self.offset = 0;
            }
        }
        total
    }
}
