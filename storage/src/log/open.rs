//! Creation and opening of a log.
//!
//! A log has two files. The *store* is the redb database. The *witness* holds a copy of the store's latest state row,
//! and so reveals a store that has lost commits.
//!
//! The witness is created first, then the store, and then the caller writes the node's identity. Each is synced before
//! the next, so an interrupted creation can be told apart from a lost file.
//!
//! Opening verifies every record. A log that is damaged or has lost data is *refused*, whereas an I/O error is a
//! *failure*, after which opening may be tried again. Nothing is repaired, except by redb itself.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;

use redb::{Database, ReadTransaction, ReadableDatabase};

use crate::atomic_file::sync_dir;
use crate::codec::CodecError;
use crate::failure::{FailureKind, StorageFailure, panic_text};
use crate::log::LogPos;
use crate::log::commit_witness::{CommitWitness, WITNESS_FILE_NAME, WitnessError};
use crate::log::device::{Device, DeviceBackend};
use crate::log::error::{LogDefect, OpenError};
use crate::log::options::{LogFile, LogOptions};
use crate::log::schema::{RecordReader, STATE, STATE_KEY, STORE_FILE_NAME};
use crate::log::state_row::StateRow;
use crate::log::writer::write_batch;

/// Length of redb's file header. A shorter store is damaged.
const MIN_STORE_BYTES: u64 = 4096;

/// A verified log.
pub(super) struct OpenedLog {
    pub database: Database,
    pub store: Arc<Device>,
    pub witness: CommitWitness,
    pub row: StateRow,
}

/// Creates the files of an empty log in `dir`, durable on return.
pub(super) fn create(dir: &Path, options: &LogOptions) -> Result<(), OpenError> {
    let row = StateRow::initial(options.store_uuid);
    let create_device = |name: &str, log_file| {
        let path = dir.join(name);
        Device::create(&path, log_file, options).map(Arc::new).map_err(|error| match error.kind() {
            io::ErrorKind::AlreadyExists => defect_error(dir, name, LogDefect::Exists),
            _ => io_failure(format!("creating {}", path.display()), &error),
        })
    };
    let sync = || sync_dir(dir).map_err(|error| io_failure(format!("a sync of {}", dir.display()), &error));
    let witness_device = create_device(WITNESS_FILE_NAME, LogFile::CommitWitness)?;
    CommitWitness::create(&witness_device, row)
        .map_err(|error| io_failure(format!("filling {WITNESS_FILE_NAME}"), &error))?;
    sync()?;
    let store = create_device(STORE_FILE_NAME, LogFile::Store)?;
    run_redb(dir, &store, || {
        let database = open_database(&store, options)?;
        // An empty batch creates the tables and stores the row.
        write_batch(&database, &[], &row)?;
        database.close()?;
        Ok(())
    })?;
    sync()
}

/// Opens and verifies the log in `dir`.
pub(super) fn open(dir: &Path, options: &LogOptions) -> Result<OpenedLog, OpenError> {
    let open_device = |name: &str, log_file| {
        let path = dir.join(name);
        Device::open(&path, log_file, options).map(Arc::new).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => defect_error(dir, name, LogDefect::Missing),
            _ => io_failure(format!("opening {}", path.display()), &error),
        })
    };
    let witness_device = open_device(WITNESS_FILE_NAME, LogFile::CommitWitness)?;
    let store = open_device(STORE_FILE_NAME, LogFile::Store)?;
    let witness = CommitWitness::open(witness_device).map_err(|error| match error {
        WitnessError::Io(error) => io_failure(format!("reading {WITNESS_FILE_NAME}"), &error),
        WitnessError::Defect(defect) => defect_error(dir, WITNESS_FILE_NAME, defect),
    })?;
    check_uuid(witness.row(), options).map_err(|defect| defect_error(dir, WITNESS_FILE_NAME, defect))?;
    let store_bytes = store.len_bytes().map_err(|error| io_failure("reading the store's length", &error))?;
    if store_bytes < MIN_STORE_BYTES {
        return Err(defect_error(dir, STORE_FILE_NAME, LogDefect::StoreTooShort { found: store_bytes }));
    }
    let (database, row) = run_redb(dir, &store, || {
        let database = open_database(&store, options)?;
        let row = verify(&database, &witness, options)?;
        Ok((database, row))
    })?;
    let mut opened = OpenedLog { database, store, witness, row };
    opened.align_witness(dir)?;
    Ok(opened)
}

impl OpenedLog {
    /// Commits the unchanged state again and syncs the witness, which a crash may have left behind the store.
    fn align_witness(&mut self, dir: &Path) -> Result<(), OpenError> {
        let row = self.row.next();
        run_redb(dir, &self.store, || {
            write_batch(&self.database, &[], &row)?;
            Ok(())
        })?;
        self.witness
            .write(row)
            .and_then(|()| self.witness.sync())
            .map_err(|error| io_failure(format!("writing {WITNESS_FILE_NAME}"), &error))?;
        self.row = row;
        Ok(())
    }
}

