//! Tests of a whole node in this process, called over the network.

#![expect(clippy::unwrap_used, reason = "a test may panic")]

mod bad_input;
mod call_memory;
mod early_acks;
mod engine_reports;
mod grpc_api;
mod internal_http;
mod large_answers;
mod limits;
mod node_tls;
mod overview;
mod page;
mod pd_route;
mod policy_file;
mod prompt_text;
mod raw_client;
mod reloads;
mod removals;
mod report_findings;
mod streams;
mod tls;
mod token_review;
mod tokens;

use prefixd_harness::in_process::*;
use prefixd_proto::inferencecache as wire;
use prefixd_proto::inferencecache::inference_cache_client::InferenceCacheClient;
use prefixd_server::config::{Config, FixedLimits, ServeArgs};
use prefixd_server::startup::listeners::BoundAddrs;
use prefixd_test_support::ports;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tonic::transport::{Channel, Endpoint};
