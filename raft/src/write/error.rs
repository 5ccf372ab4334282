//! Results of writes.

use crate::types::Reply;
use crate::write::timeline::LeaderTimes;
use tonic::Status;

/// Error of a submission. The submission may have been applied all the same.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SubmitError {
    /// The queue of this node, or of the leader, is full.
    #[error("the ingest queue is full: {0}")]
    QueueFull(String),
    /// No leader or no quorum in time, or this node is stopping.
    #[error("not committed in time: {0}")]
    Unavailable(String),
    /// The disk of this node, of the leader, or of too many members is below its reserve.
    #[error("no disk space: {0}")]
    NoDiskSpace(String),
    /// The submission can never be accepted.
    #[error("{0}")]
    Rejected(String),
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

/// Error of one attempt to commit a command.
#[derive(Clone, Debug)]
pub(crate) enum ProposeError {
    /// The node does not lead. The leader, if known.
    NotLeader(Option<u64>),
    /// Another attempt may succeed.
    Submit(SubmitError),
    /// The command can't be encoded or decoded.
    Invalid(String),
}

/// A committed and applied command.
#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct CommittedCommand {
    /// Its log index.
    pub(crate) index: u64,
    pub(crate) reply: Reply,
    pub(crate) times: LeaderTimes,
}

pub(crate) type ProposeResult = Result<CommittedCommand, ProposeError>;
