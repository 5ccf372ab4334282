//! Tables of the redb database and layout of a record.
//!
//! | table | key | value |
//! |---|---|---|
//! | `records` | index u64 | term u64, body length u32, xxh3_64 u64, then the start of the body (little-endian) |
//! | `parts` | index u64, number u32 | a further part of that record's body; numbers begin at 1 |
//! | `state` | 0 | the state row, see `state_row` |
//!
//! The checksum covers index, term, length and the whole body, so a record under a wrong key is detected as well.
//!
//! A record is split into *parts* because redb stores a value in a power-of-two number of pages, of which almost half
//! can be unused. The first part is stored in `records`. Only `part_lengths` decides where to split: a reader
//! joins whatever parts it finds.

use std::iter;
use std::ops::RangeInclusive;

use bytes::Buf;
use redb::{ReadTransaction, StorageError, Table, TableDefinition, TableError};
use xxhash_rust::xxh3::Xxh3;

use crate::codec::verify_checksum;
use crate::log::error::{LogDefect, RecordDefect};
use crate::log::{LogPos, LogRecord};

/// Name of the redb database in a data directory.
pub const STORE_FILE_NAME: &str = "log.redb";

/// Records by index.
pub(super) const RECORDS: TableDefinition<u64, &[u8]> = TableDefinition::new("records");
/// Further parts of records, by index and number.
pub(super) const PARTS: TableDefinition<PartKey, &[u8]> = TableDefinition::new("parts");
/// The state row, under [`STATE_KEY`].
pub(super) const STATE: TableDefinition<u64, &[u8]> = TableDefinition::new("state");
/// The only key of [`STATE`].
pub(super) const STATE_KEY: u64 = 0;

/// Index of the record and number of the part.
pub(super) type PartKey = (u64, u32);

const RECORD_HEADER_BYTES: usize = 20;
/// Upper limit of what redb itself needs in the pages of a value.
const PAGE_OVERHEAD_BYTES: usize = 32;
/// Bytes that may stay unused after the last part of any value.
const SLACK_BYTES: usize = 2048;
/// A large value may waste more than [`SLACK_BYTES`]: up to `1 / SLACK_DIVISOR` of its size.
const SLACK_DIVISOR: usize = 16;

/// Returns the lengths of the parts in which a value is stored, six at most. All but the last fill their pages; the
/// last leaves few bytes unused, or is small enough to share a page.
///
/// The first part goes into [`RECORDS`], and the others into [`PARTS`].
fn part_lengths(value_bytes: usize) -> impl Iterator<Item = usize> {
    let slack_bytes = PAGE_OVERHEAD_BYTES + SLACK_BYTES.max(value_bytes / SLACK_DIVISOR);
    let mut remaining_bytes = value_bytes;
    iter::from_fn(move || {
        let length = next_part_length(remaining_bytes, slack_bytes);
        remaining_bytes -= length;
        (length > 0).then_some(length)
    })
}

/// Returns `remaining_bytes` if their allocation wastes at most `slack_bytes`, and otherwise the length that exactly
/// fills the next smaller allocation.
fn next_part_length(remaining_bytes: usize, slack_bytes: usize) -> usize {
    let allocated_bytes = (remaining_bytes + PAGE_OVERHEAD_BYTES).next_power_of_two();
    let unused_bytes = allocated_bytes - remaining_bytes;
    if unused_bytes <= slack_bytes { remaining_bytes } else { allocated_bytes / 2 - PAGE_OVERHEAD_BYTES }
}

/// The tables with records, open for writing.
pub(super) struct RecordTables<'t> {
    records: Table<'t, u64, &'static [u8]>,
    parts: Table<'t, PartKey, &'static [u8]>,
    scratch: Vec<u8>,
}

