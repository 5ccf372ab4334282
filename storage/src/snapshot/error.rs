//! Errors of snapshots.

use std::io;
use std::path::{Path, PathBuf};

use crate::codec::{ChecksumMismatch, CodecError};
use crate::failure::{FailureKind, kind_of};

/// Error of writing or reading a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// A system call failed.
    #[error("{}: {source}", path.display())]
    Io {
        /// File or directory of the call.
        path: PathBuf,
        /// Error of the system.
        source: io::Error,
    },
    /// sled failed or panicked.
    #[error("{}: sled failed to {operation}: {source}", path.display())]
    Database {
        /// Directory of the database.
        path: PathBuf,
        /// Operation that failed.
        operation: &'static str,
        /// Error or panic of sled.
        source: SledError,
    },
    /// The manifest is damaged or of a later release.
    #[error("{}: {source}", path.display())]
    Manifest {
        /// Path of the manifest.
        path: PathBuf,
        /// Defect of its content.
        source: CodecError,
    },
    /// The records or files differ from what was written.
    #[error("{}: {source}", path.display())]
    Damaged {
        /// File or directory with the damage.
        path: PathBuf,
        /// Damage that was found.
        source: Box<Damage>,
    },
    /// The store accepts no new snapshots.
    #[error("{}: the store is closed", path.display())]
    StoreClosed {
        /// Directory of the store.
        path: PathBuf,
    },
    /// The database was closed, for instance by another reader after an error of its own.
    #[error("{}: the database is closed", path.display())]
    DatabaseClosed {
        /// Directory of the database.
        path: PathBuf,
    },
    /// A record is too large.
    #[error("the record has {bytes} bytes, the limit is {limit}")]
    TooLarge {
        /// Size of the record.
        bytes: usize,
        /// Limit in bytes.
        limit: usize,
    },
    /// The manifest has a wrong number of records.
    #[error("the manifest has {manifest} records, but {written} were written")]
    WrongCount {
        /// Number in the manifest.
        manifest: u64,
        /// Number of written records.
        written: u64,
    },
}

impl SnapshotError {
    /// Returns true if the content on disk is damaged, so that the snapshot should be set aside. A failed read says
    /// nothing about the content.
    ///
    /// sled has no single error for damage and may even panic, so all its failures count, except for a held lock and a
    /// failed system call. A manifest of a later release counts too; `SnapshotStore::find_later_format`
    /// detects that case beforehand.
    pub fn is_damage(&self) -> bool {
        match self {
            SnapshotError::Io { source, .. } => {
                matches!(source.kind(), io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof)
            }
            SnapshotError::Database { source, .. } => !source.is_caused_by_environment(),
            SnapshotError::Manifest { .. } | SnapshotError::Damaged { .. } => true,
            SnapshotError::StoreClosed { .. }
            | SnapshotError::DatabaseClosed { .. }
            | SnapshotError::TooLarge { .. }
            | SnapshotError::WrongCount { .. } => false,
        }
    }

    pub(super) fn io(path: &Path) -> impl FnOnce(io::Error) -> SnapshotError {
        let path = path.to_owned();
        move |source| SnapshotError::Io { path, source }
    }

    pub(super) fn damaged(path: &Path, source: Damage) -> SnapshotError {
        SnapshotError::Damaged { path: path.to_owned(), source: Box::new(source) }
    }
}

/// Failure of a call to sled.
#[derive(Debug, thiserror::Error)]
pub enum SledError {
    #[error(transparent)]
    Failed(sled::Error),
    #[error("a panic: {message}")]
    Panicked { message: String, is_disk_full: bool },
}

impl SledError {
    /// Returns true if the content of the files can't be the cause of the failure.
    fn is_caused_by_environment(&self) -> bool {
        let is_failed_call = match self {
            SledError::Failed(sled::Error::Io(error)) => {
                error.raw_os_error().is_some() && error.kind() != io::ErrorKind::NotFound
            }
            SledError::Failed(_) | SledError::Panicked { .. } => false,
        };
        self.is_disk_full() || self.is_locked() || is_failed_call
    }

    pub(super) fn is_disk_full(&self) -> bool {
        match self {
            SledError::Failed(sled::Error::Io(error)) => kind_of(error) == FailureKind::DiskFull,
            SledError::Failed(_) => false,
            SledError::Panicked { is_disk_full, .. } => *is_disk_full,
        }
    }

    /// Returns true if another handle holds the lock of the database. sled returns no other error of this kind.
    pub(super) fn is_locked(&self) -> bool {
        matches!(self, SledError::Failed(sled::Error::Io(error)) if error.kind() == io::ErrorKind::Other)
    }
}

/// Damage of a snapshot's files or records.
#[derive(Debug, thiserror::Error)]
pub enum Damage {
    #[error("the file is missing")]
    MissingFile,
    #[error("the file has {found} bytes, expected {expected}")]
    FileLength { found: u64, expected: u64 },
    #[error("checksum mismatch: computed {computed:032x}, stored {stored:032x}")]
    FileChecksum { computed: u128, stored: u128 },
    #[error("the database has blob files, which sled doesn't sync")]
    BlobFiles,
    #[error("the database changes each time it is opened")]
    UnstableFiles,
    #[error("chunk {number} is missing or is not a chunk")]
    MissingChunk { number: u64 },
    #[error("record {number} has a length of {bytes} bytes")]
    RecordLength { number: u64, bytes: usize },
    #[error("record {number}: {source}")]
    RecordChecksum { number: u64, source: ChecksumMismatch },
    #[error(
        "{} records in {} bytes with checksum {:032x}, expected {} in {} with {:032x}",
        found.records, found.bytes, found.checksum, expected.records, expected.bytes, expected.checksum
    )]
    WrongTotals { found: Box<StreamTotals>, expected: Box<StreamTotals> },
}

/// Number, size and checksum of all records of a snapshot.
#[derive(Debug, PartialEq, Eq)]
pub struct StreamTotals {
    pub records: u64,
    pub bytes: u64,
    pub checksum: u128,
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::io::Errno;

    #[test]
    fn a_held_lock_or_a_failed_system_call_is_not_damage() {
        for (cause, is_damage) in [
            (io::Error::other("the lock is held"), false),
            (io::Error::from(Errno::MFILE), false),
            (io::Error::from(Errno::ACCESS), false),
            (io::Error::from(Errno::IO), false),
            (io::Error::from(io::ErrorKind::UnexpectedEof), true),
        ] {
            let source = SledError::Failed(sled::Error::Io(cause));
            let error = SnapshotError::Database { path: PathBuf::new(), operation: "open", source };
            assert_eq!(error.is_damage(), is_damage, "{error}");
        }
    }
}
