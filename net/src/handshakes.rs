//! Counts the TLS handshakes of a port.

use parking_lot::Mutex;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The time that is judged, and the most handshakes that are kept of it.
const WINDOW: Duration = Duration::from_secs(30);
const MAX_RECENT: usize = 256;
/// Failures are notable if they exceed this share of the recent handshakes, from this number on.
const MAX_FAILED_SHARE: f64 = 0.05;
const MIN_FAILURES: usize = 3;

/// The outcomes of a port's handshakes.
#[derive(Default)]
pub struct Handshakes(Mutex<State>);

#[derive(Default)]
struct State {
    failures: u64,
    succeeded_at: Option<Instant>,
    /// The time of each handshake and whether it succeeded, the newest first.
    recent: VecDeque<(Instant, bool)>,
}

/// Recent handshakes of which a notable share has failed.
#[derive(Debug)]
pub struct FailingHandshakes {
    /// Number of the failures.
    pub failed: usize,
    /// Number of all handshakes.
    pub total: usize,
    /// True if any handshake has succeeded with the current certificate.
    pub has_certificate_worked: bool,
}

impl Handshakes {
    /// Records a connection. Only clients that speak TLS are judged, since health checks and scanners send nothing.
    pub(crate) fn record(&self, speaks_tls: bool, has_succeeded: bool) {
        let now = Instant::now();
        let mut state = self.0.lock();
        if has_succeeded {
            state.succeeded_at = Some(now);
        } else {
            state.failures += 1;
        }
        if speaks_tls {
            state.recent.push_front((now, has_succeeded));
            state.recent.truncate(MAX_RECENT);
        }
    }

    pub(crate) fn failures(&self) -> u64 {
        self.0.lock().failures
    }

    /// Judges the recent handshakes with a certificate that was loaded at a time.
    pub(crate) fn failing(&self, loaded_at: Instant) -> Option<FailingHandshakes> {
        let state = self.0.lock();
        let recent = state.recent.iter().filter(|(at, _)| *at >= loaded_at && at.elapsed() < WINDOW);
        let total = recent.clone().count();
        let failed = recent.filter(|(_, has_succeeded)| !has_succeeded).count();
        // A handshake with the previous certificate may end a moment later.
        let has_certificate_worked = state.succeeded_at > Some(loaded_at + Duration::from_secs(1));
        let is_notable = failed >= MIN_FAILURES && failed as f64 > MAX_FAILED_SHARE * total as f64;
        is_notable.then_some(FailingHandshakes { failed, total, has_certificate_worked })
    }
}
