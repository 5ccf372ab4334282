//! The requests that wait for admission at this node, within a limit of memory. At the limit, the client that holds
//! most loses its newest request.

use parking_lot::Mutex;
use prefixd_net::caller_usage::CallerUsage;
use prefixd_net::keys::ClientId;
use std::collections::BTreeMap;
use tokio_util::sync::CancellationToken;

/// Minimum memory charged for a waiting request.
const REQUEST_BYTES: usize = 32 << 10;

/// The waiting requests of all tenants.
pub(super) struct WaitingRequests {
    max_bytes: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    bytes: CallerUsage<ClientId>,
    /// By number, the oldest first.
    requests: BTreeMap<u64, Entry>,
    next_number: u64,
}

struct Entry {
    client: ClientId,
    bytes: usize,
    refusal: CancellationToken,
}

/// A guard for a request that this node holds.
pub(super) struct Queued<'a> {
    all: &'a WaitingRequests,
    number: u64,
    /// Cancelled when the request must give up its memory.
    pub(super) refusal: CancellationToken,
}

impl WaitingRequests {
    pub(super) fn new(max_bytes: usize) -> Self {
        Self { max_bytes, state: Mutex::default() }
    }

    /// Adds a request whose body and prompt take `bytes` of memory. This request or others may be refused to make room.
    pub(super) fn enqueue(&self, client: ClientId, bytes: usize) -> Queued<'_> {
        let bytes = bytes.max(REQUEST_BYTES);
        let refusal = CancellationToken::new();
        let mut state = self.state.lock();
        let number = state.next_number;
        state.next_number += 1;
        state.bytes.add(&client, bytes);
        state.requests.insert(number, Entry { client, bytes, refusal: refusal.clone() });
        while state.bytes.total() > self.max_bytes
            && let Some(newest) = state.newest_of_largest_client()
            && let Some(entry) = state.remove(newest)
        {
            entry.refusal.cancel();
        }
        Queued { all: self, number, refusal }
    }
}

impl State {
    fn newest_of_largest_client(&self) -> Option<u64> {
        let (_, most) = self.bytes.largest()?;
        let (number, _) = self.requests.iter().rfind(|(_, entry)| self.bytes.held_by(&entry.client) == most)?;
        Some(*number)
    }

    fn remove(&mut self, number: u64) -> Option<Entry> {
        let entry = self.requests.remove(&number)?;
        self.bytes.remove(&entry.client, entry.bytes);
        Some(entry)
    }
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        self.all.state.lock().remove(self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_client_that_holds_most_loses_its_newest_request() {
        let waiting = WaitingRequests::new(3 * REQUEST_BYTES);
        let queued = [1, 1, 1, 1, 2, 2].map(|client| waiting.enqueue(ClientId(client), 0));
        assert_eq!(queued.each_ref().map(|one| one.refusal.is_cancelled()), [false, false, true, true, false, true]);
        drop(queued);
        assert_eq!(waiting.state.lock().bytes.total(), 0);
    }
}
