//! Reads the states that a node's status encodes in more than one field.

use crate::admin::StatusResponse;

impl StatusResponse {
    /// Returns the disk problem despite which the node is ready. The message carries it in `unready_reason`, which is
    /// otherwise empty on a ready node.
    pub fn disk_problem(&self) -> Option<&str> {
        (self.ready && !self.unready_reason.is_empty()).then_some(&self.unready_reason)
    }
}
