//! Deadlines of a call: the caller's `grpc-timeout` and the tenant's lookup timeout.

use prefixd_index::View;
use prefixd_proto::grpc_timeout;
use std::time::{Duration, Instant};
use tonic::Request;

/// Request extension: arrival time of the headers, so that a deadline includes the time to read the body. Set only on
/// calls with a `grpc-timeout`.
#[derive(Copy, Clone, Debug)]
pub(super) struct HeadersArrived(pub(super) Instant);

/// The start and the deadline of a lookup.
#[derive(Copy, Clone)]
pub(super) struct LookupTimer {
    /// When the handler began. The tenant's timeout and the latency are measured from this time.
    pub(super) started: Instant,
    /// The deadline apart from the tenant's timeout.
    call_deadline: Option<Instant>,
}

impl LookupTimer {
    /// Creates a timer that observes the `grpc-timeout` of a request.
    pub(super) fn for_request<T>(request: &Request<T>, started: Instant) -> Self {
        let arrived = request.extensions().get::<HeadersArrived>().map_or(started, |arrived| arrived.0);
        let timeout = grpc_timeout::from_metadata(request.metadata());
        Self { started, call_deadline: timeout.and_then(|timeout| arrived.checked_add(timeout)) }
    }

    /// Starts a timer that observes only the tenant's timeout.
    pub(super) fn start() -> Self {
        Self { started: Instant::now(), call_deadline: None }
    }

    /// Returns the call's deadline, but at most `limit` after the start.
    pub(super) fn call_deadline(&self, limit: Duration) -> Instant {
        let latest = self.started + limit;
        self.call_deadline.map_or(latest, |deadline| deadline.min(latest))
    }

    /// Returns the earlier of the call's and the tenant's deadline.
    pub(super) fn deadline(&self, view: &View, tenant: &str) -> Option<Instant> {
        let tenant_timeout = view.lookup_timeout_ms(tenant).map(|ms| Duration::from_millis(ms.into()));
        let tenant_deadline = tenant_timeout.and_then(|timeout| self.started.checked_add(timeout));
        earlier(self.call_deadline, tenant_deadline)
    }

    /// Records that a step before the lookup has missed its deadline, so that the lookup times out too.
    pub(super) fn expire(&mut self, missed_deadline: Instant) {
        self.call_deadline = Some(missed_deadline);
    }
}

/// The earlier of two deadlines, where `None` is no deadline.
fn earlier(one: Option<Instant>, other: Option<Instant>) -> Option<Instant> {
    match (one, other) {
        (Some(one), Some(other)) => Some(one.min(other)),
        (one, other) => one.or(other),
    }
}

/// True when there is a deadline and it has passed.
pub(super) fn has_passed(deadline: Option<Instant>) -> bool {
    deadline.is_some_and(|deadline| Instant::now() >= deadline)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_earlier_deadline_applies() {
        let now = Instant::now();
        let later = now + Duration::from_secs(60);
        for (one, other, expected) in [
            (None, None, None),
            (Some(now), None, Some(now)),
            (None, Some(now), Some(now)),
            (Some(later), Some(now), Some(now)),
        ] {
            assert_eq!(earlier(one, other), expected);
        }
        assert!(has_passed(Some(now)));
        assert!(!has_passed(Some(later)));
        assert!(!has_passed(None));
    }
}
