//! Counts the results of the calls on the gRPC port. The counts are exported as a metric. Their sums over the last
//! minute go into the node's status, which reports an error that clients keep receiving.

use crate::metrics::family::counters;
use parking_lot::Mutex;
use prefixd_proto::node::CallOutcomes;
use prefixd_proto::node::call_outcomes::Kind;
use prefixd_raft::Node;
use prometheus_client::encoding::DescriptorEncoder;
use std::collections::VecDeque;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use strum::{EnumCount, VariantArray};
use tonic::Code;

/// The kinds of calls with their label values, in the order of their numbers.
const KINDS: [(Kind, &str); 4] =
    [(Kind::Other, "other"), (Kind::Lookup, "lookup"), (Kind::Report, "report"), (Kind::Heartbeat, "heartbeat")];
/// Seconds that the outcomes cover.
const WINDOW_SECONDS: usize = 60;
/// Errors are persistent only if they occur in at least this many seconds. An election or a restart is shorter.
const MIN_ERROR_SECONDS: usize = 5;
/// Errors have ended once none has occurred for this multiple of the longest interval between two errors.
const ENDING_PAUSE_FACTOR: usize = 3;

/// What a client got: a gRPC status code, or a lookup's reason TIMEOUT.
#[derive(Copy, Clone, Debug, PartialEq, Eq, EnumCount, VariantArray, strum::IntoStaticStr)]
#[strum(serialize_all = "SCREAMING_SNAKE_CASE")]
pub(crate) enum CallResult {
    Ok,
    Timeout,
    Cancelled,
    DeadlineExceeded,
    ResourceExhausted,
    Unavailable,
    Aborted,
    FailedPrecondition,
    InvalidArgument,
    OutOfRange,
    Unimplemented,
    PermissionDenied,
    Unauthenticated,
    /// Also the codes that the port doesn't use.
    Internal,
}

impl From<Code> for CallResult {
    fn from(code: Code) -> Self {
        match code {
            Code::Ok => Self::Ok,
            Code::Cancelled => Self::Cancelled,
            Code::DeadlineExceeded => Self::DeadlineExceeded,
            Code::ResourceExhausted => Self::ResourceExhausted,
            Code::Unavailable => Self::Unavailable,
            Code::Aborted => Self::Aborted,
            Code::FailedPrecondition => Self::FailedPrecondition,
            Code::InvalidArgument => Self::InvalidArgument,
            Code::OutOfRange => Self::OutOfRange,
            Code::Unimplemented => Self::Unimplemented,
            Code::PermissionDenied => Self::PermissionDenied,
            Code::Unauthenticated => Self::Unauthenticated,
            Code::Internal | Code::Unknown | Code::DataLoss | Code::NotFound | Code::AlreadyExists => Self::Internal,
        }
    }
}

impl CallResult {
    pub(crate) fn as_str(self) -> &'static str {
        self.into()
    }

    /// True if the node couldn't serve a call, as opposed to a wrong token or an invalid message.
    pub(crate) fn is_failure(self) -> bool {
        matches!(
            self,
            Self::Timeout
                | Self::Cancelled
                | Self::DeadlineExceeded
                | Self::ResourceExhausted
                | Self::Unavailable
                | Self::Internal
        )
    }
}

/// Calls of one kind by result.
type Counts = [u64; CallResult::COUNT];

/// Counters by kind and result.
#[derive(Debug, Default)]
pub(crate) struct ResultCounters {
    counts: [[AtomicU64; CallResult::COUNT]; KINDS.len()],
    last_callers: [[Mutex<String>; CallResult::COUNT]; KINDS.len()],
}

impl ResultCounters {
    /// Counts a result.
    pub(crate) fn count(&self, kind: Kind, result: CallResult) {
        self.counts[kind as usize][result as usize].fetch_add(1, Relaxed);
    }

    /// Remembers the latest caller that received a result. Does nothing if the lock is contended.
    pub(crate) fn set_last_caller(&self, kind: Kind, result: CallResult, caller: String) {
        if let Some(mut last) = self.last_callers[kind as usize][result as usize].try_lock() {
            *last = caller;
        }
    }

    fn read(&self, kind: Kind) -> Counts {
        self.counts[kind as usize].each_ref().map(|count| count.load(Relaxed))
    }

