//! Keeps a client's connection open when the port is at its limit.

use prefixd_net::tls::{ConnectionSlot, RequestGuard};
use std::sync::OnceLock;

/// The protection of a connection during one request. It ends when dropped.
pub(super) struct Protection {
    pub(super) connection: ConnectionSlot,
    guard: OnceLock<RequestGuard>,
}

impl Protection {
    /// Creates a protection that hasn't begun.
    pub(super) fn new(connection: ConnectionSlot) -> Self {
        Self { connection, guard: OnceLock::new() }
    }

    /// Resolves when the connection must be closed to admit a new connection.
    pub(super) async fn evicted(&self) {
        self.connection.evicted().await;
    }

    /// Records that the client is authorized, and keeps its connection from being closed for a new one.
    pub(super) fn begin(&self) {
        self.guard.get_or_init(|| self.connection.begin_request());
        self.connection.authorize();
    }
}
