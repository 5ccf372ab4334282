//! Limits the memory of the messages on the gRPC port, so that no caller can starve the others.
//!
//! Half of the budget is for requests that are being received. When that half is full, the largest request of the
//! caller with the most bytes is *evicted*: its call fails. The other half is for *unevictable* messages: unsent
//! answers, and received requests that are being decoded. There, a caller may hold only as many bytes as are free.

use crate::grpc::caller::Caller;
use crate::metrics::Metrics;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use prefixd_net::caller_usage::CallerUsage;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use tonic::Status;

/// Messages up to this size are not charged, so that most lookups don't touch the budget. The limits on concurrent
/// calls bound them.
pub(super) const UNCHARGED_BYTES: usize = 16 << 10;

/// The memory budget of all calls.
pub(super) struct ByteBudget {
    /// Maximum bytes of the requests that are being received, and separately of the unevictable messages.
    limit_per_half: usize,
    held: Mutex<Held>,
    metrics: Arc<Metrics>,
}

/// The bytes that are charged to the budget.
#[derive(Default)]
struct Held {
    request_bytes: CallerUsage<Caller>,
    unevictable_bytes: CallerUsage<Caller>,
    /// The requests whose sizes add up to `request_bytes`, by id.
    requests: HashMap<u64, ChargedRequest>,
    last_id: u64,
}

/// A request that is charged to the budget.
#[derive(Clone)]
struct ChargedRequest {
    id: u64,
    caller: Caller,
    bytes: usize,
    eviction: Arc<EvictionSignal>,
}

/// Tells the task that reads a request that the request was evicted. The flag guards no data, and the waker
/// orders it for a waiting reader, so `Relaxed` suffices.
#[derive(Default)]
struct EvictionSignal {
    is_set: AtomicBool,
    reader: AtomicWaker,
}

impl Held {
    fn total(&self) -> usize {
        self.request_bytes.total() + self.unevictable_bytes.total()
    }

    fn new_request(&mut self, caller: Caller) -> ChargedRequest {
        self.last_id += 1;
        ChargedRequest { id: self.last_id, caller, bytes: 0, eviction: Arc::default() }
    }

    /// Frees the bytes of a request. Returns `None` if it was already evicted.
    fn release(&mut self, id: u64) -> Option<ChargedRequest> {
        let request = self.requests.remove(&id)?;
        self.request_bytes.remove(&request.caller, request.bytes);
        Some(request)
    }

    /// Evicts requests until `extra` more bytes fit within `limit`, and returns false if that isn't possible. Only
    /// callers that hold more than the new total of `caller` lose requests, so a caller never evicts its own.
    fn make_room(&mut self, caller: &Caller, extra: usize, limit: usize) -> bool {
        let new_total = self.request_bytes.held_by(caller) + extra;
        while self.request_bytes.total() + extra > limit {
            let Some(victim) = self.choose_victim(new_total).and_then(|id| self.release(id)) else { return false };
            victim.eviction.is_set.store(true, Relaxed);
            victim.eviction.reader.wake();
        }
        true
    }

    /// Returns the id of the largest request of the heaviest caller, if that caller holds more than `threshold` bytes.
    fn choose_victim(&self, threshold: usize) -> Option<u64> {
        let (heaviest, bytes) = self.request_bytes.largest()?;
        if bytes <= threshold {
            return None;
        }
        let requests = self.requests.values().filter(|request| request.caller == *heaviest);
        requests.max_by_key(|request| request.bytes).map(|request| request.id)
    }
}

impl ByteBudget {
    pub(super) fn new(limit: usize, metrics: Arc<Metrics>) -> Arc<Self> {
        Arc::new(Self { limit_per_half: limit / 2, held: Mutex::default(), metrics })
    }

    /// Runs `change` under the lock, and updates the gauge.
    fn with_held<R>(&self, change: impl FnOnce(&mut Held) -> R) -> R {
        let mut held = self.held.lock();
        let result = change(&mut held);
        self.metrics.connections.set_call_bytes(held.total());
        result
    }

    /// Counts a rejected message, and returns the status for its call.
    fn reject(&self) -> Status {
        self.metrics.connections.count_rejected_message();
        Status::resource_exhausted("too many bytes of unfinished calls on this node; try again later")
    }
}

/// Charges a request to the budget until dropped.
pub(super) struct RequestBytes {
    budget: Arc<ByteBudget>,
    caller: Caller,
    /// A copy of the entry in [`Held::requests`]; `None` until the request exceeds [`UNCHARGED_BYTES`].
    charged: Option<ChargedRequest>,
}

impl RequestBytes {
    /// Tracks a request of which nothing has arrived yet.
    pub(super) fn new(budget: Arc<ByteBudget>, caller: Caller) -> Self {
        Self { budget, caller, charged: None }
    }

    /// Raises the size of the request to `bytes`. The size never shrinks.
    ///
    /// # Errors
    /// RESOURCE_EXHAUSTED if there is no room, or the request was evicted.
    pub(super) fn grow_to(&mut self, bytes: usize) -> Result<(), Status> {
        if self.is_evicted() {
            return Err(self.budget.reject());
        }
        let charged_bytes = self.charged.as_ref().map_or(0, |request| request.bytes);
        if bytes <= charged_bytes || bytes <= UNCHARGED_BYTES {
            return Ok(());
        }
        let extra = bytes - charged_bytes;
        let has_room = self.budget.with_held(|held| {
            // Another thread may have evicted the request since the check above.
            let is_evicted = self.charged.as_ref().is_some_and(|request| !held.requests.contains_key(&request.id));
            if is_evicted || !held.make_room(&self.caller, extra, self.budget.limit_per_half) {
                return false;
            }
            let request = self.charged.get_or_insert_with(|| held.new_request(self.caller));
            request.bytes = bytes;
            held.request_bytes.add(&self.caller, extra);
            held.requests.insert(request.id, request.clone());
            true
        });
        if has_room { Ok(()) } else { Err(self.budget.reject()) }
    }

