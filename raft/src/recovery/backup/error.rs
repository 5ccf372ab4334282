//! Errors of verifying and restoring backups.

use crate::entry_codec::FEATURE_MAX;
use prefixd_index::LoadError;
use prefixd_storage::{BackupError, CodecError, DataDirError, LogError, OpenError, SnapshotError};
use std::path::{Path, PathBuf};
use std::{fmt, io};

/// The reason why a file is not a valid backup.
#[derive(Debug, thiserror::Error)]
pub enum VerifyError {
    /// The file is unreadable, truncated or damaged, is not a backup, or has a later format.
    #[error(transparent)]
    File(#[from] BackupError),
    /// The checksums are right, but the content is invalid.
    #[error("{}: {source}; use another backup", path.display())]
    Content {
        /// The file.
        path: PathBuf,
        /// What is wrong with its content.
        source: ContentError,
    },
}

/// A defect in the content of a backup. Records are numbered from 0.
#[derive(Debug, thiserror::Error)]
pub enum ContentError {
    #[error("record {number}: {source}")]
    UndecodableRecord { number: u64, source: io::Error },
    /// The record was decoded, but the index rejects it.
    #[error("record {number}: {source}")]
    InvalidRecord { number: u64, source: LoadError },
    /// Each record is valid, but the state that they form is not.
    #[error(transparent)]
    InvalidState(LoadError),
    #[error("its records have digest {found:032x}, its header says {expected:032x}")]
    WrongDigest { found: u128, expected: u128 },
    #[error("it holds {found}; its header says {expected}")]
    WrongCounts { found: RowCounts, expected: RowCounts },
    #[error("members: {0}")]
    InvalidMembers(#[source] io::Error),
    /// The trailer of the file is missing.
    #[error("no end")]
    NoEnd,
}

impl ContentError {
    pub(super) fn in_file(self, path: &Path) -> VerifyError {
        VerifyError::Content { path: path.to_owned(), source: self }
    }
}

/// The counts in which the records of a backup must agree with its header.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct RowCounts {
    pub(super) entries: u64,
    /// Entries of cleared replicas, which no sweep has removed yet.
    pub(super) dead_entries: u64,
    pub(super) stats_rows: u64,
    pub(super) sessions: u64,
}

impl fmt::Display for RowCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { entries, dead_entries, stats_rows, sessions } = self;
        write!(f, "{entries} entries, {dead_entries} dead ones, {stats_rows} stats rows, {sessions} sessions")
    }
}

/// The reason why a backup can't be restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The file is not a valid backup.
    #[error(transparent)]
    Invalid(#[from] VerifyError),
    /// The feature level of the backup's cluster is higher than this release supports.
    #[error(
        "{}: taken at feature level {found}, this release reads up to {FEATURE_MAX}: restore it with the release that \
         took it ({release}), or a later one",
        path.display()
    )]
    FeatureLevel {
        /// The file.
        path: PathBuf,
        /// Feature level of the backup's cluster.
        found: u32,
        /// Release that wrote the backup.
        release: String,
    },
    /// The data directory is in use, is not empty, or can't be written.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The new log can't be opened.
    #[error(transparent)]
    OpenLog(#[from] OpenError),
    /// The new log can't be written.
    #[error(transparent)]
    WriteLog(#[from] LogError),
    /// The new snapshot can't be written.
    #[error(transparent)]
    WriteSnapshot(#[from] SnapshotError),
    /// The new membership can't be encoded.
    #[error(transparent)]
    EncodeMembers(#[from] CodecError),
    /// The new membership is invalid, or a file of the restore can't be stored and read back.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<BackupError> for RestoreError {
    fn from(error: BackupError) -> Self {
        Self::Invalid(error.into())
    }
}
