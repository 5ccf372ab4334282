//! Accepts and opens connections, with or without TLS.
//!
//! Each connection gets its TLS configuration from a callback, so renewed certificates take effect without a restart. A
//! handshake has a timeout, and counts toward the connection limit of its port.

mod accept;
mod connect;
mod connection;

pub use crate::connection_limit::{
    CONNECTION_BYTES, ConnectionLimiter, ConnectionPermit, ConnectionSlot, RequestGuard, connections_for_memory,
};
pub use accept::{Incoming, incoming, incoming_balanced};
pub use connect::{connector, dial, handshake};
pub use connection::{Connection, remote_addr};

use crate::handshakes::Handshakes;
use futures::future::BoxFuture;
use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

/// Time limit of a TLS handshake. Without TLS, time limit for the first bytes of the client.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the current server configuration.
pub type CurrentAcceptConfig = Arc<dyn Fn() -> AcceptConfig + Send + Sync>;
/// Returns the current client configuration.
pub type ClientTls = Arc<dyn Fn() -> Arc<rustls::ClientConfig> + Send + Sync>;

/// Configuration for the handshake of an accepted connection.
pub enum AcceptConfig {
    /// The handshake of rustls, which rejects a server name that is neither a host name nor an IP address.
    Standard(Arc<rustls::ServerConfig>),
    /// Leaves the handshake to another TLS implementation.
    Custom(CustomHandshake),
}

/// Does the server's side of a TLS handshake, and returns the encrypted connection.
pub type CustomHandshake = Box<dyn FnOnce(TcpStream) -> BoxFuture<'static, io::Result<Box<dyn Socket>>> + Send>;

/// TLS of a listening port.
#[derive(Clone)]
pub struct PortTls {
    /// Current server configuration.
    pub accept_config: CurrentAcceptConfig,
    /// Outcomes of the handshakes.
    pub handshakes: Arc<Handshakes>,
}

/// Mutual TLS between nodes.
#[derive(Clone)]
pub struct NodeTls {
    /// For incoming connections.
    pub port: PortTls,
    /// For connections to peers.
    pub client: ClientTls,
}

impl fmt::Debug for NodeTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("NodeTls")
    }
}

/// A TCP stream, with or without TLS.
pub trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}
