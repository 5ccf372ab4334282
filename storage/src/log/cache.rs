//! The log records that are held in memory: the latest durable records, and all *pending* records, which are appended
//! but not yet durable.

use std::collections::VecDeque;

use crate::log::{LogPos, LogRecord};

/// The last records of the log, without a gap.
///
/// Records are dropped from the front once they are durable. That is decided by the change that appended a record,
/// not by its index: after a truncation the same index is written again.
#[derive(Default)]
pub(super) struct RecordCache {
    records: VecDeque<CachedRecord>,
    /// Size of all record bodies.
    bytes: usize,
    /// Size above which durable records are dropped.
    limit_bytes: usize,
    /// Changes with a lower number are durable.
    first_pending_change: u64,
}

struct CachedRecord {
    record: LogRecord,
    /// Number of the change that appended the record. The write queue numbers all changes in order.
    change_number: u64,
}

impl RecordCache {
    pub fn new(limit_bytes: usize) -> RecordCache {
        RecordCache { limit_bytes, ..RecordCache::default() }
    }

    /// Returns the index of the first record in memory.
    pub fn first_index(&self) -> Option<u64> {
        self.records.front().map(|cached| cached.record.pos.index)
    }

    pub fn get(&self, index: u64) -> Option<&LogRecord> {
        let at = index.checked_sub(self.first_index()?)?;
        self.records.get(usize::try_from(at).ok()?).map(|cached| &cached.record)
    }

    pub fn pos(&self, index: u64) -> Option<LogPos> {
        self.get(index).map(|record| record.pos)
    }

    /// Adds a record that change `change_number` appends. Its index must follow that of the last record.
    pub fn push(&mut self, record: LogRecord, change_number: u64) {
        self.bytes += record.body.len();
        self.records.push_back(CachedRecord { record, change_number });
    }

    /// Drops the records after `index`; `None` drops all.
    pub fn truncate_after(&mut self, index: Option<u64>) {
        let is_truncated = |cached: &mut CachedRecord| index.is_none_or(|index| cached.record.pos.index > index);
        while let Some(cached) = self.records.pop_back_if(is_truncated) {
            self.bytes -= cached.record.body.len();
        }
    }

    /// Drops the records up to and including `index`.
    pub fn purge(&mut self, index: u64) {
        while self.records.front().is_some_and(|cached| cached.record.pos.index <= index) {
            self.pop_front();
        }
    }

    /// Returns the pending records in order. After a failed write, some of them may be on disk.
    pub fn pending_records(&self) -> Vec<LogRecord> {
        let pending = self.records.iter().filter(|cached| cached.change_number >= self.first_pending_change);
        pending.map(|cached| cached.record.clone()).collect()
    }

    /// Notes that changes up to `change_number` are durable, and drops durable records above the size limit.
    pub fn mark_durable(&mut self, change_number: u64) {
        self.first_pending_change = change_number + 1;
        while self.bytes > self.limit_bytes
            && self.records.front().is_some_and(|cached| cached.change_number <= change_number)
        {
            self.pop_front();
        }
    }

    fn pop_front(&mut self) {
        if let Some(cached) = self.records.pop_front() {
            self.bytes -= cached.record.body.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    fn record(term: u64, index: u64) -> LogRecord {
        LogRecord { pos: LogPos { term, index }, body: Arc::from(vec![0; 10]) }
    }

    #[test]
    fn keeps_pending_records_and_a_limited_number_of_durable_ones() {
        let mut cache = RecordCache::new(30);
        for index in 5..15 {
            cache.push(record(1, index), index);
        }
        cache.mark_durable(8);
        assert_eq!(cache.first_index(), Some(9));
        assert_eq!(cache.bytes, 60);
        assert_eq!(cache.pending_records(), (9..15).map(|index| record(1, index)).collect::<Vec<_>>());
        cache.mark_durable(14);
        assert_eq!(cache.first_index(), Some(12));
        assert_eq!(cache.bytes, 30);
        assert_eq!(cache.pos(13), Some(LogPos { term: 1, index: 13 }));
        assert_eq!(cache.pos(11), None);
        assert_eq!(cache.pos(15), None);
        assert!(cache.pending_records().is_empty());
    }

    #[test]
    fn a_record_appended_after_a_pending_truncation_is_not_durable_with_the_old_one() {
        let mut cache = RecordCache::new(0);
        cache.push(record(1, 5), 1);
        cache.truncate_after(Some(4));
        cache.push(record(2, 5), 3);
        cache.mark_durable(1);
        assert_eq!(cache.pos(5), Some(LogPos { term: 2, index: 5 }));
        cache.mark_durable(3);
        assert_eq!(cache.pos(5), None);
        assert_eq!(cache.bytes, 0);
    }

    #[test]
    fn purges_and_truncates() {
        let mut cache = RecordCache::new(1000);
        for index in 0..10 {
            cache.push(record(1, index), 1);
        }
        cache.purge(3);
        cache.truncate_after(Some(6));
        assert_eq!(cache.first_index(), Some(4));
        assert_eq!(cache.pos(7), None);
        assert_eq!(cache.bytes, 30);
        cache.truncate_after(None);
        assert_eq!(cache.first_index(), None);
        assert_eq!(cache.bytes, 0);
    }
}
