//! A bounded history of the changes to the replicas' caches, for watchers. Each watcher reads at its own pace. A slow
//! watcher misses changes, and never delays the apply thread.

use parking_lot::Mutex;
use prefixd_index::{CacheChange, RecordedChanges};
use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};

/// Maximum number of changes that are kept, unless a single log entry has more. There is also a limit in bytes.
const MAX_CHANGES: usize = 250_000;

/// Changes of one log entry.
pub struct EntryChanges {
    /// Log index of the entry.
    pub index: u64,
    recorded: RecordedChanges,
    bytes: usize,
    sorted: OnceLock<Vec<CacheChange>>,
}

impl EntryChanges {
    /// The changes, in the same order on all nodes. The first reader sorts them, which spares the apply thread.
    pub fn sorted(&self) -> &[CacheChange] {
        self.sorted.get_or_init(|| self.recorded.sorted())
    }
}

/// A page of the history, from a requested log index on.
pub struct HistoryPage {
    /// Set if requested changes are no longer kept: the last log index whose changes are missing.
    pub missing_until: Option<u64>,
    /// The next log entries with changes.
    pub entries: Vec<Arc<EntryChanges>>,
}

/// The changes of the latest log entries, oldest first.
pub(crate) struct ChangeHistory {
    retained: Mutex<RetainedChanges>,
    max_bytes: usize,
}

#[derive(Default)]
struct RetainedChanges {
    entries: VecDeque<Arc<EntryChanges>>,
    change_count: usize,
    bytes: usize,
    /// Log index up to which changes are missing, inclusive.
    missing_until: u64,
}

impl ChangeHistory {
    pub(crate) fn new(max_bytes: usize) -> Self {
        Self { retained: Mutex::default(), max_bytes }
    }

    /// Removes all changes, after the state was replaced by a snapshot at log index `index`.
    pub(crate) fn reset(&self, index: u64) {
        *self.retained.lock() = RetainedChanges { missing_until: index, ..RetainedChanges::default() };
    }

    /// Adds the changes of a log entry, and drops the oldest entries that exceed the limits. `index` must be
    /// higher than in the previous call, because [`Self::since`] uses a binary search.
    pub(crate) fn push(&self, index: u64, recorded: RecordedChanges) {
        if recorded.is_empty() {
            return;
        }
        let bytes = recorded.estimated_bytes();
        let mut history = self.retained.lock();
        history.bytes += bytes;
        history.change_count += recorded.len();
        history.entries.push_back(Arc::new(EntryChanges { index, recorded, bytes, sorted: OnceLock::new() }));
        while (history.change_count > MAX_CHANGES || history.bytes > self.max_bytes) && history.entries.len() > 1 {
            let Some(oldest) = history.entries.pop_front() else { break };
            history.change_count -= oldest.recorded.len();
            history.bytes -= oldest.bytes;
            history.missing_until = oldest.index;
        }
    }

    /// Returns the changes of up to `limit` log entries, starting at log index `from`.
    pub(crate) fn since(&self, from: u64, limit: usize) -> HistoryPage {
        let history = self.retained.lock();
        let first = history.entries.partition_point(|entry| entry.index < from);
        HistoryPage {
            missing_until: (from <= history.missing_until).then_some(history.missing_until),
            entries: history.entries.range(first..).take(limit).cloned().collect(),
        }
    }
}
