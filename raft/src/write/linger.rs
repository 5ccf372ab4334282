//! Delays deltas briefly so that they share a log entry, which costs much more than a delta (see "What a log entry
//! costs" in docs/index/storage.md). The deltas of two kinds of reports are delayed:
//!
//! - *Engine reports* come from registered engines, which all report at about the same times.
//! - *Queued reports* were acknowledged before their commit. All nodes send them at the start of each
//!   [`QUEUED_INTERVAL`], and collect them for a short *window* from then on.

use crate::runtime::Runtime;
use prefixd_index::command::{Batch, Command};
use prefixd_index::delta::Delta;
use std::time::Duration;
use tokio::sync::mpsc;

/// How long a follower waits for further engine reports before it forwards them.
pub(crate) const FOLLOWER_LINGER: Duration = Duration::from_millis(1);
/// How long the leader waits for the engine reports of the followers.
pub(crate) const LEADER_LINGER: Duration = Duration::from_millis(4);
/// Minimum time between two log entries with engine reports, unless the second entry is large.
pub(crate) const REPORT_SPACING: Duration = Duration::from_millis(25);

/// A small entry waits until this long after the previous entry for that entry's replicas to report again. The time is
/// shorter than the interval of a sidecar's reports.
pub(crate) const SMALL_ENTRY_SPACING: Duration = Duration::from_millis(80);
/// An entry below this size is small: most of what its commit writes to the disk is overhead.
pub(crate) const SMALL_ENTRY_BYTES: usize = 8 << 10;

/// Interval at which the ingest queues send queued reports.
pub(crate) const QUEUED_INTERVAL: Duration = Duration::from_millis(100);
/// Window in which a follower collects its own queued reports.
pub(crate) const FOLLOWER_WINDOW: Duration = Duration::from_millis(5);
/// Window in which the leader collects the queued reports of all nodes.
pub(crate) const LEADER_WINDOW: Duration = Duration::from_millis(30);
/// A window opens this much before its interval, because the clock of another node may be ahead.
const CLOCK_TOLERANCE: Duration = Duration::from_millis(5);

/// Returns the time since the start of the current [`QUEUED_INTERVAL`], given the reading of a clock.
pub(crate) fn time_in_interval(clock: Duration) -> Duration {
    Duration::from_nanos((clock.as_nanos() % QUEUED_INTERVAL.as_nanos()) as u64)
}

/// Returns the time until the end of a window; `None` outside of it, or if this node queues no reports.
pub(crate) fn rest_of_window(runtime: &impl Runtime, window: Duration) -> Option<Duration> {
    let clock = Duration::from_micros(runtime.send_schedule_clock_us()?);
    let open_for = time_in_interval(clock + CLOCK_TOLERANCE);
    (window + CLOCK_TOLERANCE).checked_sub(open_for)
}

/// True if `batches` contain the delta of at least one engine report, and no other kind of delta.
pub(crate) fn are_engine_reports(batches: &[Batch]) -> bool {
    let mut deltas = batches.iter().flat_map(|batch| &batch.deltas).peekable();
    deltas.peek().is_some() && deltas.all(|delta| matches!(delta, Delta::Engine(_)))
}

/// Returns the ids of the replicas that have a [`Delta::Engine`] in a command.
pub(crate) fn reporting_replicas(command: &Command) -> impl Iterator<Item = &str> {
    let batches = match command {
        Command::Deltas(batches) => batches.as_slice(),
        _ => &[],
    };
    batches.iter().flat_map(|batch| &batch.deltas).filter_map(|delta| match delta {
        Delta::Engine(delta) => Some(delta.update.replica.as_str()),
        Delta::Update(_) | Delta::Event(_) => None,
    })
}

/// Receives the next item of `queue`, or returns `None` once `timer` has expired and the queue is empty.
pub(crate) async fn recv_until<T>(queue: &mut mpsc::Receiver<T>, timer: impl Future<Output = ()>) -> Option<T> {
    tokio::select! {
        biased;
        Some(item) = queue.recv() => Some(item),
        () = timer => None,
    }
}
