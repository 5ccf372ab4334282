//! Rules for retries.

use prefixd_api::call_failure::CallFailure;
use std::time::Duration;
use tonic::{Code, Status};

/// Keeps the factor of the backoff from overflowing.
const MAX_DOUBLINGS: u32 = 20;

/// Returns true if another attempt may succeed: after UNAVAILABLE, RESOURCE_EXHAUSTED, a timeout, or a failed
/// connection.
pub(crate) fn is_retryable(status: &Status) -> bool {
    match CallFailure::from_status(status) {
        CallFailure::Deadline | CallFailure::Unreachable(_) | CallFailure::Broken(_) => true,
        CallFailure::Unreadable(_) | CallFailure::UnknownCall => false,
        CallFailure::Answered { code, .. } => {
            matches!(code, Code::Unavailable | Code::ResourceExhausted | Code::DeadlineExceeded)
        }
    }
}

/// Returns the pause after a failed attempt. Attempts are numbered from 1. The pause is `random` (uniform in 0..1)
/// times a limit that starts at `base` and doubles with each attempt, up to `max`.
pub(crate) fn backoff(attempt: u32, base: Duration, max: Duration, random: f64) -> Duration {
    let doublings = attempt.saturating_sub(1).min(MAX_DOUBLINGS);
    let bound = base.saturating_mul(1 << doublings).min(max);
    bound.mul_f64(random)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retries_only_errors_of_the_node_or_connection() {
        for code in [Code::Unavailable, Code::ResourceExhausted, Code::DeadlineExceeded] {
            assert!(is_retryable(&Status::new(code, "")), "{code:?}");
        }
        for code in [Code::InvalidArgument, Code::OutOfRange, Code::Unimplemented, Code::Internal, Code::Unknown] {
            assert!(!is_retryable(&Status::new(code, "")), "{code:?}");
        }
        assert!(is_retryable(&Status::from_error(Box::new(std::io::Error::other("reset")))));
    }

    #[test]
    fn the_limit_of_a_pause_doubles_up_to_the_maximum() {
        let (base, max) = (Duration::from_millis(5), Duration::from_millis(500));
        assert_eq!(backoff(1, base, max, 1.0), Duration::from_millis(5));
        assert_eq!(backoff(2, base, max, 1.0), Duration::from_millis(10));
        assert_eq!(backoff(3, base, max, 0.5), Duration::from_millis(10));
        assert_eq!(backoff(40, base, max, 1.0), max);
        assert_eq!(backoff(u32::MAX, base, max, 0.0), Duration::ZERO);
    }
}
