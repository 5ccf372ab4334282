//! Read access to the index, which the server provides.

use prefixd_index::{MatchRule, View};
use std::sync::Arc;

/// The index at one point in time.
pub struct IndexView {
    /// State of the index.
    pub view: Arc<View>,
    /// Cluster time in microseconds.
    pub now_us: u64,
    /// Whether the local state is up to date with the cluster.
    pub freshness: Freshness,
    /// The rule of the node's lookups.
    pub match_rule: MatchRule,
}

/// Whether a node has the cluster's latest state.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// The node hasn't been ready yet.
    Starting,
    /// The node has heard from a leader recently.
    Current,
    /// It hasn't for too long.
    Stale,
    /// Its disk takes no writes, or the node is being upgraded. Registrations remain in force, but the index
    /// doesn't know what the engines have cached.
    ReadOnly,
}

/// Returns the current state of the index.
pub type ReadIndex = Arc<dyn Fn() -> IndexView + Send + Sync>;
