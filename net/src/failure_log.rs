//! The log of failed connections.

use std::time::{Duration, Instant};

/// Minimum interval between log lines about failed connections.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Logs failed connections, at most one per [`LOG_INTERVAL`], so that clients can't flood the log.
#[derive(Debug, Default)]
pub(crate) struct FailureLog(Option<Instant>);

impl FailureLog {
    pub(crate) fn warn(&mut self, what: &str, why: &str) {
        if self.0.is_none_or(|last| last.elapsed() >= LOG_INTERVAL) {
            self.0 = Some(Instant::now());
            tracing::warn!(why, "{what} (further failures are not logged for {LOG_INTERVAL:?})");
        }
    }
}