    /// Publishes the outcomes of the last minute in the node's status, once per second. Never returns.
    pub(crate) async fn keep_publishing(&self, node: Node) {
        let mut windows = KINDS.map(|(kind, _)| (kind, Window::default()));
        loop {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let mut calls = Vec::new();
            for (kind, window) in &mut windows {
                window.advance(self.read(*kind));
                let mut outcomes = window.outcomes(*kind);
                if let Some(result) = window.persistent_error() {
                    outcomes.code = result.as_str().to_owned();
                    outcomes.caller.clone_from(&self.last_callers[*kind as usize][result as usize].lock());
                }
                calls.push(outcomes);
            }
            node.set_call_outcomes(calls);
        }
    }

    pub(super) fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let mut series = Vec::new();
        for (kind, label) in KINDS {
            for (result, count) in CallResult::VARIANTS.iter().zip(self.read(kind)) {
                series.push(([("kind", label), ("code", result.as_str())], count));
            }
        }
        counters(encoder, "prefixd_grpc_results", "Results of the calls on the gRPC port", series)
    }
}

/// The results of one kind of calls in each recent second, the latest first.
#[derive(Default)]
struct Window {
    seconds: VecDeque<Counts>,
    /// The counts since the start, at the end of the latest second.
    totals: Counts,
}

impl Window {
    /// Ends a second, given the counts since the start.
    fn advance(&mut self, totals: Counts) {
        self.seconds.push_front(std::array::from_fn(|result| totals[result] - self.totals[result]));
        self.seconds.truncate(WINDOW_SECONDS);
        self.totals = totals;
    }

    fn sum(&self, result: CallResult) -> u64 {
        self.seconds.iter().map(|counts| counts[result as usize]).sum()
    }

    fn outcomes(&self, kind: Kind) -> CallOutcomes {
        let mut outcomes = CallOutcomes { kind: kind.into(), ..CallOutcomes::default() };
        for &result in CallResult::VARIANTS {
            match result {
                CallResult::Ok => outcomes.succeeded += self.sum(result),
                _ if result.is_failure() => outcomes.failed += self.sum(result),
                _ => outcomes.refused += self.sum(result),
            }
        }
        outcomes
    }

    /// Returns the most frequent error if most calls end in errors, and the errors have lasted for a while and
    /// continue.
    fn persistent_error(&self) -> Option<CallResult> {
        let errors = || CallResult::VARIANTS.iter().copied().filter(|result| *result != CallResult::Ok);
        let mut error_ages = Vec::new();
        for (age, counts) in self.seconds.iter().enumerate() {
            if errors().any(|error| counts[error as usize] > 0) {
                error_ages.push(age);
            }
        }
        if error_ages.len() < MIN_ERROR_SECONDS {
            return None;
        }
        let pause = *error_ages.first()?;
        let longest_interval = error_ages.windows(2).map(|ages| ages[1] - ages[0]).max()?;
        let error_count: u64 = errors().map(|error| self.sum(error)).sum();
        let has_ended = pause >= ENDING_PAUSE_FACTOR * longest_interval;
        let is_majority = error_count > self.sum(CallResult::Ok);
        if has_ended || !is_majority {
            return None;
        }
        errors().max_by_key(|error| self.sum(*error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each character is a second: `o` has 10 successes, `x` has 10 errors, and `m` has 10 successes and 9 errors.
    fn has_persistent_error(seconds: &str) -> bool {
        let mut window = Window::default();
        for second in seconds.chars() {
            let mut totals = window.totals;
            let (successes, errors) = match second {
                'o' => (10, 0),
                'x' => (0, 10),
                'm' => (10, 9),
                _ => (0, 0),
            };
            totals[CallResult::Ok as usize] += successes;
            totals[CallResult::Unavailable as usize] += errors;
            window.advance(totals);
        }
        window.persistent_error() == Some(CallResult::Unavailable)
    }

    #[test]
    fn failures_count_if_they_are_most_calls_and_last() {
        assert!(has_persistent_error("oxxxxx"));
        assert!(has_persistent_error(&"x.........".repeat(5)), "rare calls");
        assert!(has_persistent_error(&("o".repeat(500) + &"x".repeat(31))), "successes are forgotten");
        assert!(has_persistent_error(&"xxxx................".repeat(3)), "bursts");
        assert!(!has_persistent_error("xxxx"), "an election");
        assert!(!has_persistent_error("mmmmmmmm"), "a minority");
        assert!(!has_persistent_error("xxxxxxxxxxooo"), "a repair");
        assert!(!has_persistent_error("xxxxxxxxxx..."), "clients that have moved to another node");
    }
}