fn open_database(store: &Arc<Device>, options: &LogOptions) -> Result<Database, redb::Error> {
    let mut builder = Database::builder();
    builder.set_cache_size(options.page_cache_bytes).set_check_integrity_on_open(true);
    Ok(builder.create_with_backend(DeviceBackend(store.clone()))?)
}

/// Runs redb on files that may be damaged. Errors and panics of redb become a refusal of the log, unless an I/O error
/// caused them. An I/O error is reported as a failure, because opening may succeed later.
fn run_redb<T>(dir: &Path, store: &Device, work: impl FnOnce() -> Result<T, LogDefect>) -> Result<T, OpenError> {
    let outcome = catch_unwind(AssertUnwindSafe(work));
    // A read beyond the end of the file has the kind `Corrupt`: the file is damaged, so a retry can't help.
    if let Some(failure) = store.first_failure()
        && failure.kind != FailureKind::Corrupt
    {
        return Err(OpenError::Failed(failure.clone()));
    }
    let defect = match outcome {
        Ok(Ok(value)) => return Ok(value),
        Ok(Err(defect)) => defect,
        Err(payload) => LogDefect::DatabasePanic(panic_text(payload.as_ref())),
    };
    Err(defect_error(dir, STORE_FILE_NAME, defect))
}

/// Verifies the state row and all records, and returns the row.
fn verify(database: &Database, witness: &CommitWitness, options: &LogOptions) -> Result<StateRow, LogDefect> {
    let transaction = database.begin_read()?;
    let table = transaction.open_table(STATE).map_err(|error| match error {
        redb::TableError::TableDoesNotExist(_) => LogDefect::NoStateRow,
        other => other.into(),
    })?;
    let stored = table.get(STATE_KEY)?.ok_or(LogDefect::NoStateRow)?;
    let row = StateRow::decode(stored.value()).map_err(|error| match error {
        CodecError::UnsupportedVersion { .. } => LogDefect::UnsupportedVersion(error),
        _ => LogDefect::BadStateRow(error),
    })?;
    check_uuid(&row, options)?;
    check_against_witness(&row, witness.row())?;
    check_records(&transaction, &row)?;
    Ok(row)
}

fn check_uuid(row: &StateRow, options: &LogOptions) -> Result<(), LogDefect> {
    if row.store_uuid == options.store_uuid {
        return Ok(());
    }
    Err(LogDefect::ForeignStore { found: row.store_uuid, expected: options.store_uuid })
}

fn check_against_witness(row: &StateRow, witnessed: &StateRow) -> Result<(), LogDefect> {
    if row.seq < witnessed.seq {
        return Err(LogDefect::BehindWitness { found: row.seq, witnessed: witnessed.seq });
    }
    if row.seq == witnessed.seq && row != witnessed {
        return Err(LogDefect::ContradictsWitness { seq: row.seq });
    }
    Ok(())
}

/// Checks that all records are intact and contiguous, and that the first and the last one match the state row.
fn check_records(transaction: &ReadTransaction, row: &StateRow) -> Result<(), LogDefect> {
    let mut first = None;
    let mut last: Option<LogPos> = None;
    let mut reader = RecordReader::new(transaction, 0..=u64::MAX)?;
    let mut body = Vec::new();
    while let Some(pos) = reader.next(&mut body)? {
        if let Some(previous) = last
            && previous.index.checked_add(1) != Some(pos.index)
        {
            return Err(LogDefect::Gap { after: previous.index, found: pos.index });
        }
        first.get_or_insert(pos.index);
        last = Some(pos);
    }
    if first != row.first {
        return Err(LogDefect::WrongFirst { found: first, expected: row.first });
    }
    // The first record must directly follow the purge position. A log that was never purged may begin anywhere.
    let after_purge = row.purged.and_then(|purged| purged.index.checked_add(1));
    if first.is_some() && after_purge.is_some() && first != after_purge {
        return Err(LogDefect::WrongFirst { found: first, expected: after_purge });
    }
    // A log without records ends at its purge position.
    let found = last.or(row.purged);
    if found != row.last {
        return Err(LogDefect::WrongLast { found, expected: row.last });
    }
    Ok(())
}

/// Returns the error for a defect of the file `name`. A later format is not damage, and so has an error of its own.
fn defect_error(dir: &Path, name: &str, defect: LogDefect) -> OpenError {
    let file = dir.join(name);
    match defect {
        LogDefect::UnsupportedVersion(version) => OpenError::WrittenByLaterRelease { file, version },
        defect => OpenError::Refused { file, defect: Box::new(defect) },
    }
}

fn io_failure(operation: impl Into<String>, error: &io::Error) -> OpenError {
    OpenError::Failed(StorageFailure::io(operation, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refuses_a_log_that_lacks_any_witnessed_append() {
        let row =
            |seq| StateRow { seq, first: Some(1), last: Some(LogPos { term: 1, index: seq }), ..StateRow::initial(1) };
        for seq in 1..5 {
            let checked = check_against_witness(&row(seq), &row(5));
            assert!(matches!(checked, Err(LogDefect::BehindWitness { .. })), "{seq} of 5 appends");
            assert!(check_against_witness(&row(4), &row(seq)).is_ok(), "the witness may lag");
        }
    }
}
