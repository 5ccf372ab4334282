//! Keeps one key from taking all connections of the port with its requests.

use parking_lot::Mutex;
use prefixd_net::caller_usage::CallerUsage;
use prefixd_net::keys::ClientId;
use std::sync::Arc;

/// Requests that a key may have for each connection that no request uses.
const REQUESTS_PER_FREE_CONNECTION: usize = 8;

/// The requests in flight of each key. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Shares(Arc<Mutex<CallerUsage<ClientId>>>);

/// A guard that counts one request against its client's share.
pub(super) struct Share {
    shares: Shares,
    client: ClientId,
}

impl Shares {
    /// Counts a request. Returns `None` if the client has used up its share of `max_connections`.
    pub(super) fn take(&self, client: ClientId, max_connections: usize) -> Option<Share> {
        let mut requests = self.0.lock();
        let free = max_connections.saturating_sub(requests.total());
        if requests.held_by(&client) >= REQUESTS_PER_FREE_CONNECTION * free {
            return None;
        }
        requests.add(&client, 1);
        Some(Share { shares: self.clone(), client })
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.shares.0.lock().remove(&self.client, 1);
    }
}
