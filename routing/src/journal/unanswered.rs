//! The requests of this node that an engine has, but hasn't begun to answer. They have no record until they end.

use parking_lot::Mutex;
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
}

impl Unanswered {
    pub(super) fn wait_us(&self, now_us: u64) -> u64 {
        now_us.saturating_sub(self.sent_us)
    }

    fn is_overdue(&self, now_us: u64) -> bool {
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

    pub(crate) fn remove(&self, number: u64) {
        self.0.lock().remove(&number);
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
