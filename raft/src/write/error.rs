//! Results of writes.
//!
//! Callers act on the variants of [`SubmitError`]. Each variant holds a cause, which explains it to the user. The
//! leader answers a forwarded write with the variant and the text of the cause, so each type of cause has a
//! `FromLeader`.

use crate::transport::peer_error::PeerError;
use crate::types::Reply;
use crate::write::refusal::Refusal;
use crate::write::timeline::LeaderTimes;
use prefixd_storage::CodecError;
use std::error::Error;
use std::sync::Arc;
use tonic::Status;

/// Error of a submission. The submission may have been applied nevertheless.
#[derive(Clone, Debug, thiserror::Error)]
pub enum SubmitError {
    /// The queue of this node, or of the leader, is full.
    #[error("the ingest queue is full: {0}")]
    QueueFull(#[from] QueueFull),
    /// No leader or no quorum in time, or this node is stopping.
    #[error("not committed in time: {0}")]
    Unavailable(#[from] Unavailable),
    /// The disk of this node, of the leader, or of too many members is below its reserve.
    #[error("no disk space: {0}")]
    NoDiskSpace(#[from] NoDiskSpace),
    /// The submission can never be accepted.
    #[error(transparent)]
    Rejected(#[from] Rejected),
}

impl From<SubmitError> for Status {
    fn from(error: SubmitError) -> Self {
        match error {
            SubmitError::QueueFull(_) | SubmitError::NoDiskSpace(_) => Self::resource_exhausted(error.to_string()),
            SubmitError::Unavailable(_) => Self::unavailable(error.to_string()),
            SubmitError::Rejected(_) => Self::invalid_argument(error.to_string()),
        }
    }
}

/// The limit that a submission has reached.
#[derive(Clone, Debug, thiserror::Error)]
pub enum QueueFull {
    #[error("this node's queue has reached its limit in bytes")]
    LocalBytes,
    #[error("this node's queue has reached its limit in submissions")]
    LocalSubmissions,
    #[error("this node's queue has reached its limit in bytes for the tenant")]
    TenantBytes,
    #[error("the leader's queue has reached its limit in bytes")]
    ProposerBytes,
    #[error("the leader's queue has reached its limit in commands")]
    ProposerCommands,
    #[error("{0}")]
    FromLeader(String),
}

/// The reason why a submission wasn't committed and applied in time.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Unavailable {
    #[error("this node is stopping")]
    Stopping,
    /// This node refuses all writes for now. Unlike a [`Rejected`] submission, this one may succeed later.
    #[error(transparent)]
    RefusingWrites(Refusal),
    /// This node was removed, has no Raft instance, or has lost its disk. The text is that of the node's status.
    #[error("{status}")]
    NotReplicating { status: String },
    #[error("the time limit passed before it was sent to the leader")]
    NotSent,
    #[error("no leader accepted it")]
    NoLeader,
    #[error("{addr} {source}")]
    LeaderAddress { addr: String, source: PeerError },
    #[error("call to the last known leader at {addr}: {source}")]
    LeaderCall { addr: String, source: PeerError },
    #[error("the leader did not answer in time")]
    LeaderTimeout,
    #[error("not committed by a quorum in time")]
    NoQuorum,
    #[error("the new leader has not yet read the clocks of a quorum")]
    ClocksUnknown,
    #[error("committed, but not applied on this node in time")]
    NotApplied,
    #[error("Raft has stopped")]
    RaftStopped,
    /// An error of openraft, whose types stay inside this crate.
    #[error(transparent)]
    Raft(Arc<dyn Error + Send + Sync>),
    #[error("{0}")]
    FromLeader(String),
}

/// The disks that are below their reserve. `problem` is the description in the node's status.
#[derive(Clone, Debug, thiserror::Error)]
pub enum NoDiskSpace {
    #[error("{problem}")]
    Local { problem: String },
    #[error("the disks of {without_space} of {voters} members are low on space")]
    TooManyVoters { without_space: usize, voters: usize },
    #[error("{0}")]
    FromLeader(String),
}

/// The reason why a submission can never be accepted.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Rejected {
    #[error("an update takes {bytes} bytes, but the queue limit is {limit}")]
    TooLarge { bytes: usize, limit: usize },
    /// The command can't be encoded or decoded.
    #[error(transparent)]
    Codec(CodecError),
    #[error("{0}")]
    FromLeader(String),
}

/// Error of one attempt to commit a command.
#[derive(Clone, Debug)]
pub(crate) enum ProposeError {
    /// The node isn't the leader. Holds the id of the leader, if it is known.
    NotLeader(Option<u64>),
    /// The error for the caller, unless a later attempt succeeds.
    Submit(SubmitError),
}

impl<E: Into<SubmitError>> From<E> for ProposeError {
    fn from(error: E) -> Self {
        Self::Submit(error.into())
    }
}

/// A command that is committed, and applied on the leader.
#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct CommittedCommand {
    /// Log index of the command.
    pub(crate) index: u64,
    pub(crate) reply: Reply,
    pub(crate) times: LeaderTimes,
}

/// Result of one attempt to commit a command.
pub(crate) type ProposeResult = Result<CommittedCommand, ProposeError>;

/// The log index of a submission that wrote nothing. Waiting for it to be applied ends at once.
pub(crate) const NOTHING_WRITTEN: u64 = 0;

/// The highest log index that contains a delta of a submission, or why the submission failed.
pub(crate) type SubmitResult = Result<u64, SubmitError>;
