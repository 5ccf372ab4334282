//! Converts a log in `log.redb`, the format of earlier releases. Only this module knows that format.
//!
//! The new log is written to a subdirectory, and its files are then moved into the data directory. The witness has the
//! same name in both formats, so its move is the commit point: before it, the old log is complete and the conversion
//! starts over; after it, only `log.redb` remains to be deleted.
//!
//! | table | key | value, little-endian |
//! |---|---|---|
//! | `records` | index | term u64, body length u32, xxh3_64 of index, term, length and body, the start of the body |
//! | `parts` | index, number | a further part of the record's body |
//! | `state` | 0 | the [state row](super::state_row) without `head`, which is also the row in the old witness |

use std::fs::{self, File};
use std::io;
use std::panic::catch_unwind;
use std::path::Path;

use bytes::Buf;
use redb::{Database, ReadOnlyTable, ReadTransaction, ReadableDatabase, ReadableTable, TableDefinition};
use xxhash_rust::xxh3::Xxh3;

use crate::atomic_file::{read_synced, remove_durably, sync_and_drop_cache, sync_dir};
use crate::codec::{self, CHECKSUM_BYTES, Magic, verify_trailing_checksum, write_trailing_checksum};
use crate::failure::{StorageFailure, panic_text};
use crate::log::commit_witness::{self, ROW_OFFSET, SLOT_BYTES, SLOT_OFFSETS, WITNESS_FILE_BYTES, WITNESS_FILE_NAME};
use crate::log::error::{LogDefect, LogError, OpenError};
use crate::log::open::check_against_witness;
use crate::log::state_row::{STATE_ROW_BYTES, StateRow};
use crate::log::{FileLog, LogOptions, LogPos, LogRecord, LogStore, STORE_FILE_NAME};

/// Name of the old store in a data directory.
pub(crate) const OLD_STORE_FILE_NAME: &str = "log.redb";
/// Name of the subdirectory in which the new log is written.
const DRAFT_DIR_NAME: &str = "converting";

const RECORDS: TableDefinition<u64, &[u8]> = TableDefinition::new("records");
const PARTS: TableDefinition<(u64, u32), &[u8]> = TableDefinition::new("parts");
const STATE: TableDefinition<u64, &[u8]> = TableDefinition::new("state");
const OLD_ROW_BYTES: usize = STATE_ROW_BYTES - size_of::<u64>();
/// Size of the term and the length in a record's header.
const TERM_AND_LENGTH_BYTES: usize = 12;
/// Memory for the pages of the old log, and again for the records that wait to be written.
const BUFFER_BYTES: usize = 8 << 20;

/// Why a conversion has stopped.
enum Error {
    Defect(LogDefect),
    Open(OpenError),
}

impl From<OpenError> for Error {
    fn from(error: OpenError) -> Error {
        Error::Open(error)
    }
}

impl From<LogError> for Error {
    fn from(error: LogError) -> Error {
        match error {
            LogError::Failed(failure) => Error::Open(OpenError::Failed(StorageFailure::clone(&failure))),
            rejected => damage(rejected),
        }
    }
}

fn damage(description: impl ToString) -> Error {
    Error::Defect(LogDefect::NotConvertible(description.to_string()))
}

fn io_error(error: io::Error) -> Error {
    Error::Open(OpenError::Failed(StorageFailure::io(format!("the conversion of {OLD_STORE_FILE_NAME}"), &error)))
}

/// Only an error of the operating system may go away. redb makes up other I/O errors for damaged files.
fn redb_error(error: impl Into<redb::Error>) -> Error {
    match error.into() {
        redb::Error::Io(error) if error.raw_os_error().is_some() => io_error(error),
        other => damage(other),
    }
}

/// Converts the log in `dir` if it has the old format, durable on return. The caller must hold the directory's lock.
pub(crate) fn convert_old_log(dir: &Path) -> Result<(), OpenError> {
    let old_store = dir.join(OLD_STORE_FILE_NAME);
    let draft = dir.join(DRAFT_DIR_NAME);
    let converted = match old_store.try_exists() {
        Ok(false) => return Ok(()),
        Ok(true) => convert(dir, &old_store, &draft),
        Err(error) => Err(io_error(error)),
    };
    converted.map_err(|error| {
        // The draft may have filled the disk. If it can't be deleted now, the next attempt deletes it.
        _ = fs::remove_dir_all(&draft);
        match error {
            Error::Defect(defect) => OpenError::Refused { file: old_store, defect: Box::new(defect) },
            Error::Open(error) => error,
        }
    })
}

