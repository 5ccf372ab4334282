//! The replicated state: the thread that owns the index, its snapshots, and cluster time.

pub(crate) mod apply_load;
pub(crate) mod apply_thread;
pub(crate) mod change_history;
pub(crate) mod cluster_clock;
pub(crate) mod dropped_reports;
pub(crate) mod published;
pub(crate) mod snapshot_codec;
pub(crate) mod snapshot_load;
mod snapshot_pace;
pub(crate) mod tenant_costs;
