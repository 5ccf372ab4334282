//! Configuration of a client.

use std::sync::Arc;
use std::time::Duration;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};

const LOOKUP_DEADLINE: Duration = Duration::from_millis(500);
/// Load balancers commonly close a connection that is silent for a minute.
const MAX_WAIT: Duration = Duration::from_secs(50);
const READ_DEADLINE: Duration = Duration::from_secs(2);

/// Configuration of a [`Client`](crate::Client).
#[derive(Clone, Debug)]
pub struct ClientConfig {
    /// gRPC addresses of the nodes, as `host:port`, `http://host:port` or, with TLS, `https://host:port`. Each
    /// address of a name is a node.
    pub endpoints: Vec<String>,
    /// True if each address of a name is a node. Otherwise a name is one node, at the first address that accepts a
    /// connection.
    pub expands_names: bool,
    /// Timeout of `choose` and `lookup` with all attempts. `None` stands for 0.5 s, or for `read_deadline` if that
    /// differs from its default.
    pub lookup_deadline: Option<Duration>,
    /// Longest time for which a request of `choose` waits in the queue, unless it has `max_wait_ms`. Zero turns waiting
    /// off.
    pub max_wait: Duration,
    /// Timeout of another read (`cache_state`, `heartbeat`) with all attempts.
    pub read_deadline: Duration,
    /// Timeout of a write (`report`, `publish`, `register`, `report_changes`) with all attempts.
    pub write_deadline: Duration,
    /// Timeout for connecting.
    pub connect_timeout: Duration,
    /// Maximum number of attempts.
    pub attempts_max: u32,
    /// Upper limit of the first random pause between attempts. It doubles with each attempt.
    pub backoff_base: Duration,
    /// Longest pause between attempts.
    pub backoff_max: Duration,
    /// Idle time before a keepalive ping, and timeout of its response.
    pub keepalive: Duration,
    /// Largest message that is sent or received.
    pub message_bytes_max: usize,
    /// TLS configuration; `None` for connections without TLS.
    pub tls: Option<Arc<rustls::ClientConfig>>,
    /// Authorization header of all calls, see [`ClientConfig::with_token`].
    pub authorization: Option<AsciiMetadataValue>,
    /// True if lookups are only tests, which the nodes don't count as traffic.
    pub is_dry_run: bool,
    /// Adds headers to each attempt, such as the trace context. It runs in the task of the caller.
    pub add_metadata: Option<fn(&mut MetadataMap)>,
}

impl ClientConfig {
    /// Returns the default configuration for these nodes.
    pub fn new<I>(endpoints: I) -> Self
    where
        I: IntoIterator,
        I::Item: Into<String>,
    {
        Self {
            endpoints: endpoints.into_iter().map(|endpoint| endpoint.into().trim().to_owned()).collect(),
            expands_names: true,
            lookup_deadline: None,
            max_wait: MAX_WAIT,
            read_deadline: READ_DEADLINE,
            write_deadline: Duration::from_secs(15),
            connect_timeout: Duration::from_secs(1),
            attempts_max: 100,
            backoff_base: Duration::from_millis(5),
            backoff_max: Duration::from_millis(500),
            keepalive: Duration::from_secs(2),
            message_bytes_max: 64 << 20,
            tls: None,
            authorization: None,
            is_dry_run: false,
            add_metadata: None,
        }
    }

    /// Sets a bearer token for all calls, without surrounding whitespace. Returns `None` if a header can't contain it.
    pub fn with_token(mut self, token: &str) -> Option<Self> {
        let mut value: AsciiMetadataValue = format!("Bearer {}", token.trim()).parse().ok()?;
        value.set_sensitive(true);
        self.authorization = Some(value);
        Some(self)
    }

    /// Returns the timeout of `choose` and `lookup`.
    pub(crate) fn lookup_timeout(&self) -> Duration {
        let default = if self.read_deadline == READ_DEADLINE { LOOKUP_DEADLINE } else { self.read_deadline };
        self.lookup_deadline.unwrap_or(default)
    }
}