fn convert(dir: &Path, old_store: &Path, draft: &Path) -> Result<(), Error> {
    let witness_path = dir.join(WITNESS_FILE_NAME);
    let witness = match read_synced(&witness_path, WITNESS_FILE_BYTES) {
        Ok(Some(bytes)) if bytes.len() == WITNESS_FILE_BYTES => bytes,
        Err(error) if error.raw_os_error().is_some() => return Err(io_error(error)),
        _ => return Err(damage(format!("its witness {WITNESS_FILE_NAME} is missing, or has the wrong length"))),
    };
    if let Some(witnessed) = witnessed_row(&witness) {
        remove_draft(draft)?;
        fs::create_dir(draft).map_err(io_error)?;
        // redb can panic on a damaged file.
        let copied = catch_unwind(|| copy_log(old_store, &witnessed, draft));
        copied.map_err(|payload| damage(panic_text(payload.as_ref())))??;
        for name in [STORE_FILE_NAME, WITNESS_FILE_NAME] {
            fs::rename(draft.join(name), dir.join(name)).and_then(|()| sync_dir(dir)).map_err(io_error)?;
        }
    } else if commit_witness::current_slot(&witness).is_err() {
        return Err(damage(format!("its witness {WITNESS_FILE_NAME} is damaged")));
    }
    remove_draft(draft)?;
    // A process may have ended between the commit point and its sync.
    sync_dir(dir).and_then(|()| remove_durably(old_store)).map_err(io_error)
}

fn remove_draft(draft: &Path) -> Result<(), Error> {
    match fs::remove_dir_all(draft) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(io_error(error)),
        _ => Ok(()),
    }
}

/// Returns the latest row of an old witness; `None` if no slot has an intact row of the old format.
fn witnessed_row(witness: &[u8]) -> Option<StateRow> {
    let row_at = |offset: usize| {
        let slot = verify_trailing_checksum(&witness[offset..offset + SLOT_BYTES]).ok()?;
        decode_old_row(&slot[ROW_OFFSET..ROW_OFFSET + OLD_ROW_BYTES])
    };
    SLOT_OFFSETS.into_iter().filter_map(row_at).max_by_key(|row| row.seq)
}

fn decode_old_row(bytes: &[u8]) -> Option<StateRow> {
    if bytes.len() != OLD_ROW_BYTES {
        return None;
    }
    let mut row = verify_trailing_checksum(bytes).ok()?.to_vec();
    row.resize(STATE_ROW_BYTES, 0);
    write_trailing_checksum(&mut row);
    StateRow::decode(&row).ok()
}

/// Writes the content of the old store as a new log in `draft`, durable on return.
fn copy_log(old_store: &Path, witnessed: &StateRow, draft: &Path) -> Result<(), Error> {
    File::open(old_store).and_then(|file| sync_and_drop_cache(&file)).map_err(io_error)?;
    let mut builder = Database::builder();
    builder.set_cache_size(BUFFER_BYTES).set_check_integrity_on_open(true);
    let database = builder.open(old_store).map_err(redb_error)?;
    let transaction = database.begin_read().map_err(redb_error)?;
    let stored = transaction.open_table(STATE).map_err(redb_error)?.get_owned(0).map_err(redb_error)?;
    let row = stored.and_then(|row| decode_old_row(row.value())).ok_or_else(|| damage("its state row is damaged"))?;
    if row.store_uuid != witnessed.store_uuid {
        return Err(Error::Defect(LogDefect::ForeignStore { found: row.store_uuid, expected: witnessed.store_uuid }));
    }
    check_against_witness(&row, witnessed).map_err(Error::Defect)?;

    let options =
        LogOptions { pending_max_bytes: BUFFER_BYTES, record_cache_bytes: 0, ..LogOptions::new(row.store_uuid) };
    FileLog::create(draft, &options)?;
    // Opening a log marks it as used. A directory without an identity may only have an unused log.
    if row.is_initial() {
        return Ok(());
    }
    let log = FileLog::open(draft, options)?;
    if let Some(purged) = row.purged {
        log.purge(purged)?;
    }
    let copied_records = copy_records(&transaction, &log)?;
    log.save_committed(row.committed);
    if let Some(vote) = row.vote {
        log.save_vote(vote)?;
    }
    let indexes = row.indexes();
    if log.state() != row.log_state() || indexes.end.checked_sub(indexes.start) != Some(copied_records) {
        return Err(damage("its state row contradicts its records"));
    }
    Ok(log.close()?)
}