    /// Returns the status for the call once the request is evicted.
    pub(super) fn poll_evicted(&self, context: &Context<'_>) -> Poll<Status> {
        let Some(request) = &self.charged else { return Poll::Pending };
        request.eviction.reader.register(context.waker());
        if self.is_evicted() { Poll::Ready(self.budget.reject()) } else { Poll::Pending }
    }

    fn is_evicted(&self) -> bool {
        self.charged.as_ref().is_some_and(|request| request.eviction.is_set.load(Relaxed))
    }
}

impl Drop for RequestBytes {
    fn drop(&mut self) {
        if let Some(request) = &self.charged {
            self.budget.with_held(|held| held.release(request.id));
        }
    }
}

/// Charges an answer or a fully received request to the budget until dropped.
pub(super) struct UnevictableBytes {
    budget: Arc<ByteBudget>,
    caller: Caller,
    bytes: usize,
}

impl UnevictableBytes {
    /// Charges `bytes` to the caller's share for unevictable messages.
    ///
    /// # Errors
    /// RESOURCE_EXHAUSTED if the caller may not hold that much.
    pub(super) fn new(budget: Arc<ByteBudget>, caller: Caller, bytes: usize) -> Result<Self, Status> {
        let has_room =
            budget.with_held(|held| held.unevictable_bytes.add_within_share(&caller, bytes, budget.limit_per_half));
        if has_room { Ok(Self { budget, caller, bytes }) } else { Err(budget.reject()) }
    }
}

impl Drop for UnevictableBytes {
    fn drop(&mut self) {
        self.budget.with_held(|held| held.unevictable_bytes.remove(&self.caller, self.bytes));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn caller(port: u16) -> Caller {
        Caller::Connection(([127, 0, 0, 1], port).into())
    }

    fn total(budget: &ByteBudget) -> usize {
        budget.with_held(|held| held.total())
    }

    #[test]
    fn the_caller_that_holds_most_makes_space_for_others() {
        let budget = ByteBudget::new(64 * MIB, Arc::default());
        let hold = |port: u16| {
            let mut request = RequestBytes::new(budget.clone(), caller(port));
            request.grow_to(MIB).is_ok().then_some(request)
        };
        let mut held: Vec<_> = std::iter::from_fn(|| hold(1)).collect();
        assert_eq!(held.len(), 32);
        assert_eq!(total(&budget), 32 * MIB, "one caller may hold half of the budget");
        for port in 2..=32 {
            held.push(hold(port).expect("there is space for each caller"));
            assert_eq!(total(&budget), 32 * MIB);
        }
        assert!(hold(33).is_none(), "all callers hold the same");
        let evicted = held.iter_mut().filter_map(|request| request.grow_to(1).err()).count();
        assert_eq!(evicted, 31);
        drop(held);
        assert_eq!(total(&budget), 0);
        assert!(budget.with_held(|held| held.requests.is_empty()));
        assert!(budget.with_held(|held| held.request_bytes.largest().is_none()));
    }

    #[test]
    fn a_request_that_is_evicted_while_it_grows_is_not_charged_again() {
        let budget = ByteBudget::new(4 * MIB, Arc::default());
        let [mut first, mut second] = [1, 2].map(|port| RequestBytes::new(budget.clone(), caller(port)));
        first.grow_to(2 * MIB).unwrap();
        second.grow_to(MIB).unwrap();
        // Simulates a thread that checked the signal just before the eviction.
        first.charged.as_ref().unwrap().eviction.is_set.store(false, Relaxed);
        assert!(first.grow_to(2 * MIB + 1).is_err());
        assert_eq!(total(&budget), MIB);
    }

    #[test]
    fn answers_leave_space_for_other_callers() {
        let budget = ByteBudget::new(64 * MIB, Arc::default());
        let mut held = Vec::new();
        for (port, expected) in [(1, 16), (2, 8), (3, 4)] {
            let own = std::iter::from_fn(|| UnevictableBytes::new(budget.clone(), caller(port), MIB).ok());
            let own: Vec<_> = own.collect();
            assert_eq!(own.len(), expected);
            held.extend(own);
        }
        drop(held);
        assert_eq!(total(&budget), 0);
    }

    #[test]
    fn small_requests_are_not_charged() {
        let budget = ByteBudget::new(2 * MIB, Arc::default());
        let mut held = RequestBytes::new(budget.clone(), Caller::Unknown);
        for (size, charged) in [(1, 0), (UNCHARGED_BYTES, 0), (UNCHARGED_BYTES + 1, UNCHARGED_BYTES + 1)] {
            assert!(held.grow_to(size).is_ok());
            assert_eq!(total(&budget), charged, "{size}");
        }
        assert_eq!(held.grow_to(MIB + 1).unwrap_err().code(), tonic::Code::ResourceExhausted);
    }
}