impl<'t> RecordTables<'t> {
    pub fn open(transaction: &'t redb::WriteTransaction) -> Result<RecordTables<'t>, TableError> {
        let records = transaction.open_table(RECORDS)?;
        let parts = transaction.open_table(PARTS)?;
        Ok(RecordTables { records, parts, scratch: Vec::new() })
    }

    pub fn insert(&mut self, record: &LogRecord) -> Result<(), StorageError> {
        // The length fits, because `append` limits it to `MAX_RECORD_BYTES`.
        let body_bytes = record.body.len() as u32;
        let mut lengths = part_lengths(RECORD_HEADER_BYTES + record.body.len());
        // The first part always contains the whole header.
        let body_start_bytes = lengths.next().map_or(0, |length| length - RECORD_HEADER_BYTES);
        let (body_start, mut rest) = record.body.split_at(body_start_bytes);
        self.scratch.clear();
        self.scratch.reserve(RECORD_HEADER_BYTES + body_start.len());
        self.scratch.extend_from_slice(&record.pos.term.to_le_bytes());
        self.scratch.extend_from_slice(&body_bytes.to_le_bytes());
        self.scratch.extend_from_slice(&checksum(record.pos, body_bytes, &record.body).to_le_bytes());
        self.scratch.extend_from_slice(body_start);
        self.records.insert(record.pos.index, self.scratch.as_slice())?;
        for (number, length) in (1..).zip(lengths) {
            let (part, after) = rest.split_at(length);
            self.parts.insert((record.pos.index, number), part)?;
            rest = after;
        }
        Ok(())
    }

    /// Removes the records after `last_kept`; `None` removes all.
    pub fn truncate_after(&mut self, last_kept: Option<u64>) -> Result<(), StorageError> {
        let from = match last_kept {
            None => 0,
            Some(u64::MAX) => return Ok(()),
            Some(last_kept) => last_kept + 1,
        };
        self.records.retain_in(from.., |_, _| false)?;
        self.parts.retain_in((from, 0).., |_, _| false)
    }

    /// Removes the records up to and including `upto`.
    pub fn purge(&mut self, upto: u64) -> Result<(), StorageError> {
        self.records.retain_in(..=upto, |_, _| false)?;
        self.parts.retain_in(..=(upto, u32::MAX), |_, _| false)
    }
}

/// Reads a range of records with their parts. A part without a record is reported as damage.
pub(super) struct RecordReader {
    records: redb::Range<'static, u64, &'static [u8]>,
    parts: redb::Range<'static, PartKey, &'static [u8]>,
    /// Next part, already taken from `parts`.
    next_part: Option<Part>,
}

/// A row of [`PARTS`].
struct Part {
    index: u64,
    number: u32,
    bytes: redb::AccessGuard<'static, &'static [u8]>,
}

impl RecordReader {
    pub fn new(transaction: &ReadTransaction, indexes: RangeInclusive<u64>) -> Result<RecordReader, redb::Error> {
        let (first, last) = indexes.into_inner();
        let records = transaction.open_table(RECORDS)?.range(first..=last)?;
        let parts = transaction.open_table(PARTS)?.range((first, 0)..=(last, u32::MAX))?;
        Ok(RecordReader { records, parts, next_part: None })
    }

    /// Reads the body of the next record into `body`, and returns its position; `None` at the end of the range.
    pub fn next(&mut self, body: &mut Vec<u8>) -> Result<Option<LogPos>, LogDefect> {
        body.clear();
        let Some(entry) = self.records.next() else {
            self.load_next_part()?;
            return match self.next_part.take() {
                Some(part) => Err(LogDefect::BadRecord { index: part.index, reason: RecordDefect::StrayPart }),
                None => Ok(None),
            };
        };
        let (key, value) = entry?;
        let index = key.value();
        let stored = value.value();
        let Some((header, body_start)) = stored.split_first_chunk::<RECORD_HEADER_BYTES>() else {
            let reason = RecordDefect::Torn { found: stored.len(), expected: RECORD_HEADER_BYTES };
            return Err(LogDefect::BadRecord { index, reason });
        };
        body.extend_from_slice(body_start);
        self.append_parts(index, body)?;
        let pos = verify_body(index, header, body).map_err(|reason| LogDefect::BadRecord { index, reason })?;
        Ok(Some(pos))
    }

    /// Appends the parts of a record to `body`.
    fn append_parts(&mut self, index: u64, body: &mut Vec<u8>) -> Result<(), LogDefect> {
        for number in 1.. {
            self.load_next_part()?;
            // Both tables are sorted by index, so a part with a lower index has no record.
            let Some(part) = self.next_part.take_if(|part| part.index <= index) else { break };
            if part.index != index || part.number != number || part.bytes.value().is_empty() {
                return Err(LogDefect::BadRecord { index: part.index, reason: RecordDefect::StrayPart });
            }
            body.extend_from_slice(part.bytes.value());
        }
        Ok(())
    }

    fn load_next_part(&mut self) -> Result<(), StorageError> {
        if self.next_part.is_none()
            && let Some(entry) = self.parts.next()
        {
            let (key, bytes) = entry?;
            let (index, number) = key.value();
            self.next_part = Some(Part { index, number, bytes });
        }
        Ok(())
    }
}

/// Checks the body of a record against its header, and returns the position of the record.
fn verify_body(index: u64, header: &[u8; RECORD_HEADER_BYTES], body: &[u8]) -> Result<LogPos, RecordDefect> {
    let mut fields = header.as_slice();
    let pos = LogPos { term: fields.get_u64_le(), index };
    let body_bytes = fields.get_u32_le();
    let stored_checksum = fields.get_u64_le();
    if body.len() != body_bytes as usize {
        return Err(RecordDefect::Torn {
            found: RECORD_HEADER_BYTES + body.len(),
            expected: RECORD_HEADER_BYTES + body_bytes as usize,
        });
    }
    verify_checksum(checksum(pos, body_bytes, body), stored_checksum)?;
    Ok(pos)
}

fn checksum(pos: LogPos, body_bytes: u32, body: &[u8]) -> u64 {
    let mut hasher = Xxh3::new();
    hasher.update(&pos.index.to_le_bytes());
    hasher.update(&pos.term.to_le_bytes());
    hasher.update(&body_bytes.to_le_bytes());
    hasher.update(body);
    hasher.digest()
}

#[cfg(test)]
mod tests;
