//! The one place where a request waits in this node: for admission, or as a held prompt.
//!
//! A waiting request polls the ledger, since polling survives a change of the owner.

use crate::metrics::{InFlight, RouterMetrics};
use crate::pick::Wait;
use std::sync::OnceLock;
use std::time::Duration;
use tokio::time::Instant;

/// Limits of the interval at which a held prompt asks the ledger whether it is due.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(5);
const MAX_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// What a request waits for.
pub(crate) enum WaitReason {
    /// Cache capacity in its pool. The timeout includes the time for which the owner has known the request.
    Room { wait: Wait, timeout: Duration },
    /// The engine has more urgent prompts to compute, for about this time.
    Turn(Duration),
    /// An earlier prompt has yet to compute a prefix of this prompt.
    SharedPrefix,
    /// The end of one of its slices.
    Slice,
}

/// Why [`Waiter::wait`] has returned.
pub(crate) enum Wakeup<T> {
    Event(T),
    CheckDue,
    TimedOut,
}

/// The part of a request's current phase that is recorded as waiting. Without an end, it lasts as long as the phase.
#[derive(Default)]
pub(crate) struct WaitTime {
    pub(crate) start: OnceLock<Instant>,
    pub(crate) end: OnceLock<Instant>,
}

/// A request that has begun to wait.
pub(crate) struct Waiter<'a> {
    pub(super) since: Instant,
    metrics: &'a RouterMetrics,
    recorded: Option<&'a WaitTime>,
    in_queue: Option<InFlight>,
}

impl<'a> Waiter<'a> {
    /// Starts the wait, also in the request's record if it has one.
    pub(crate) fn start(metrics: &'a RouterMetrics, recorded: Option<&'a WaitTime>) -> Self {
        let since = Instant::now();
        if let Some(time) = recorded {
            time.start.get_or_init(|| since);
        }
        Self { since, metrics, recorded, in_queue: None }
    }

    /// Waits until `reason` is to be checked again, or until `event` yields a value.
    pub(crate) async fn wait<T>(&mut self, reason: WaitReason, event: impl Future<Output = Option<T>>) -> Wakeup<T> {
        let pause = match reason {
            WaitReason::Room { wait, timeout } => {
                let waited = self.since.elapsed().max(Duration::from_micros(wait.waited_us));
                if waited >= timeout {
                    return Wakeup::TimedOut;
                }
                if self.in_queue.is_none() {
                    self.metrics.waits.inc();
                    self.in_queue = Some(InFlight::new(&self.metrics.waiting));
                }
                Duration::from_micros(wait.retry_us).min(timeout - waited)
            }
            WaitReason::Turn(hold_time) => hold_time.clamp(MIN_CHECK_INTERVAL, MAX_CHECK_INTERVAL),
            WaitReason::SharedPrefix => MAX_CHECK_INTERVAL,
            WaitReason::Slice => Duration::MAX,
        };
        tokio::select! {
            biased;
            Some(value) = event => Wakeup::Event(value),
            () = tokio::time::sleep(pause) => Wakeup::CheckDue,
        }
    }

    /// Records that the first step is sent. Later waits count as the engine's time.
    pub(crate) fn record_delivery(&self) {
        if let Some(time) = self.recorded {
            time.end.get_or_init(Instant::now);
        }
    }
}
