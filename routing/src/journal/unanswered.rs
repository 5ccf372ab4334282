//! The requests of this node that an engine has, but hasn't begun to answer. They have no record until they end.

use crate::Waits;
use crate::engines::pool::Replica;
use crate::engines::tenant::Tenant;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A stream is overdue after this time, besides the time for its prefill.
const OVERDUE_STREAM_US: u64 = 15_000_000;
/// The same for any other response, which arrives only when the whole answer has been generated.
const OVERDUE_WHOLE_RESPONSE_US: u64 = 600_000_000;

/// A request for inference that awaits its first token, or its response if that isn't a stream.
#[derive(Clone, Default)]
pub(crate) struct Unanswered {
    /// Time at which it was routed, in microseconds since the Unix epoch.
    pub(crate) sent_us: u64,
    /// Name of the client's key.
    pub(crate) key: Option<Arc<str>>,
    pub(crate) tenant: Option<Arc<str>>,
    pub(crate) pool: Option<Arc<str>>,
    pub(crate) model: Option<Arc<str>>,
    /// The longest time that its engine may need for the prompt.
    pub(crate) prefill_us: u64,
    pub(crate) is_stream: bool,
    pub(crate) at_engine: AtEngine,
}

/// Where an unanswered request is, and how long it has waited. Times are in microseconds.
#[derive(Clone, Default)]
pub(crate) struct AtEngine {
    /// The replica that has the request, and since when.
    pub(super) replica: Option<(Arc<Tenant>, Arc<Replica>)>,
    pub(super) since_us: u64,
    /// True if the replica computes a separate prefill.
    pub(super) is_prefill_step: bool,
    /// True once the replica has reported an empty queue while it had the request, or has answered a later request.
    pub(super) has_started: bool,
    /// The earlier wait in prefixd.
    pub(super) queue_us: u64,
    /// The waits at the engines of all attempts.
    pub(crate) waits: Waits,
    /// Time for which the replica has reported no load, and may not have started the request.
    pub(crate) unreported_us: u64,
    /// The part of `unreported_us` that the request has probably waited. Its record gets a better estimate.
    pub(super) guessed_us: u64,
}

impl AtEngine {
    /// The whole wait so far.
    pub(super) fn waited_us(&self) -> u64 {
        self.queue_us + self.waits.total_us() + self.guessed_us
    }
}

/// The delivery of a request to a replica.
pub(crate) struct Destination {
    pub(crate) tenant: Arc<Tenant>,
    pub(crate) replica: Arc<Replica>,
    /// True if the replica computes a separate prefill.
    pub(crate) is_prefill_step: bool,
    /// The time that the request has waited in prefixd, in microseconds.
    pub(crate) queue_us: u64,
}

impl Unanswered {
    pub(super) fn wait_us(&self, now_us: u64) -> u64 {
        now_us.saturating_sub(self.sent_us)
    }

    pub(super) fn is_overdue(&self, now_us: u64) -> bool {
        let limit_us = if self.is_stream { OVERDUE_STREAM_US } else { OVERDUE_WHOLE_RESPONSE_US };
        self.wait_us(now_us) >= limit_us + self.prefill_us
    }
}

/// The unanswered requests, by a number that increases. The limit of requests in flight bounds them.
#[derive(Default)]
pub(crate) struct UnansweredRequests(Mutex<BTreeMap<u64, Unanswered>>);

impl UnansweredRequests {
    /// Adds a request, and returns the number with which it must be removed exactly once.
    pub(crate) fn add(&self, request: Unanswered) -> u64 {
        let mut requests = self.0.lock();
        let number = requests.last_key_value().map_or(0, |(last, _)| last + 1);
        requests.insert(number, request);
        number
    }

    /// Records that a request is sent to a replica.
    pub(crate) fn set_destination(&self, now_us: u64, number: u64, destination: Destination) {
        let mut requests = self.0.lock();
        let Some(Unanswered { at_engine, .. }) = requests.get_mut(&number) else { return };
        at_engine.replica = Some((destination.tenant, destination.replica));
        at_engine.since_us = now_us;
        at_engine.is_prefill_step = destination.is_prefill_step;
        at_engine.has_started = false;
        at_engine.queue_us = destination.queue_us;
    }

    pub(crate) fn remove(&self, number: u64) -> Option<Unanswered> {
        self.0.lock().remove(&number)
    }

    /// All requests. The proxy can neither add nor remove a request while the guard exists.
    pub(super) fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Unanswered>> {
        self.0.lock()
    }

    /// The requests that have waited longer than their prefills explain.
    pub(super) fn overdue(&self, now_us: u64) -> Vec<Unanswered> {
        self.0.lock().values().filter(|request| request.is_overdue(now_us)).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_prefill_and_a_long_whole_response_are_not_overdue() {
        for (is_stream, prefill_s, due_s) in [(true, 0, 15), (true, 100, 115), (false, 0, 600)] {
            let requests = UnansweredRequests::default();
            let number =
                requests.add(Unanswered { is_stream, prefill_us: prefill_s * 1_000_000, ..Unanswered::default() });
            let due_us = due_s * 1_000_000;
            assert!(requests.overdue(due_us - 1).is_empty());
            assert_eq!(requests.overdue(due_us).len(), 1);
            requests.remove(number);
            assert!(requests.overdue(due_us).is_empty());
        }
    }
}
