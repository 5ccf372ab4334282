//! The errors after which a node can't continue to replicate. See [`crate::Node::failed`].

/// Why a node can't continue to replicate. [`crate::Node::exit_required`] handles the variants differently.
#[derive(Clone, Debug, thiserror::Error)]
pub enum FatalError {
    /// A background task has panicked with this message. The node's health is unreliable, so the process must end.
    #[error("a background task panicked: {0}")]
    TaskPanicked(String),
    /// Any other failure of the disk, of Raft or of the node port, with its message for the operator.
    #[error("{0}")]
    Other(String),
}
