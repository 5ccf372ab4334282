//! Snapshots of the index at one log index, as a sequence of records. They are produced in slices, between which more
//! log entries can be applied; storing them is up to the caller.
//!
//! - `record`: the records. `page`: groups entries into records.
//! - `walk`: reads the entries of the index slab by slab. `check`: computes the digest of records.
//! - `apply::snapshot` begins and continues a snapshot; `apply::load` builds an index from records.

mod check;
pub(crate) mod page;
pub(crate) mod record;
pub(crate) mod walk;

pub use check::RecordDigest;

pub use crate::rows::{EntryPage, EntryRun, PartitionName, ReplicaName, RowError, StatsRow};
pub use record::{MAX_RECORD_BYTES, SNAPSHOT_VERSION, SessionRow, SnapshotHeader, SnapshotRecord};

use crate::applied::Totals;

/// Summary of the state at the beginning of a snapshot.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct SnapshotInfo {
    /// Digest of the state.
    pub digest: u128,
    /// Sizes of the state.
    pub totals: Totals,
    /// Time of the state in microseconds.
    pub time_us: u64,
}

/// Next part of a snapshot.
#[derive(Clone, Debug, PartialEq, Default)]
pub struct SnapshotSlice {
    /// Records; may be empty.
    pub records: Vec<SnapshotRecord>,
    /// True if the snapshot is complete.
    pub done: bool,
}

/// Error of a snapshot that can't be continued.
#[derive(Copy, Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no snapshot is in progress")]
pub struct SnapshotAborted;

/// Error from loading a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LoadError {
    /// The first record isn't a header, or there is a second header.
    #[error("a snapshot must start with a header and have no second one")]
    Header,
    /// The snapshot has a version that this build can't read.
    #[error("snapshot has version {found}, but this build reads versions up to {known}")]
    Version {
        /// Version of the snapshot.
        found: u16,
        /// Newest version that this build can read.
        known: u16,
    },
    /// A record is invalid.
    #[error("bad record: {0}")]
    Record(#[from] RowError),
    /// The digest of the loaded state is wrong.
    #[error("snapshot has digest {found:032x}, expected {expected:032x}")]
    Digest {
        /// Digest of the loaded state.
        found: u128,
        /// Expected digest.
        expected: u128,
    },
    /// The sizes of the loaded state differ from those in the header.
    #[error("sizes of the snapshot differ from its header: {found:?}, not {expected:?}")]
    Totals {
        /// Sizes of the loaded state.
        found: Box<Totals>,
        /// Sizes in the header.
        expected: Box<Totals>,
    },
}
