//! Tests of `prefixd doctor` with real nodes, engines and sidecars: each test breaks one thing, and the command must name it. The engines
//! are those of `prefixd simulated-engine`, or only their HTTP pages.

#![expect(clippy::unwrap_used, clippy::expect_used, reason = "a test that cannot go on says so by panicking")]

mod deployment;
mod engine_settings;
mod gateway_settings;
mod node_settings;
