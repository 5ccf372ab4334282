//! Passes a node from a running process, the *predecessor*, to a new one, the *successor* (docs/upgrade.md).
//!
//! | sender | message | meaning |
//! |---|---|---|
//! | predecessor | `Offer` | its listening sockets, and a stream for its live state |
//! | successor | `Release` | its settings are valid, and it has all its ports |
//! | predecessor | `Released` | the data directory is unlocked; the predecessor still serves from memory |
//! | successor | `Serving` | it is ready and accepts connections; the predecessor stops accepting |
//!
//! The predecessor may send `Refused` in place of either of its messages.
//!
//! If the connection ends before `Serving`, the predecessor keeps the node. Messages are JSON, and different releases
//! exchange them: add only optional fields.

mod channel;
mod predecessor;
mod successor;

pub(super) use predecessor::{Predecessor, ProcessExit, StartResources, take_over_or_bind};
pub(super) use successor::{LiveStateWriter, Successor, SuccessorListener, spawn_successor};
