//! Notices that clients are harmed during a comparison.

use crate::journal::comparison::measures::{Measure, Sums};
use crate::journal::failures::MAX_FAILED_SHARE;
use crate::journal::record::RequestRecord;
use crate::journal::unanswered::Unanswered;

/// Requests are judged together once they span this time and are this many, or enough of them have failed.
pub(super) const WINDOW_US: u64 = 10_000_000;
pub(super) const MIN_REQUESTS: u64 = 20;
const MIN_FAILURES: u64 = 5;
/// A request is slow if it takes this multiple of the usual time, plus some milliseconds.
pub(super) const SLOW_FACTOR: f64 = 3.0;
const SLOW_MARGIN_MS: f64 = 2_000.0;
/// One overloaded engine of a few harms this share of the requests.
const MAX_SLOW_SHARE: f64 = 0.3;
/// A request hangs if it is overdue, and has waited this multiple of the longest wait that ended with an answer.
const HANG_FACTOR: u64 = 3;
const MIN_HANGING: usize = 3;

/// The requests that have ended since the last judgment.
#[derive(Default)]
pub(super) struct Window {
    start_us: Option<u64>,
    requests: u64,
    failed: u64,
    slow: u64,
}

impl Window {
    /// Adds a request, and describes the harm if there is any. `usual` has requests without the request's policy.
    pub(super) fn add(&mut self, now_us: u64, record: &RequestRecord, usual: &Sums) -> Option<String> {
        let is_slow = is_slow(record, usual, 1.0);
        self.requests += 1;
        self.failed += u64::from(has_failed(record, is_slow));
        self.slow += u64::from(is_slow);

        let is_long_enough = now_us >= *self.start_us.get_or_insert(now_us) + WINDOW_US;
        if !is_long_enough || self.requests < MIN_REQUESTS && self.failed < MIN_FAILURES {
            return None;
        }
        let Self { requests, failed, slow, .. } = std::mem::take(self);
        if failed >= MIN_FAILURES && failed as f64 > MAX_FAILED_SHARE * requests as f64 {
            return Some(format!("{failed} of {requests} requests failed"));
        }
        let are_many_slow = slow as f64 > MAX_SLOW_SHARE * requests as f64;
        are_many_slow.then(|| format!("{slow} of {requests} requests took over {SLOW_FACTOR} times as long as before"))
    }
}

/// Describes the harm if several overdue requests hang.
pub(super) fn of_overdue(now_us: u64, overdue: &[Unanswered], longest_wait_us: u64) -> Option<String> {
    let hangs = |request: &&Unanswered| request.wait_us(now_us) / HANG_FACTOR > longest_wait_us;
    let hanging = overdue.iter().filter(hangs).count();
    (hanging >= MIN_HANGING).then(|| format!("{hanging} requests had no answer after much longer than usual"))
}

/// True if a request has failed through no fault of its client, or its client has given up after a long wait.
pub(super) fn has_failed(record: &RequestRecord, is_slow: bool) -> bool {
    let has_timed_out = is_slow && record.is_abandoned();
    has_timed_out || record.failure_cause().is_some()
}

/// Judges a stream by its first token and its pace, which unlike its duration don't depend on the length of the answer.
/// Any other response may take longer in proportion to its length. `prompt_factor` is at least 1, and multiplies the
/// usual time for the prompt.
pub(super) fn is_slow(record: &RequestRecord, usual: &Sums, prompt_factor: f64) -> bool {
    let exceeds = |time_us: u64, measure, count: f64| {
        let limit_ms = usual.get(measure).mean().map(|mean| SLOW_FACTOR * mean * count + SLOW_MARGIN_MS);
        limit_ms.is_some_and(|limit_ms| time_us as f64 / 1e3 > limit_ms)
    };
    let Some(first_token_us) = record.first_token_us else {
        let has_given_up = record.is_abandoned() && exceeds(record.duration_us, Measure::FirstToken, prompt_factor);
        let usual_tokens = usual.output_tokens.mean().unwrap_or(f64::INFINITY).max(1.0);
        let relative_length = f64::from(record.output_tokens.unwrap_or(0)) / usual_tokens;
        return has_given_up || exceeds(record.duration_us, Measure::EndToEnd, relative_length.max(prompt_factor));
    };
    let has_slow_tokens =
        record.output_tokens.is_some_and(|tokens| exceeds(record.output_us, Measure::BetweenTokens, tokens.into()));
    has_slow_tokens || exceeds(first_token_us, Measure::FirstToken, prompt_factor)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::record::CLIENT_CLOSED;

    #[test]
    fn timeouts_of_clients_are_failures_and_early_cancellations_are_not() {
        let answered = RequestRecord { first_token_us: Some(100_000), ..RequestRecord::default() };
        let mut usual = Sums::default();
        usual.add(&answered);
        for (duration_us, expected) in [(5_000_000, Some("5 of 51 requests failed")), (50_000, None)] {
            let abandoned =
                RequestRecord { error: Some(CLIENT_CLOSED.into()), duration_us, ..RequestRecord::default() };
            let mut window = Window::default();
            for number in 0..50 {
                window.add(0, if number < 5 { &abandoned } else { &answered }, &usual);
            }
            assert_eq!(window.add(WINDOW_US, &answered, &usual).as_deref(), expected);
        }
    }

    #[test]
    fn a_long_answer_is_not_slow_at_the_usual_pace() {
        for first_token_us in [Some(0), None] {
            let answer = |tokens, output_us| RequestRecord {
                first_token_us,
                output_tokens: Some(tokens),
                output_us,
                duration_us: output_us,
                ..RequestRecord::default()
            };
            let mut usual = Sums::default();
            usual.add(&answer(50, 1_000_000));
            assert!(!is_slow(&answer(600, 12_000_000), &usual, 1.0));
            assert!(is_slow(&answer(50, 12_000_000), &usual, 1.0));
        }
    }
}
