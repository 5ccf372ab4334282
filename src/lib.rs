//! The prefixd server and its command line. [`server`] runs a node: configuration, the gRPC and HTTP ports, telemetry.
//! Replication is in prefixd-raft, the index in prefixd-index; commands that are clients of a cluster are in
//! prefixd-tools.

#![cfg_attr(test, expect(clippy::unwrap_used, reason = "a test may panic"))]

pub mod advice;
pub mod auth;
pub mod cli;
pub mod config;
pub mod ctl;
pub mod grpc;
pub mod http;
pub mod metrics;
pub mod server;

#[cfg(test)]
mod tests;
