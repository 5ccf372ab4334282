//! Errors of snapshots.

use std::io;
use std::path::{Path, PathBuf};

use crate::codec::CodecError;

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
    #[error("{}: sled failed to {operation}: {detail}", path.display())]
    Database {
        /// Directory of the database.
        path: PathBuf,
        /// Operation that failed.
        operation: &'static str,
        /// Error or panic of sled.
        detail: String,
        /// True if the disk was full.
        disk_full: bool,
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
    #[error("{}: {what}", path.display())]
    Damaged {
        /// File or directory with the damage.
        path: PathBuf,
        /// Description of the damage.
        what: String,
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
    /// Returns true if the content on disk is damaged or unreadable. After other errors another attempt may succeed.
    pub fn is_damage(&self) -> bool {
        match self {
            SnapshotError::Io { source, .. } => {
                matches!(source.kind(), io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof)
                    || source.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error())
            }
            SnapshotError::Database { disk_full, .. } => !disk_full,
            _ => true,
        }
    }

    pub(super) fn io(path: &Path) -> impl FnOnce(io::Error) -> SnapshotError {
        let path = path.to_owned();
        move |source| SnapshotError::Io { path, source }
    }

    pub(super) fn damaged(path: &Path, what: impl Into<String>) -> SnapshotError {
        SnapshotError::Damaged { path: path.to_owned(), what: what.into() }
    }
}

/// A damaged generation that was renamed, so that it is not used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SetAside {
    /// New path of its directory.
    pub path: PathBuf,
    /// Damage that was found.
    pub reason: String,
}
