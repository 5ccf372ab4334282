//! The implementation of `prefixd serve`: settings, ports, tokens and metrics around the Raft node.
//! [`startup::run`] starts and stops the parts in order; start reading there. The router is an [`extension`].

pub mod advice;
pub mod auth;
pub mod config;
mod engine_counters;
pub mod extension;
pub mod finding_codes;
pub mod grpc;
pub mod health;
pub mod http;
pub mod kubernetes;
pub mod live;
mod lookup_samples;
pub mod metrics;
pub mod overview;
pub mod recent_lookups;
pub mod startup;
pub mod time_format;
pub mod traces;
