//! The *store*, the file with the records. Each commit appends one [frame](super::frame) to its
//! [stream](super::slots), and syncs it.
//!
//! The log is the chain of frames that begins at the *head*, the oldest frame that is still needed. Each frame names the
//! checksum of the previous frame, so the remains of a torn or an old frame never continue the chain. The log ends
//! before the first frame that isn't intact. Only the [commit witness](super::commit_witness) tells whether that frame
//! was durable.
//!
//! A truncation or a purge removes no bytes. The state row of the last frame says which records exist.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::failure::{FailureKind, StorageFailure};
use crate::log::frame::{self, Frame};
use crate::log::slots::{Cursor, SlotFile, SlotWriter};
use crate::log::state_row::StateRow;
use crate::log::{LogPos, LogRecord};

/// Name of the store in a data directory.
pub const STORE_FILE_NAME: &str = "log.frames";

/// The part of the store that readers share with the writer.
pub(super) struct Store {
    pub file: Arc<SlotFile>,
    locations: Mutex<Locations>,
}

/// Where each durable record is.
#[derive(Default)]
struct Locations {
    first_index: u64,
    /// The offset of the frame of each record, from `first_index` on.
    frame_offsets: VecDeque<u64>,
}

impl Locations {
    fn indexes(&self) -> Range<u64> {
        self.first_index..self.first_index.saturating_add(self.frame_offsets.len() as u64)
    }

    fn frame_offset(&self, index: u64) -> Option<u64> {
        let position = usize::try_from(index.checked_sub(self.first_index)?).ok()?;
        self.frame_offsets.get(position).copied()
    }

    /// Adds the records of the frame at `offset`, and removes the records that its state row excludes.
    fn apply(&mut self, frame: &Frame, offset: u64) {
        if let Some(first_new) = frame.records.first()
            && first_new.pos.index != self.indexes().end
        {
            // An empty log may continue at another index.
            *self = Locations { first_index: first_new.pos.index, frame_offsets: VecDeque::new() };
        }
        self.frame_offsets.extend(frame.records.iter().map(|_| offset));

        let kept = frame.row.indexes();
        let count = kept.end.saturating_sub(self.first_index);
        self.frame_offsets.truncate(usize::try_from(count).unwrap_or(usize::MAX));
        while self.first_index < kept.start && self.frame_offsets.pop_front().is_some() {
            self.first_index += 1;
        }
    }
}

impl Store {
    /// Returns the indexes of the durable records.
    pub fn indexes(&self) -> Range<u64> {
        self.locations.lock().indexes()
    }

    /// Returns the position of a durable record.
    pub fn pos(&self, index: u64) -> Result<LogPos, StorageFailure> {
        Ok(self.read_from(index)?[0].pos)
    }

    /// Reads the records of `range`, all of which must be durable, until their bodies reach `max_bytes`.
    pub fn read(&self, range: Range<u64>, max_bytes: usize) -> Result<Vec<LogRecord>, StorageFailure> {
        let mut records = Vec::new();
        let mut bytes = 0;
        let mut next_index = range.start;
        while next_index < range.end {
            for record in self.read_from(next_index)? {
                next_index += 1;
                bytes += record.body.len();
                records.push(record);
                if next_index == range.end || bytes >= max_bytes {
                    return Ok(records);
                }
            }
        }
        Ok(records)
    }

    /// Returns the record with this index, and the records of the log that follow it in the same frame.
    fn read_from(&self, index: u64) -> Result<Vec<LogRecord>, StorageFailure> {
        let damaged = || {
            let operation = format!("a read of {}", self.file.device.path().display());
            StorageFailure::new(FailureKind::Corrupt, operation, format!("no intact record at index {index}"))
        };
        let offset = self.locations.lock().frame_offset(index).ok_or_else(damaged)?;
        let (frame, _) = self.read_frame(&mut Cursor::at(offset))?.ok_or_else(damaged)?;
        let mut records = frame.records;
        let locations = self.locations.lock();
        // The last records of a frame may have been truncated, and replaced in a later frame.
        records.retain(|record| record.pos.index >= index && locations.frame_offset(record.pos.index) == Some(offset));
        if records.first().is_none_or(|first| first.pos.index != index) {
            return Err(damaged());
        }
        Ok(records)
    }

    /// Reads the frame at the cursor, and returns it with its checksum; `None` if there is no intact frame.
    fn read_frame(&self, cursor: &mut Cursor) -> Result<Option<(Frame, u64)>, StorageFailure> {
        let mut bytes = Vec::new();
        if !self.file.read(cursor, &mut bytes, frame::HEADER_BYTES)? {
            return Ok(None);
        }
        let Some(length) = frame::declared_length(&bytes).filter(|length| *length <= self.file.end()) else {
            return Ok(None);
        };
        if !self.file.read(cursor, &mut bytes, length as usize)? {
            return Ok(None);
        }
        Ok(Frame::decode(&bytes).map(|frame| (frame, frame::checksum(&bytes))))
    }
}

/// The writer's part of the store.
pub(super) struct Appender {
    pub store: Arc<Store>,
    pub slots: SlotWriter,
    /// State row of the last frame; `None` if there is no frame.
    row: Option<StateRow>,
    last_checksum: u64,
}

impl Appender {
    /// Follows the chain of frames from `head` to its end.
    pub fn open(file: SlotFile, head: u64) -> Result<Appender, StorageFailure> {
        let file = Arc::new(file);
        let store = Arc::new(Store { file: Arc::clone(&file), locations: Mutex::default() });
        let mut tail = Cursor::at(head);
        let mut row: Option<StateRow> = None;
        let mut last_checksum = 0;
        loop {
            let mut end = Cursor::at(tail.offset);
            let Some((frame, checksum)) = store.read_frame(&mut end)? else { break };
            let follows = |previous: StateRow| {
                frame.previous_checksum == last_checksum && previous.seq.checked_add(1) == Some(frame.row.seq)
            };
            if !row.is_none_or(follows) {
                break;
            }
            store.locations.lock().apply(&frame, tail.offset);
            tail.offset = end.offset;
            tail.entered_slots.extend(end.entered_slots);
            row = Some(frame.row);
            last_checksum = checksum;
        }
        Ok(Appender { store, slots: SlotWriter::new(file, head, tail), row, last_checksum })
    }

    /// Returns the state row of the last frame; `None` if there is no frame.
    pub fn row(&self) -> Option<StateRow> {
        self.row
    }

    /// Writes and syncs a frame. If `row` has a later purge position, the head moves. Returns the row as it was stored.
    pub fn commit(&mut self, records: Vec<LogRecord>, mut row: StateRow) -> Result<StateRow, StorageFailure> {
        let offset = self.slots.tail();
        if let Some(previous) = self.row {
            assert_eq!(row.seq, previous.seq + 1, "each commit has the next sequence number");
            if row.purged != previous.purged {
                let of_first_record = row.first.and_then(|first| self.store.locations.lock().frame_offset(first));
                row.head = of_first_record.unwrap_or(offset);
            }
        }
        let frame = Frame { previous_checksum: self.last_checksum, row, records };
        let bytes = frame.encode();
        self.slots.write(&bytes)?;
        self.store.file.device.sync()?;

        self.row = Some(row);
        self.last_checksum = frame::checksum(&bytes);
        let mut locations = self.store.locations.lock();
        locations.apply(&frame, offset);
        assert!(row.has_records(&locations.indexes()), "the store has the records of its state row");
        Ok(row)
    }
}
