//! Tests of commands against running nodes.

mod compatibility;
mod demo;
mod doctor;
mod engines;
mod entries;
mod exit_codes;
mod explain;
mod many_cores;
mod one_address;
mod private_files;
mod replicas;
mod report;
mod sidecar_check;
mod sudo;
mod telemetry;
mod templates;
mod tenants;
mod top;
mod wrong_ports;

use prefixd_harness::in_process::*;
use prefixd_proto::inferencecache as wire;
use prefixd_server::startup::listeners::BoundAddrs;
use prefixd_test_support::ports;
use std::net::SocketAddr;
use std::time::Duration;
