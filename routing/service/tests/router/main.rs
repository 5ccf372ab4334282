//! Tests of a node with a router in this process, called over the network.

#![expect(clippy::unwrap_used, reason = "a test may panic")]

mod advice;
mod choose;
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
use std::cell::OnceCell;
use std::net::SocketAddr;
use std::sync::LazyLock;
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, SemaphorePermit};
use tonic::transport::Endpoint;

const ROUTER: NodeExtension =
    NodeExtension { settings: &prefixd_routing_service::settings::SETTINGS, start: prefixd_routing_service::start };

/// The router estimates the work of its engines from real time, so a node must get a fair share of a core, whatever
/// `RUST_TEST_THREADS` says.
const RUNNING_TESTS_PER_CORE: usize = 3;

static RUNNING_TESTS: LazyLock<Semaphore> = LazyLock::new(|| {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    Semaphore::new(cores * RUNNING_TESTS_PER_CORE)
});

thread_local! {
    /// Each test has its own thread, whose end releases the permit.
    static TEST_PERMIT: OnceCell<SemaphorePermit<'static>> = const { OnceCell::new() };
}

/// Waits until this test may run nodes.
async fn acquire_test_permit() {
    if TEST_PERMIT.with(|held| held.get().is_none()) {
        let permit = RUNNING_TESTS.acquire().await.unwrap();
        TEST_PERMIT.with(|held| drop(held.set(permit)));
    }
}

/// Starts a node that accepts the router's settings, and waits until it is ready.
async fn start_node(flags: &[(&str, &str)]) -> Server {
    start_node_with_limits(flags, patient_limits()).await
}

/// Limits with which a node waits for the tokens of a request, however slow the machine is.
fn patient_limits() -> FixedLimits {
    FixedLimits { tokens_wait: TIMEOUT, ..FixedLimits::default() }
}

async fn start_node_with_limits(flags: &[(&str, &str)], limits: FixedLimits) -> Server {
    acquire_test_permit().await;
    Server::launch(flags, limits, Some(ROUTER)).await.wait_ready().await
}

async fn overview(server: &Server) -> RouterOverview {
    let (status, _, body) = server.internal("GET", "/overview", "").await;
    assert_eq!(status, 200, "{body}");
    serde_json::from_str(&body).unwrap()
}
