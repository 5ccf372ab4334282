//! Tests of the sidecar with recorded and random events, and between a fake engine and a fake node.

#![expect(clippy::unwrap_used, reason = "a test may panic")]

mod end_to_end;
mod fake_engine;
mod fake_node;
mod index_model;
mod index_node;
mod limits;
mod random_engine;
mod recorded;
