//! Creation and opening of a log.
//!
//! The files are created in the order witness, store, identity (by the caller), each synced before the next. So the
//! files that a crash during creation leaves differ from those of a log that lost a file. At open all records are
//! verified, and a log that is not what was reported durable is refused. Nothing is repaired, except by redb itself.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;

use redb::{Database, ReadTransaction, ReadableDatabase};

use crate::atomic_file::sync_dir;
use crate::codec::CodecError;
use crate::failure::{FailureKind, StorageFailure, panic_text};
use crate::log::LogPos;
use crate::log::commit_witness::{CommitWitness, WITNESS_FILE_NAME};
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
    let create = |name: &str, file| {
        let path = dir.join(name);
        Device::create(&path, file, options).map(Arc::new).map_err(|error| match error.kind() {
            io::ErrorKind::AlreadyExists => refused(dir, name, LogDefect::Exists),
            _ => failed(format!("creating {}", path.display()), &error),
        })
    };
    let sync = || sync_dir(dir).map_err(|error| failed(format!("a sync of {}", dir.display()), &error));
    let witness_device = create(WITNESS_FILE_NAME, LogFile::CommitWitness)?;
    CommitWitness::create(witness_device, row)
        .map_err(|error| failed(format!("filling {WITNESS_FILE_NAME}"), &error))?;
    sync()?;
    let store = create(STORE_FILE_NAME, LogFile::Store)?;
    run_redb(dir, &store, || {
        let database = open_database(&store, options)?;
        write_batch(&database, &[], &mut row.clone())?;
        database.close()?;
        Ok(())
    })?;
    sync()
}

/// Opens and verifies the log in `dir`.
pub(super) fn open(dir: &Path, options: &LogOptions) -> Result<OpenedLog, OpenError> {
    let open = |name: &str, file| {
        let path = dir.join(name);
        Device::open(&path, file, options).map(Arc::new).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => refused(dir, name, LogDefect::Missing),
            _ => failed(format!("opening {}", path.display()), &error),
        })
    };
    let witness_device = open(WITNESS_FILE_NAME, LogFile::CommitWitness)?;
    let store = open(STORE_FILE_NAME, LogFile::Store)?;
    let witness = CommitWitness::open(witness_device)
        .map_err(|error| failed(format!("reading {WITNESS_FILE_NAME}"), &error))?
        .map_err(|defect| refused(dir, WITNESS_FILE_NAME, defect))?;
    check_uuid(witness.row(), options).map_err(|defect| refused(dir, WITNESS_FILE_NAME, defect))?;
    let found = store.len_bytes().map_err(|error| failed("reading the store's length", &error))?;
    if found < MIN_STORE_BYTES {
        return Err(refused(dir, STORE_FILE_NAME, LogDefect::StoreTooShort { found }));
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
    /// Commits the unchanged state under the next sequence, and syncs the witness, so that both agree from here on.
    fn align_witness(&mut self, dir: &Path) -> Result<(), OpenError> {
        let mut row = self.row.next();
        run_redb(dir, &self.store, || {
            write_batch(&self.database, &[], &mut row)?;
            Ok(())
        })?;
        self.witness
            .write(row)
            .and_then(|()| self.witness.sync())
            .map_err(|error| failed(format!("writing {WITNESS_FILE_NAME}"), &error))?;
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
    Err(refused(dir, STORE_FILE_NAME, defect))
}

/// Verifies the state row and all records, and returns the row.
fn verify(database: &Database, witness: &CommitWitness, options: &LogOptions) -> Result<StateRow, LogDefect> {
    let transaction = database.begin_read()?;
    let stored = match transaction.open_table(STATE) {
        Ok(table) => table.get(STATE_KEY)?.map(|row| StateRow::decode(row.value())),
        Err(redb::TableError::TableDoesNotExist(_)) => None,
        Err(error) => return Err(error.into()),
    };
    let row = stored.ok_or(LogDefect::NoStateRow)?.map_err(|error| match error {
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
    let mut reader = RecordReader::new(transaction, 0, u64::MAX)?;
    let mut body = Vec::new();
    while let Some(pos) = reader.next(&mut body)? {
        if let Some(before) = last
            && before.index.checked_add(1) != Some(pos.index)
        {
            return Err(LogDefect::Gap { after: before.index, found: pos.index });
        }
        first.get_or_insert(pos.index);
        last = Some(pos);
    }
    // If the log has records and was purged, its first record must follow the purge position.
    let after_purge = row.purged.and_then(|purged| purged.index.checked_add(1));
    let expected = if row.first.is_some() { after_purge.or(row.first) } else { None };
    if first != row.first || first != expected {
        return Err(LogDefect::WrongFirst { found: first, expected });
    }
    let found = last.or(row.purged);
    if found != row.last {
        return Err(LogDefect::WrongLast { found, expected: row.last });
    }
    Ok(())
}

fn refused(dir: &Path, name: &str, defect: LogDefect) -> OpenError {
    let file = dir.join(name);
    match defect {
        LogDefect::UnsupportedVersion(version) => OpenError::WrittenByLaterRelease { file, version },
        defect => OpenError::Refused { file, data_dir: dir.to_owned(), defect },
    }
}

fn failed(operation: impl Into<String>, error: &io::Error) -> OpenError {
    OpenError::Failed(StorageFailure::io(operation, error))
}
