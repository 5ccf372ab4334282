//! Errors of backup files.

use std::io;
use std::path::{Path, PathBuf};

use crate::backup::BackupEnd;
use crate::codec::{ChecksumMismatch, CodecError, Magic};

/// Error of writing or reading a backup file.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The file could not be read or written.
    #[error("{}: {source}", path.display())]
    Io {
        /// Path of the file.
        path: PathBuf,
        /// Error of the system.
        source: io::Error,
    },
    /// The file is not a backup.
    #[error("{}: not a prefixd backup: it begins with \"{}\", not \"PFBK\"", path.display(), found.escape_ascii())]
    NotABackup {
        /// Path of the file.
        path: PathBuf,
        /// First four bytes of the file.
        found: Magic,
    },
    /// This release can't read the format of the backup.
    #[error(
        "{}: backup format version {found} is not readable by this release, which reads {oldest} to {newest}; use the \
         release that wrote it",
        path.display()
    )]
    UnsupportedVersion {
        /// Path of the file.
        path: PathBuf,
        /// Version that was found.
        found: u16,
        /// Oldest readable version.
        oldest: u16,
        /// Newest readable version.
        newest: u16,
    },
    /// The end of the backup is missing.
    #[error("{}: incomplete: it ends after {bytes} bytes; take the backup again, or use another one", path.display())]
    Truncated {
        /// Path of the file.
        path: PathBuf,
        /// Length of the file.
        bytes: u64,
    },
    /// The content differs from what was written.
    #[error("{}: damaged at byte {at}: {source}; use another backup", path.display())]
    Damaged {
        /// Path of the file.
        path: PathBuf,
        /// Offset of the damaged part.
        at: u64,
        /// Damage that was found.
        source: Damage,
    },
    /// A record, or a chunk after compression, is too large to be written.
    #[error("the record has {bytes} bytes, the limit is {limit}")]
    TooLarge {
        /// Size of the record or chunk.
        bytes: usize,
        /// Limit in bytes.
        limit: usize,
    },
}

impl BackupError {
    pub(super) fn io(path: &Path) -> impl FnOnce(io::Error) -> BackupError {
        let path = path.to_owned();
        move |source| BackupError::Io { path, source }
    }

    pub(super) fn damaged(path: &Path, at: u64, source: Damage) -> BackupError {
        BackupError::Damaged { path: path.to_owned(), at, source }
    }
}

/// Damage of a backup file.
#[derive(Debug, thiserror::Error)]
pub enum Damage {
    #[error("header: {0}")]
    Header(#[source] CodecError),
    #[error("the header has a length of {bytes} bytes")]
    HeaderTooLarge { bytes: usize },
    #[error("this is neither a chunk nor the end")]
    UnknownMagic,
    #[error("the head of a chunk: {0}")]
    HeadChecksum(#[source] ChecksumMismatch),
    #[error("chunk {chunk} is larger than a chunk may be")]
    ChunkTooLarge { chunk: u64 },
    #[error("chunk {chunk}: expected chunk {expected}")]
    ChunkOutOfOrder { chunk: u64, expected: u64 },
    #[error("chunk {chunk}: {source}")]
    ChunkChecksum { chunk: u64, source: ChecksumMismatch },
    #[error("chunk {chunk}: can't be decompressed: {source}")]
    Decompression { chunk: u64, source: io::Error },
    #[error("chunk {chunk}: {found} bytes, expected {expected}")]
    ChunkLength { chunk: u64, found: usize, expected: usize },
    #[error("a record exceeds the end of chunk {chunk}")]
    RecordBeyondChunk { chunk: u64 },
    #[error("chunk {chunk} has more bytes than its records")]
    BytesAfterRecords { chunk: u64 },
    #[error("the end: {0}")]
    EndChecksum(#[source] ChecksumMismatch),
    #[error("the end has {stored:?}, but the file has {computed:?}")]
    WrongTotals { stored: Box<BackupEnd>, computed: Box<BackupEnd> },
    #[error("there are bytes after the end of the backup")]
    BytesAfterEnd,
}
