//! Keeps a snapshot in progress in step with the log entries that are applied meanwhile.
//!
//! The *lag* of a snapshot is the work that it has to catch up on, in bytes: its unread pre-images, and a number of
//! index entries for each applied byte of the log. The lag determines the size of the next slice. While it exceeds its
//! limit, no log entry is applied. A snapshot therefore ends at any rate of reports, with bounded memory.

use std::time::Duration;

/// Size of an index entry in a snapshot, without its share of the names.
const ENTRY_BYTES: usize = 8;
/// Bytes that a snapshot must read for each applied byte of the log. The next snapshot is due when the log has grown
/// by the size of this one, so there is time for a backup in between.
const READ_BYTES_PER_LOG_BYTE: usize = 3;
const MIN_SLICE_ENTRIES: usize = 4_096;
/// The largest slice blocks the apply thread for a few milliseconds.
const MAX_SLICE_ENTRIES: usize = 65_536;
/// Longest time for which log entries wait for a slice. The snapshot is then aborted, because its disk has stalled.
pub(crate) const MAX_WAIT_FOR_SLICE: Duration = Duration::from_secs(5);

/// The progress of one snapshot.
#[derive(Default)]
pub(super) struct SnapshotPace {
    /// The part of the lag that applied log entries have caused.
    owed_bytes: usize,
    /// Upper bound of the index entries that were read.
    pub(super) read_entries: u64,
}

impl SnapshotPace {
    pub(super) fn record_applied(&mut self, log_bytes: usize) {
        self.owed_bytes += log_bytes * READ_BYTES_PER_LOG_BYTE;
    }

    /// Reading a pre-image also pays off what is owed, so the larger part counts.
    pub(super) fn lag_bytes(&self, preimage_bytes: usize) -> usize {
        self.owed_bytes.max(preimage_bytes)
    }

    /// Returns the number of entries for the next slice, and counts them as read.
    pub(super) fn begin_slice(&mut self, preimage_bytes: usize) -> usize {
        let entries = (self.lag_bytes(preimage_bytes) / ENTRY_BYTES).clamp(MIN_SLICE_ENTRIES, MAX_SLICE_ENTRIES);
        self.owed_bytes = self.owed_bytes.saturating_sub(entries * ENTRY_BYTES);
        self.read_entries += entries as u64;
        entries
    }
}
