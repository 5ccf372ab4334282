//! The implementation of `prefixd serve`: settings, ports, tokens and metrics around the Raft node and the router.
//! [`startup::run`] starts and stops the parts in order; start reading there.

#![cfg_attr(test, expect(clippy::unwrap_used, reason = "a test may panic"))]

pub mod advice;
pub mod auth;
pub mod config;
pub mod finding_codes;
pub mod grpc;
pub mod health;
pub mod http;
mod kubernetes;
pub mod live;
pub mod metrics;
pub mod startup;
mod subscribe;
mod trace_context;
