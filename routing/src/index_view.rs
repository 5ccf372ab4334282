//! Read access to the index, which the server provides.

use prefixd_index::View;
use std::sync::Arc;

/// The index at one point in time.
pub struct IndexView {
    /// State of the index.
    pub view: Arc<View>,
    /// Cluster time in microseconds.
    pub now_us: u64,
}

/// Returns the current state of the index.
pub type ReadIndex = Arc<dyn Fn() -> IndexView + Send + Sync>;
