//! The errors after which a node can't continue to replicate. See [`crate::Node::failed`].

use prefixd_storage::RejoinHelp;
use std::path::PathBuf;

/// Why a node can't continue to replicate. The variants are the cases that the owner of a node handles differently.
#[derive(Clone, Debug, thiserror::Error)]
pub enum FatalError {
    /// A peer rejects the data directory. The node can rejoin with an empty directory.
    #[error(transparent)]
    DiskRejected(#[from] DiskRejected),
    /// A background task has panicked with this message. The node's health is unreliable, so the process must end.
    #[error("a background task panicked: {0}")]
    TaskPanicked(String),
    /// Any other failure of the disk, of Raft or of the node port, with its message for the operator.
    #[error("{0}")]
    Other(String),
}

/// A peer has found that this node's data directory is an outdated copy.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{peer} rejects this node's data directory: {reason}. {}", RejoinHelp(data_dir))]
pub struct DiskRejected {
    pub(super) peer: String,
    /// The explanation that the peer sent.
    pub(super) reason: String,
    pub(super) data_dir: PathBuf,
}
