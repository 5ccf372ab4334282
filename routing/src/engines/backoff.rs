//! Pauses the use of one capability of an engine after a failure.

use std::time::Duration;
use tokio::time::Instant;

/// A pause that doubles with each failure, between two limits in seconds.
#[derive(Debug, Default)]
pub(crate) struct Backoff<const MIN_SECONDS: u64, const MAX_SECONDS: u64 = MIN_SECONDS> {
    pause: Duration,
    started_at: Option<Instant>,
}

impl<const MIN_SECONDS: u64, const MAX_SECONDS: u64> Backoff<MIN_SECONDS, MAX_SECONDS> {
    /// Starts the next pause, and returns its length.
    pub(crate) fn start(&mut self) -> Duration {
        self.pause = (2 * self.pause).clamp(Duration::from_secs(MIN_SECONDS), Duration::from_secs(MAX_SECONDS));
        self.started_at = Some(Instant::now());
        self.pause
    }

    /// True during a pause.
    pub(crate) fn is_active(&self) -> bool {
        self.started_at.is_some_and(|at| at.elapsed() < self.pause)
    }
}