/// Appends all records to `log`, which refuses a gap between them. Returns their number.
fn copy_records(transaction: &ReadTransaction, log: &FileLog) -> Result<u64, Error> {
    let records = transaction.open_table(RECORDS).map_err(redb_error)?;
    let parts = transaction.open_table(PARTS).map_err(redb_error)?;
    let mut count = 0;
    for entry in records.iter().map_err(redb_error)? {
        let (index, value) = entry.map_err(redb_error)?;
        let record = read_record(index.value(), value.value(), &parts)?;
        // If a write fails, the next call of the log returns the failure.
        log.append(vec![record], Box::new(drop))?;
        count += 1;
    }
    Ok(count)
}

fn read_record(index: u64, value: &[u8], parts: &ReadOnlyTable<(u64, u32), &[u8]>) -> Result<LogRecord, Error> {
    let damaged = || damage(format!("record {index} is damaged"));
    let (header, start) = value.split_at_checked(TERM_AND_LENGTH_BYTES + CHECKSUM_BYTES).ok_or_else(damaged)?;
    let (mut term_and_length, mut checksum) = header.split_at(TERM_AND_LENGTH_BYTES);
    let mut body = start.to_vec();
    for part in parts.range((index, 0)..=(index, u32::MAX)).map_err(redb_error)? {
        let (_, bytes) = part.map_err(redb_error)?;
        body.extend_from_slice(bytes.value());
    }
    let mut hasher = Xxh3::new();
    for bytes in [&index.to_le_bytes(), term_and_length, &body] {
        hasher.update(bytes);
    }
    if hasher.digest() != checksum.get_u64_le() {
        return Err(damaged());
    }
    let body = without_removed_fields(&body).unwrap_or(body);
    Ok(LogRecord { pos: LogPos { term: term_and_length.get_u64_le(), index }, body: body.into() })
}

/// Rewrites the two commands that had further fields in the releases with version 1 of the identity: an audit had the
/// leader's digest, and the beginning of a restore the cluster's id. Returns `None` for all other records.
fn without_removed_fields(body: &[u8]) -> Option<Vec<u8>> {
    const MAGIC: Magic = *b"PXCM";
    const VERSION: u16 = 1;
    /// Both commands are smaller.
    const MAX_BYTES: usize = 128;
    // The numbers of the variants, from the outermost enum inwards.
    const AUDIT: (u32, u32) = (1, 5);
    const RESTORE: (u32, u32) = (1, 12);
    const BEGIN: u32 = 0;
    /// Timestamp, variants, and the leader's log index and digest.
    type Audit = (u64, (u32, u32), (u64, u128));
    /// Timestamp, variants, id and number of the step, its variant, the previous restore, and the cluster's id.
    type Begin = (u64, (u32, u32), (u64, u64), u32, Option<u64>, u128);

    if body.len() > MAX_BYTES {
        return None;
    }
    if let Ok((stamp_us, AUDIT, _)) = codec::decode::<Audit>(MAGIC, VERSION..=VERSION, body) {
        return codec::encode(MAGIC, VERSION, &(stamp_us, AUDIT)).ok();
    }
    if let Ok((stamp_us, RESTORE, step, BEGIN, previous, _)) = codec::decode::<Begin>(MAGIC, VERSION..=VERSION, body) {
        return codec::encode(MAGIC, VERSION, &(stamp_us, RESTORE, step, BEGIN, previous)).ok();
    }
    None
}

#[cfg(test)]
mod tests;
