//! Ports, certificates, files, a clock and a stub engine for the tests of all crates. It depends on none of them.

#![expect(missing_docs, reason = "only tests use this crate")]

pub mod certs;
pub mod clock;
pub mod fixtures;
pub mod model;
pub mod ports;
pub mod stub_engine;
