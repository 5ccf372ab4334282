//! Errors of opening the data directory at a start, and of opening the log again after a full disk.

use crate::consensus::instance::{StartRaftError, StopTimedOut};
use crate::context::untrusted_disk::ADVICE_WITHOUT_PEERS;
use crate::membership::bootstrap_state::DiskFailure;
use crate::state::snapshot_load::MissingSnapshot;
use prefixd_storage::{
    CodecError, DataDirError, FailureKind, IdentityError, LogError, LogPos, OpenError, SnapshotError,
};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::task::JoinError;

/// The reason why a node can't open its data directory. Where possible, the message says what to do.
#[derive(Debug, thiserror::Error)]
pub enum OpenDiskError {
    #[error(transparent)]
    DataDir(DataDirError),
    #[error(
        "{source}: there is not enough space for a node. Free space on the file system of {dir} (`df -h {dir}` shows \
         it), then start this node again",
        dir = data_dir.display()
    )]
    DiskFull { data_dir: PathBuf, source: Box<DataDirError> },
    #[error(
        "{}: this data directory belongs to the node {owner}, not {node_name}: start it with --node-name={owner}, or \
         with another --data-dir",
        data_dir.display()
    )]
    OtherNode { data_dir: PathBuf, owner: String, node_name: String },
    #[error("{0}: start the release that wrote it, or use another --data-dir")]
    LaterSnapshotFormat(#[source] SnapshotError),
    #[error("{0}; the snapshots are kept: check the disk, and start the node again")]
    Snapshots(#[from] SnapshotError),
    #[error(transparent)]
    MissingSnapshot(#[from] MissingSnapshot),
    #[error(transparent)]
    BootstrapState(#[from] DiskFailure),
    /// Files are damaged, and with an empty directory the node would create a new cluster.
    #[error("{0}. {ADVICE_WITHOUT_PEERS}")]
    CannotRejoin(Box<OpenDiskError>),
    /// Files are damaged, and a standalone node has failed to move them aside.
    #[error("{damage}; {source}")]
    NotMovedAside { damage: Box<OpenDiskError>, source: Box<DataDirError> },
    #[error("the disk is stalled: opening it took more than {0:?}")]
    Stalled(Duration),
    #[error("opening the disk failed: {0}")]
    Panicked(#[from] JoinError),
}

/// The classes of [`OpenDiskError`] on which a node acts.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum OpenDiskErrorKind {
    /// Files are damaged or missing.
    Damaged,
    /// The directory can't be read or written, or has the format of a later release. Its content may be intact.
    Inaccessible,
    /// This node must leave the directory alone, and must not start.
    Refused,
}

impl OpenDiskError {
    /// Wraps an error of the directory `data_dir`, with advice if its disk is full.
    pub(super) fn from_data_dir(data_dir: &Path, error: DataDirError) -> Self {
        if error.is_disk_full() {
            return Self::DiskFull { data_dir: data_dir.to_owned(), source: Box::new(error) };
        }
        Self::DataDir(error)
    }

    pub(super) fn kind(&self) -> OpenDiskErrorKind {
        match self {
            Self::DataDir(error) => data_dir_error_kind(error),
            Self::MissingSnapshot(_) | Self::NotMovedAside { .. } => OpenDiskErrorKind::Damaged,
            Self::OtherNode { .. } | Self::CannotRejoin(_) => OpenDiskErrorKind::Refused,
            Self::DiskFull { .. }
            | Self::LaterSnapshotFormat(_)
            | Self::Snapshots(_)
            | Self::BootstrapState(_)
            | Self::Stalled(_)
            | Self::Panicked(_) => OpenDiskErrorKind::Inaccessible,
        }
    }
}

fn data_dir_error_kind(error: &DataDirError) -> OpenDiskErrorKind {
    use OpenDiskErrorKind::{Damaged, Inaccessible, Refused};
    match error {
        DataDirError::InUse { .. }
        | DataDirError::UnfinishedRestore { .. }
        | DataDirError::NotEmpty { .. }
        | DataDirError::WrongState { .. } => Refused,
        // A later format can't always be told from damage. Keep the files, but don't refuse to start.
        DataDirError::Identity(IdentityError::Unreadable { source: CodecError::UnsupportedVersion { .. }, .. })
        | DataDirError::Log(OpenError::WrittenByLaterRelease { .. }) => Inaccessible,
        DataDirError::Io { .. } | DataDirError::Identity(IdentityError::Io { .. }) => Inaccessible,
        DataDirError::Log(OpenError::Failed(failure)) if failure.kind == FailureKind::Io => Inaccessible,
        DataDirError::Incomplete { .. } | DataDirError::Identity(_) | DataDirError::Log(_) => Damaged,
    }
}

/// The reason why a running node can't use its log after a full disk.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReopenError {
    #[error(transparent)]
    Open(#[from] DataDirError),
    #[error("opening the log failed unexpectedly: {0}")]
    Panicked(#[from] JoinError),
    #[error("could not bring the reopened log up to date: {0}")]
    CatchUp(#[from] LogError),
    #[error("the log was closed while missing entries were appended")]
    Closed,
    #[error(
        "the log was reopened, but it holds {found:?} where {applied:?} was applied; the next start reconciles the log \
         and the index"
    )]
    Diverged { found: Option<LogPos>, applied: LogPos },
    #[error(
        "the log is purged up to index {purged}, but the snapshot that was loaded on the full disk only reaches \
         {applied}: start this node again, now that there is space"
    )]
    SnapshotTooOld { purged: u64, applied: u64 },
    /// `failure` is the description in the node's status.
    #[error("the log failed before this node belonged to a cluster: {failure}")]
    NoCluster { failure: String },
    #[error(transparent)]
    StopRaft(#[from] StopTimedOut),
    #[error("could not restart Raft: {0}")]
    StartRaft(#[from] StartRaftError),
}

impl ReopenError {
    /// True if the disk is still full, so that a later attempt may succeed. All other errors are fatal.
    pub(super) fn is_disk_full(&self) -> bool {
        match self {
            Self::Open(error) => error.is_disk_full(),
            Self::CatchUp(LogError::Failed(failure)) => failure.kind == FailureKind::DiskFull,
            Self::CatchUp(_)
            | Self::Panicked(_)
            | Self::Closed
            | Self::Diverged { .. }
            | Self::SnapshotTooOld { .. }
            | Self::NoCluster { .. }
            | Self::StopRaft(_)
            | Self::StartRaft(_) => false,
        }
    }
}
