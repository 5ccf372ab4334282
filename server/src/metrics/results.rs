//! Counts the results of the calls on the gRPC port. The counts are exported as a metric. Their sums over the last
//! minute, the *outcomes*, go into the node's status, which reports an error that clients keep receiving.
//!
//! Every result but OK is an *error*. An error is a *failure* if the node couldn't serve the call, and otherwise a
//! *refusal*.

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

/// All kinds of calls; prost generates no such list. Their numbers run from 0 without gaps, and index the counters.
const KINDS: [Kind; 4] = [Kind::Other, Kind::Lookup, Kind::Report, Kind::Heartbeat];
/// Seconds that the outcomes cover.
const WINDOW_SECONDS: usize = 60;
/// Errors are persistent only if they occur in at least this many seconds. An election or a restart is shorter.
const MIN_ERROR_SECONDS: usize = 5;
/// Errors have ended once none has occurred for this multiple of the longest interval between two errors. For
/// example, errors that occur every 10 seconds have ended after 30 seconds without one.
const ENDING_PAUSE_FACTOR: usize = 3;

/// Returns the `kind` label. A new kind must also be added to [`KINDS`].
fn kind_label(kind: Kind) -> &'static str {
    match kind {
        Kind::Other => "other",
        Kind::Lookup => "lookup",
        Kind::Report => "report",
        Kind::Heartbeat => "heartbeat",
    }
}

/// What a client received: a gRPC status code, or a lookup's reason TIMEOUT.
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
    fn errors() -> impl Iterator<Item = Self> {
        Self::VARIANTS.iter().copied().filter(|result| *result != Self::Ok)
    }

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
    /// The last caller that received each result.
    last_callers: [[Mutex<Option<String>>; CallResult::COUNT]; KINDS.len()],
}

impl ResultCounters {
    /// Counts a result.
    pub(crate) fn count(&self, kind: Kind, result: CallResult) {
        self.counts[kind as usize][result as usize].fetch_add(1, Relaxed);
    }

    /// Remembers who last received a result. Does nothing under contention, since any caller serves as an example.
    pub(crate) fn set_last_caller(&self, kind: Kind, result: CallResult, caller: String) {
        if let Some(mut last) = self.last_callers[kind as usize][result as usize].try_lock() {
            *last = Some(caller);
        }
    }

    fn read(&self, kind: Kind) -> Counts {
        self.counts[kind as usize].each_ref().map(|count| count.load(Relaxed))
    }

    /// Publishes the outcomes of the last minute in the node's status, once per second. Never returns.
    pub(crate) async fn keep_publishing(&self, node: Node) {
        let mut windows = KINDS.map(|kind| (kind, Window::default()));
        loop {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let mut calls = Vec::new();
            for (kind, window) in &mut windows {
                window.advance(self.read(*kind));
                calls.push(self.outcomes(*kind, window));
            }
            node.set_call_outcomes(calls);
        }
    }

    /// Sums up a window. If an error persists, names it and the last caller that received it.
    fn outcomes(&self, kind: Kind, window: &Window) -> CallOutcomes {
        let succeeded = window.sum(CallResult::Ok);
        let mut outcomes = CallOutcomes { kind: kind.into(), succeeded, ..CallOutcomes::default() };
        for error in CallResult::errors() {
            if error.is_failure() {
                outcomes.failed += window.sum(error);
            } else {
                outcomes.refused += window.sum(error);
            }
        }
        if let Some(error) = window.persistent_error() {
            outcomes.code = error.as_str().to_owned();
            outcomes.caller = self.last_callers[kind as usize][error as usize].lock().clone().unwrap_or_default();
        }
        outcomes
    }

    pub(super) fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let mut series = Vec::new();
        for kind in KINDS {
            for (result, count) in CallResult::VARIANTS.iter().zip(self.read(kind)) {
                series.push(([("kind", kind_label(kind)), ("code", result.as_str())], count));
            }
        }
        let help = "Results of the calls of the kind lookup, report, heartbeat or other: the status code, or TIMEOUT \
                    for a lookup with that reason. Each batch of an open stream of reports counts too";
        counters(encoder, "prefixd_grpc_results", help, series)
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

    /// Returns the most frequent error, if most calls end in errors and the errors persist.
    fn persistent_error(&self) -> Option<CallResult> {
        let error_count: u64 = CallResult::errors().map(|error| self.sum(error)).sum();
        let is_majority = error_count > self.sum(CallResult::Ok);
        if !is_majority || !self.errors_persist() {
            return None;
        }
        CallResult::errors().max_by_key(|error| self.sum(*error))
    }

    /// True if errors have occurred in enough seconds, and haven't ended.
    fn errors_persist(&self) -> bool {
        let has_error = |age: &usize| CallResult::errors().any(|error| self.seconds[*age][error as usize] > 0);
        let error_ages: Vec<usize> = (0..self.seconds.len()).filter(has_error).collect();
        if error_ages.len() < MIN_ERROR_SECONDS {
            return false;
        }
        let since_last_error = error_ages[0];
        let longest_interval = error_ages.windows(2).map(|ages| ages[1] - ages[0]).max();
        longest_interval.is_some_and(|interval| since_last_error < ENDING_PAUSE_FACTOR * interval)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each character is a second: `o` has 10 successes, `x` has 10 errors, and `m` has 10 successes and 9 errors.
    /// A `.` has no calls.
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
        let Some(error) = window.persistent_error() else { return false };
        assert_eq!(error, CallResult::Unavailable);
        true
    }

    #[test]
    fn errors_are_persistent_if_they_affect_most_calls_and_continue() {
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
