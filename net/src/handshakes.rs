//! Counts the TLS handshakes of a port, and detects when many of them fail.

use parking_lot::Mutex;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Age up to which a handshake counts as recent.
const WINDOW: Duration = Duration::from_secs(30);
/// Maximum number of remembered handshakes.
const MAX_RECENT: usize = 256;
/// Highest share of failures among the recent handshakes that is tolerated.
const MAX_FAILED_SHARE: f64 = 0.05;
/// Fewer failures than this are always tolerated.
const MIN_FAILURES: usize = 3;
/// Time after a reload in which a handshake may still have used the previous certificate.
const RELOAD_OVERLAP: Duration = Duration::from_secs(1);

/// How a handshake has ended.
#[derive(Copy, Clone, PartialEq, Eq)]
pub(crate) enum Outcome {
    Succeeded,
    Failed,
    /// The client sent no TLS record, like a TCP health check. This says nothing about the certificate.
    NotTls,
}

/// The outcomes of a port's handshakes.
#[derive(Default)]
pub struct Handshakes(Mutex<State>);

#[derive(Default)]
struct State {
    failures: u64,
    succeeded_at: Option<Instant>,
    /// The handshakes other than [`Outcome::NotTls`], the newest first.
    recent: VecDeque<Handshake>,
}

struct Handshake {
    ended_at: Instant,
    outcome: Outcome,
}

/// Recent handshakes, of which too many have failed.
#[derive(Debug)]
pub struct FailingHandshakes {
    /// Number of recent failures.
    pub failed: usize,
    /// Number of recent handshakes.
    pub total: usize,
    /// True if any handshake has succeeded with the current certificate.
    pub has_certificate_worked: bool,
}

impl Handshakes {
    /// Records the end of a handshake.
    pub(crate) fn record(&self, outcome: Outcome) {
        let now = Instant::now();
        let mut state = self.0.lock();
        match outcome {
            Outcome::Succeeded => state.succeeded_at = Some(now),
            Outcome::Failed | Outcome::NotTls => state.failures += 1,
        }
        if outcome != Outcome::NotTls {
            state.recent.push_front(Handshake { ended_at: now, outcome });
            state.recent.truncate(MAX_RECENT);
        }
    }

    /// Returns the number of failures since the start, including [`Outcome::NotTls`].
    pub(crate) fn failures(&self) -> u64 {
        self.0.lock().failures
    }

    /// Returns the recent handshakes with the certificate that was loaded at `loaded_at`, if too many have failed.
    pub(crate) fn failing(&self, loaded_at: Instant) -> Option<FailingHandshakes> {
        let state = self.0.lock();
        let since_load = state.recent.iter().filter(|handshake| handshake.ended_at >= loaded_at);
        let recent = since_load.filter(|handshake| handshake.ended_at.elapsed() < WINDOW);
        let total = recent.clone().count();
        let failed = recent.filter(|handshake| handshake.outcome == Outcome::Failed).count();
        let has_certificate_worked = state.succeeded_at.is_some_and(|at| at > loaded_at + RELOAD_OVERLAP);
        let are_too_many = failed >= MIN_FAILURES && failed as f64 > MAX_FAILED_SHARE * total as f64;
        are_too_many.then_some(FailingHandshakes { failed, total, has_certificate_worked })
    }
}
