//! The sizes of the router's buffers and tables, as shares of the node's memory. See docs/size-a-cluster.md.

const MIB: usize = 1 << 20;

/// Limits that follow from the memory of a node.
#[derive(Copy, Clone, Debug)]
pub struct MemoryLimits {
    node_bytes: usize,
}

impl MemoryLimits {
    /// Limits for a node that may use `node_bytes` of memory.
    pub fn new(node_bytes: u64) -> Self {
        Self { node_bytes: usize::try_from(node_bytes).unwrap_or(usize::MAX) }
    }

    /// Bytes for requests while they are read, parsed, queued or kept for a retry, and for the buffers of WebSockets.
    pub(crate) fn request_bytes(self) -> usize {
        self.node_bytes / 3
    }

    /// Bytes for the blocks of conversations.
    pub(crate) fn turn_bytes(self) -> usize {
        self.share(16, 256 * MIB)
    }

    /// Bytes for the engines of conversations.
    pub(crate) fn placement_bytes(self) -> usize {
        self.share(16, 64 * MIB)
    }

    /// Bytes for the reservations of a tenant's live conversations.
    pub(crate) fn reservation_bytes(self) -> usize {
        self.share(32, 96 * MIB)
    }

    /// Bytes for the cache of the node's own tokenizers.
    pub(crate) fn token_cache_bytes(self) -> usize {
        self.share(32, 256 * MIB)
    }

    /// Bytes for the ids of a tenant's stored responses.
    pub(crate) fn stored_response_bytes(self) -> usize {
        self.share(64, 32 * MIB)
    }

    /// Bytes for the earlier prompts by which cache misses are explained.
    pub(crate) fn history_bytes(self) -> usize {
        self.share(32, 64 * MIB)
    }

    /// Memory limit in bytes for the latest requests. The journal's queue has a separate limit of the same size.
    pub(crate) fn journal_bytes(self) -> usize {
        self.share(128, 16 * MIB)
    }

    /// Bytes of live state that wait for one other node.
    pub(crate) fn outbox_bytes(self) -> usize {
        self.share(64, 32 * MIB)
    }

    fn share(self, divisor: usize, max_bytes: usize) -> usize {
        (self.node_bytes / divisor).min(max_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prefixd_net::tls::{CONNECTION_BYTES, connections_for_memory};

    #[test]
    fn all_limits_together_fit_into_the_node() {
        let limits = MemoryLimits::new(256 << 20);
        let parts = [
            2 * connections_for_memory(256 << 20) * CONNECTION_BYTES,
            limits.request_bytes(),
            limits.turn_bytes(),
            limits.placement_bytes(),
            limits.reservation_bytes(),
            limits.token_cache_bytes(),
            limits.stored_response_bytes(),
            limits.history_bytes(),
            2 * limits.journal_bytes(),
            2 * limits.outbox_bytes(),
        ];
        assert!(parts.iter().sum::<usize>() < limits.node_bytes, "{parts:?}");
    }
}
