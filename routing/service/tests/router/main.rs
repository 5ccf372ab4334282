//! Tests of a node with a router in this process, called over the network.

#![expect(clippy::unwrap_used, reason = "a test may panic")]

mod advice;
mod conversations;
mod full_duplex;
mod gateway;
mod metrics;
mod pools;
mod proxy;
mod recorded;
mod restart;

use prefixd_harness::in_process::*;
use prefixd_proto::inferencecache as wire;
use prefixd_routing_service::overview::RouterOverview;
use prefixd_server::config::FixedLimits;
use prefixd_test_support::ports;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tonic::transport::Endpoint;

const ROUTER: NodeExtension =
    NodeExtension { settings: &prefixd_routing_service::settings::SETTINGS, start: prefixd_routing_service::start };

/// Starts a node that accepts the router's settings, and waits until it is ready.
async fn start_node(flags: &[(&str, &str)]) -> Server {
    start_node_with_limits(flags, patient_limits()).await
}

/// Limits with which a node waits for the tokens of a request, however slow the machine is.
fn patient_limits() -> FixedLimits {
    FixedLimits { tokens_wait: TIMEOUT, ..FixedLimits::default() }
}

async fn start_node_with_limits(flags: &[(&str, &str)], limits: FixedLimits) -> Server {
    Server::launch(flags, limits, Some(ROUTER)).await.wait_ready().await
}

async fn overview(server: &Server) -> RouterOverview {
    let (status, _, body) = server.internal("GET", "/overview", "").await;
    assert_eq!(status, 200, "{body}");
    serde_json::from_str(&body).unwrap()
}
