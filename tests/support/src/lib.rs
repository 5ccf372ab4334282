//! Ports, certificates, files, a clock and a stub engine for the tests of all crates. It depends on none of them.

#![expect(clippy::unwrap_used, missing_docs, reason = "only tests use this crate, and they may panic")]

pub mod certs;
pub mod clock;
pub mod fixtures;
pub mod model;
pub mod ports;
pub mod stub_engine;
