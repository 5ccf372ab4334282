//! Errors of a log: at open, and of calls on an open log.
//!
//! A log has two files. The *store* is a redb database with the records and the *state row*, a summary of the log with
//! the sequence number of the commit. The *commit witness* holds a copy of the last durable state row.

use std::path::PathBuf;
use std::sync::Arc;

use crate::codec::{ChecksumMismatch, CodecError};
use crate::failure::StorageFailure;
use crate::log::LogPos;

/// Error of a call on an open log.
#[derive(Clone, Debug, thiserror::Error)]
pub enum LogError {
    /// The log failed, now or earlier. It is unusable until it is opened again.
    #[error("the log store failed: {0}")]
    Failed(Arc<StorageFailure>),
    /// The log is closed.
    #[error("the log store is closed")]
    Closed,
    /// The records or the position don't continue the log.
    #[error("not contiguous: got index {found}, expected {expected}")]
    NotContiguous {
        /// Index that would continue the log.
        expected: u64,
        /// Index that was given.
        found: u64,
    },
    /// A record is too large.
    #[error("record {pos:?} has {bytes} bytes, the limit is {limit}")]
    TooLarge {
        /// Position of the record.
        pos: LogPos,
        /// Size of its body.
        bytes: usize,
        /// Limit in bytes.
        limit: usize,
    },
}

/// Error of creating or opening a log.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// A system call failed, for instance because the disk is full. A later attempt may succeed.
    #[error("{0}")]
    Failed(StorageFailure),
    /// A later release wrote the log. The data is good, but this release can't read it.
    #[error("{}: {version}: start the release that wrote it, or a later one", file.display())]
    WrittenByLaterRelease {
        /// File with the unknown version.
        file: PathBuf,
        /// A [`CodecError::UnsupportedVersion`], with the version that was found and the readable ones.
        version: CodecError,
    },
    /// The log is damaged, or older than what was reported durable. The node must not use this disk again, and nothing
    /// tries to repair it.
    #[error("{}: {defect}", file.display())]
    Refused {
        /// File with the defect.
        file: PathBuf,
        /// Defect that was found.
        defect: Box<LogDefect>,
    },
}

/// Defect of a stored log. A defect that is found at open makes the node refuse the log.
#[derive(Debug, thiserror::Error)]
pub enum LogDefect {
    /// The commit witness or the store is missing.
    #[error("the file is missing")]
    Missing,
    /// A log is to be created where there is one.
    #[error("the file exists already")]
    Exists,
    /// The commit witness has a wrong length.
    #[error("the commit witness is {found} bytes long, expected {expected}")]
    WitnessLength {
        /// Length of the file.
        found: u64,
        /// Length that it always has.
        expected: u64,
    },
    /// Both slots of the commit witness are damaged.
    #[error("no valid slot in the commit witness (first: {first}; second: {second})")]
    NoValidWitness {
        /// Error of the first slot.
        first: CodecError,
        /// Error of the second slot.
        second: CodecError,
    },
    /// A later release wrote the commit witness or the state row. Reported as [`OpenError::WrittenByLaterRelease`].
    #[error("{0}")]
    UnsupportedVersion(CodecError),
    /// The file belongs to another data directory.
    #[error("belongs to store {found:032x}, expected {expected:032x}")]
    ForeignStore {
        /// Store uuid in the file.
        found: u128,
        /// Store uuid of the identity.
        expected: u128,
    },
    /// The store is shorter than redb's header.
    #[error("the store is only {found} bytes long")]
    StoreTooShort {
        /// Length of the file.
        found: u64,
    },
    /// redb reported an error.
    #[error("redb refused it: {0}")]
    Database(#[source] Box<redb::Error>),
    /// redb panicked with this message.
    #[error("redb panicked over it: {0}")]
    DatabasePanic(String),
    /// The state row is missing.
    #[error("no state row")]
    NoStateRow,
    /// The state row is damaged.
    #[error("bad state row: {0}")]
    BadStateRow(#[source] CodecError),
    /// The store is older than the commit witness, so changes that were reported durable are lost.
    #[error("the log is older than its commit witness: sequence {found}, but {witnessed} was durable")]
    BehindWitness {
        /// Sequence in the state row.
        found: u64,
        /// Sequence in the commit witness.
        witnessed: u64,
    },
    /// State row and commit witness have the same sequence and different content.
    #[error("state row and commit witness differ at sequence {seq}")]
    ContradictsWitness {
        /// Sequence of both.
        seq: u64,
    },
    /// A record is damaged.
    #[error("bad record at index {index}: {reason}")]
    BadRecord {
        /// Index of the record.
        index: u64,
        /// Defect that was found.
        reason: RecordDefect,
    },
    /// A read didn't find a record that the log should have.
    #[error("no record at index {index}")]
    MissingRecord {
        /// Index of the record.
        index: u64,
    },
    /// The first record has the wrong index.
    #[error("the first record has index {found:?}, expected {expected:?}")]
    WrongFirst {
        /// Index of the first record.
        found: Option<u64>,
        /// Index according to the state row.
        expected: Option<u64>,
    },
    /// Records are missing in the middle.
    #[error("records are missing: index {after} is followed by {found}")]
    Gap {
        /// Index of the record before the gap.
        after: u64,
        /// Index of the record after the gap.
        found: u64,
    },
    /// The last record has the wrong position.
    #[error("the last record is {found:?}, expected {expected:?}")]
    WrongLast {
        /// Position of the last record.
        found: Option<LogPos>,
        /// Position according to the state row.
        expected: Option<LogPos>,
    },
}

/// redb has an error type for each kind of call. They also wrap I/O errors, so callers ask the file for an I/O failure
/// before they report the defect.
impl<E: Into<redb::Error>> From<E> for LogDefect {
    fn from(error: E) -> LogDefect {
        LogDefect::Database(Box::new(error.into()))
    }
}

/// Defect of a stored record.
#[derive(Copy, Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecordDefect {
    /// The record has a wrong length.
    #[error("torn: {found} bytes, expected {expected}")]
    Torn {
        /// Bytes that are stored.
        found: usize,
        /// Bytes according to its header.
        expected: usize,
    },
    /// The checksum is wrong.
    #[error(transparent)]
    Checksum(#[from] ChecksumMismatch),
    /// Large records are stored in parts, and a part belongs to no record or is out of order.
    #[error("unexpected part of a record")]
    StrayPart,
}
