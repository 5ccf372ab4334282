//! Asks *stubs*, the clients that use the libraries of the gRPC project, to reconnect while this node is ready. A stub
//! resolves a host name again, or gets another node from a load balancer, only when its connection ends. Calls and
//! streams in progress continue.

use crate::grpc::GrpcContext;
use crate::grpc::drain::DRAIN_INTERVAL;
use axum::http::header::{HeaderMap, USER_AGENT};
use std::ops::Range;
use std::sync::atomic::Ordering;
use tokio::time::sleep;

/// Range of a random factor on `rebalance_delay`, so that the nodes close their connections at different times.
const JITTER: Range<f64> = 1.0..1.75;
/// The first check waits for `rebalance_delay` divided by this number, to ignore peers that start with this node.
const START_DELAY_DIVISOR: u32 = 8;
/// Part of the user agent of each stub of the gRPC project. Other clients gain nothing from a new connection, and
/// tonic may fail a call when it receives GOAWAY.
const STUB_AGENT: &str = "grpc-";

impl GrpcContext {
    /// Records whether the headers of a call are from a stub.
    pub(super) fn detect_stub(&self, headers: &HeaderMap) {
        if self.has_stubs.load(Ordering::Relaxed) {
            return;
        }
        let agent = headers.get(USER_AGENT).and_then(|agent| agent.to_str().ok());
        if agent.is_some_and(|agent| agent.contains(STUB_AGENT)) {
            self.has_stubs.store(true, Ordering::Relaxed);
        }
    }

    /// Reconnects the stubs after a peer has become ready, so that they find its address. Never returns.
    pub(super) async fn rebalance(&self) {
        let delay = self.limits.rebalance_delay;
        sleep(delay / START_DELAY_DIVISOR).await;
        let mut ready = self.node.ready_peer_start_ids();
        loop {
            self.node.peer_statuses_updated().await;
            let before = std::mem::replace(&mut ready, self.node.ready_peer_start_ids());
            if ready.is_subset(&before) {
                continue;
            }
            // Wait until the cached DNS answers without the peer's address have expired.
            sleep(delay.mul_f64(rand::random_range(JITTER))).await;
            self.reconnect_stubs("another node has become ready").await;
        }
    }

    /// Reconnects the stubs at intervals while this node is ready, but refuses writes. Never returns.
    ///
    /// The first interval lets a load balancer drop failed peers, to which it would otherwise send this node's lookups.
    pub(super) async fn reconnect_while_refusing(&self) {
        loop {
            self.node.refused_writes_for(DRAIN_INTERVAL).await;
            if self.node.is_ready() {
                self.reconnect_stubs("this node refuses writes").await;
            }
        }
    }

    /// Sends GOAWAY on all connections, if a stub has called since the last time.
    async fn reconnect_stubs(&self, reason: &str) {
        if !self.has_stubs.swap(false, Ordering::Relaxed) {
            return;
        }
        tracing::info!("asking the clients of the gRPC port to reconnect, because {reason}");
        // Apply the writes that were acknowledged early, so that a client can read them on its next connection.
        self.drains.mark_closing();
        self.node.flush(self.node.last_early_ack()).await;
        self.drains.close_connections();
    }
}
