//! The limits that aren't settings, and the limits whose defaults follow from the node's memory or from other settings.

use crate::config::Config;
use crate::config::memory::{default_index_bytes, node_bytes};
use crate::config::settings::CALL_TIMEOUT;
use prefixd_net::tls::{CONNECTION_BYTES, connections_for_memory};
use rustix::process::{Resource, getrlimit};
use std::time::Duration;

const MIB: usize = 1 << 20;
/// Upper bound of the default for `--max-connections`.
const MAX_DEFAULT_CONNECTIONS: usize = 8_192;
/// File descriptors budgeted per connection: one for the client, two for connections to engines, and one in reserve for
/// files and other ports.
const DESCRIPTORS_PER_CONNECTION: u64 = 4;
/// Memory of a gRPC call with a small request or response.
const CALL_BYTES: usize = 32 << 10;
/// Maximum number of `token_ids` in a lookup. Larger lookups return NO_HINT.
pub(crate) const MAX_TOKEN_IDS: usize = 1 << 20;
/// Maximum size of `prompt_text` in a lookup, and of a prompt that RenderTemplate returns.
pub(crate) const MAX_PROMPT_BYTES: usize = MIB;

// Bounds of the limits that scale with the node's memory.
const MAX_CALLS: usize = 16_384;
const MIN_CALLS_PER_CONNECTION: usize = 128;
const MAX_CALLS_PER_CONNECTION: usize = 1_024;
const MAX_INGEST_STREAMS: usize = 4_096;
const MAX_HTTP_CONNECTIONS: usize = 512;
const MAX_DEFAULT_CALL_BYTES: usize = 256 * MIB;
const MIN_WRITE_QUEUE_BYTES: usize = 16 * MIB;
const MAX_WRITE_QUEUE_BYTES: usize = 64 * MIB;

/// Limits that no setting changes. Tests that run a node in their own process lower them to reach a limit quickly,
/// or raise them to be independent of the machine's speed.
#[derive(Copy, Clone, Debug)]
pub struct FixedLimits {
    /// Maximum number of concurrent calls on the gRPC port, including streams.
    pub max_concurrent_calls: usize,
    /// Maximum number of concurrent calls (HTTP/2 streams) per gRPC connection.
    pub max_calls_per_connection: u32,
    /// Maximum number of open ingest streams (ReportCacheState). The limit reserves capacity for lookups.
    pub max_ingest_streams: usize,
    /// Minimum delay between a peer becoming ready and asking clients to reconnect. It exceeds the 30 s for which DNS
    /// servers and gRPC libraries cache addresses.
    pub rebalance_delay: Duration,
    /// Timeout of calls on the gRPC port, excluding ingest streams.
    pub call_timeout: Duration,
    /// Maximum size of the unacknowledged reports of an ingest stream. At the limit, the node pauses reading.
    pub max_unacked_bytes: usize,
    /// Maximum time that an ingest stream waits for a complete message.
    pub ingest_idle_timeout: Duration,
    /// Timeout for the client of an event stream to read one page of a listing and the changes queued before it.
    pub listing_page_timeout: Duration,
    /// Idle time of a gRPC connection before a keepalive ping. Pings detect clients that disappeared without closing
    /// the connection.
    pub grpc_keepalive_interval: Duration,
    /// Maximum number of connections on each of `--http-addr` and `--internal-addr`. At the limit, the oldest
    /// connection is closed.
    pub max_http_connections: usize,
    /// Maximum number of running and queued tokenizations, of which one tenant can use half.
    pub max_tokenizations: usize,
    /// Maximum time that a routed request with a small body waits for its tokenization.
    pub tokens_wait: Duration,
    /// Timeout of a token review, after which the request fails with status 503.
    pub token_review_timeout: Duration,
}

impl Default for FixedLimits {
    fn default() -> Self {
        let memory = saturating_usize(node_bytes());
        let memory_for_calls = memory / 8;
        let memory_per_http_port = memory / 32;
        let max_concurrent_calls = (memory_for_calls / CALL_BYTES).min(MAX_CALLS);
        // One connection can take only a fraction of the calls.
        let calls_per_connection = (max_concurrent_calls / 8).clamp(MIN_CALLS_PER_CONNECTION, MAX_CALLS_PER_CONNECTION);
        Self {
            max_concurrent_calls,
            max_calls_per_connection: calls_per_connection as u32,
            max_ingest_streams: (max_concurrent_calls / 2).min(MAX_INGEST_STREAMS),
            rebalance_delay: Duration::from_secs(40),
            call_timeout: CALL_TIMEOUT,
            max_unacked_bytes: 8 * MIB,
            ingest_idle_timeout: Duration::from_secs(60),
            listing_page_timeout: Duration::from_secs(30),
            grpc_keepalive_interval: Duration::from_secs(20),
            max_http_connections: (memory_per_http_port / CONNECTION_BYTES).min(MAX_HTTP_CONNECTIONS),
            max_tokenizations: 64,
            tokens_wait: Duration::from_millis(250),
            token_review_timeout: Duration::from_secs(5),
        }
    }
}

impl FixedLimits {
    /// Time within which a gRPC client must respond to a keepalive ping.
    pub fn grpc_keepalive_timeout(&self) -> Duration {
        self.grpc_keepalive_interval / 2
    }
}

impl Config {
    /// Connection limit of each port for clients and gateways: the setting, or its default for this machine.
    pub fn max_connections(&self) -> usize {
        if let Some(limit) = self.settings.max_connections {
            return saturating_usize(limit);
        }
        let descriptors = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX);
        let by_memory = connections_for_memory(node_bytes());
        let by_descriptors = saturating_usize(descriptors / DESCRIPTORS_PER_CONNECTION);
        MAX_DEFAULT_CONNECTIONS.min(by_memory).min(by_descriptors)
    }

    /// Memory limit of the index: the setting, or its default for this machine. As in the flag and in the replicated
    /// state, 0 means no limit.
    pub fn max_index_bytes(&self) -> u64 {
        self.settings.max_index_bytes.map_or_else(default_index_bytes, |bytes| bytes as u64)
    }

    /// Memory limit of the messages on the gRPC port: the setting, or its default for this machine.
    pub fn max_call_bytes(&self) -> usize {
        let share_of_memory = saturating_usize(node_bytes() / 16).min(MAX_DEFAULT_CALL_BYTES);
        let two_messages = 2 * self.settings.max_message_bytes;
        self.settings.max_call_bytes.unwrap_or(share_of_memory.max(two_messages))
    }

    /// Memory limit of the deltas that are queued for the Raft log.
    pub fn write_queue_bytes(&self) -> usize {
        self.max_call_bytes().clamp(MIN_WRITE_QUEUE_BYTES, MAX_WRITE_QUEUE_BYTES)
    }
}

pub(super) fn saturating_usize(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}
