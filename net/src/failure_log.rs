//! The log of failed connections.

use std::fmt::Display;
use std::time::{Duration, Instant};

/// Minimum interval between log lines about failed connections.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Logs failed connections, at most one per [`LOG_INTERVAL`], so that clients can't flood the log.
#[derive(Debug, Default)]
pub(crate) struct FailureLog {
    logged_at: Option<Instant>,
}

impl FailureLog {
    pub(crate) fn warn(&mut self, message: &str, why: impl Display) {
        if self.logged_at.is_none_or(|last| last.elapsed() >= LOG_INTERVAL) {
            self.logged_at = Some(Instant::now());
            tracing::warn!(why = why.to_string(), "{message} (further failures are not logged for {LOG_INTERVAL:?})");
        }
    }
}
