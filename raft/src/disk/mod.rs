//! The log and the snapshots on disk, and what happens when the disk is full or damaged.

pub(crate) mod deferred_open;
pub(crate) mod directory_monitor;
pub(crate) mod error;
pub(crate) mod leader_handoff;
pub(crate) mod log_callbacks;
pub(crate) mod log_recovery;
pub(crate) mod open;
pub(crate) mod space_monitor;
pub(crate) mod standalone;
pub(crate) mod storage;
