//! Readiness and status of a node, and stalls of its disk and process.

pub(crate) mod audit;
pub(crate) mod capacity;
pub(crate) mod leader_handoff;
pub(crate) mod outcomes;
pub(crate) mod quorum_margin;
pub(crate) mod readiness;
pub(crate) mod readiness_tracker;
pub(crate) mod stall_detector;
pub(crate) mod state;
pub(crate) mod status;
mod write_refusal;
