//! Lets plain gRPC stubs find a node that has a new address. A stub resolves its name again only when a connection ends,
//! so some time after a peer has become ready, this node asks its clients to reconnect.

use crate::grpc::GrpcContext;
use axum::http::header::{HeaderMap, USER_AGENT};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::sleep;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Peers that are ready within this part of the delay have started together with this node.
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

    /// Watches the peers. Never ends.
    pub(super) async fn rebalance(&self) {
        let delay = self.limits.rebalance_delay;
        sleep(delay / START_DELAY_DIVISOR).await;
        let mut known = self.node.ready_peers();
        loop {
            sleep(CHECK_INTERVAL).await;
            let before = std::mem::replace(&mut known, self.node.ready_peers());
            if known.is_subset(&before) {
                continue;
            }
            // The nodes close their connections at different times.
            sleep(delay.mul_f64(rand::random_range(1.0..1.75))).await;
            if !self.has_stubs.swap(false, Ordering::Relaxed) {
                continue;
            }
            tracing::info!("asking the clients of the gRPC port to reconnect, because another node has become ready");
            // A client must read its early acknowledged writes on its next connection too.
            self.drains.mark_closing();
            self.node.flush(self.node.last_early_ack()).await;
            self.drains.close_connections();
        }
    }
}
