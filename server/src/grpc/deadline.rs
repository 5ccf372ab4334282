//! Deadlines of a call: the caller's `grpc-timeout` and the tenant's lookup timeout.

use prefixd_proto::grpc_timeout;
use std::time::Instant;
use tonic::metadata::MetadataMap;

/// Request extension: arrival time of the headers, so that a deadline includes the time to read the body. Set only on
/// calls with a `grpc-timeout`.
#[derive(Copy, Clone, Debug)]
pub(super) struct HeadersArrived(pub(super) Instant);

/// Deadline from the caller's `grpc-timeout`, counted from the arrival of the headers.
pub(super) fn from_metadata(metadata: &MetadataMap, arrived: Instant) -> Option<Instant> {
    arrived.checked_add(grpc_timeout::from_metadata(metadata)?)
}

/// The earlier of two deadlines, where `None` is no deadline.
pub(super) fn earlier(one: Option<Instant>, other: Option<Instant>) -> Option<Instant> {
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
    use std::time::Duration;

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
        assert!(has_passed(Some(now)) && !has_passed(Some(later)) && !has_passed(None));
    }
}
