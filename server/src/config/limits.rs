//! The limits whose defaults follow from the node's memory or from other settings.

use crate::config::memory::node_bytes;
use crate::config::{Config, Settings};
use prefixd_routing::MemoryLimits;
use rustix::process::{Resource, getrlimit};
use std::time::Duration;

const MIB: usize = 1 << 20;
/// Most connections of a port by default.
const MAX_CONNECTIONS: usize = 8_192;
/// File descriptors that a connection counts as: its own, that to its engine, that of one further HTTP/2 stream, and a
/// reserve for files and other ports.
const DESCRIPTORS_PER_CONNECTION: u64 = 4;

impl Config {
    /// Connection limit of each port for clients and gateways: the setting, or its default for this machine.
    pub fn max_connections(&self) -> usize {
        if let Some(limit) = self.settings.max_connections {
            return saturate(limit);
        }
        let descriptors = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX);
        let by_memory = MemoryLimits::new(node_bytes()).connections();
        MAX_CONNECTIONS.min(by_memory).min(saturate(descriptors / DESCRIPTORS_PER_CONNECTION))
    }

    /// Bytes for the messages on the gRPC port: the setting, or its default for this machine.
    pub fn max_call_bytes(&self) -> usize {
        let default = saturate(node_bytes() / 16).min(256 * MIB).max(2 * self.settings.max_message_bytes);
        self.settings.max_call_bytes.unwrap_or(default)
    }

    /// Bytes for the updates that wait for the log: the setting, or its default for this machine.
    pub fn queue_bytes(&self) -> usize {
        self.settings.queue_bytes.unwrap_or(saturate(node_bytes() / 16).clamp(16 * MIB, 64 * MIB))
    }
}

impl Settings {
    /// Time within which a gRPC client must respond to a keepalive ping.
    pub(crate) fn grpc_keepalive_timeout(&self) -> Duration {
        self.grpc_keepalive_interval / 2
    }
}

fn saturate(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}
