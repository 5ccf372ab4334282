//! Lets the reports of engines wait briefly for each other. All engines are reported at the same times, and a log entry
//! costs much more than a report: see "What a log entry costs" in docs/index/storage.md. Queued reports share log entries
//! in the same way.

use crate::runtime::Runtime;
use prefixd_index::command::{Batch, Command};
use prefixd_index::delta::Delta;
use std::time::Duration;
use tokio::sync::mpsc;

/// Wait of a follower for its own further reports, and of the leader for those of the followers.
pub(crate) const FOLLOWER_LINGER: Duration = Duration::from_millis(1);
pub(crate) const LEADER_LINGER: Duration = Duration::from_millis(4);
/// Least time between two log entries with reports of engines, unless they are large.
pub(crate) const REPORT_SPACING: Duration = Duration::from_millis(25);

/// Least time between two such entries while the second is small, and an engine of the first has not reported again. It
/// is below the interval of a sidecar's reports.
pub(crate) const SMALL_ENTRY_SPACING: Duration = Duration::from_millis(80);
/// Size below which an entry is a small part of the pages that its commit writes.
pub(crate) const SMALL_ENTRY_BYTES: usize = 8 << 10;

/// Interval at which the ingest queues send the deltas for which nobody waits.
pub(crate) const QUEUED_INTERVAL: Duration = Duration::from_millis(100);
/// Time from the start of that interval in which a follower, or the leader, collects queued reports.
pub(crate) const FOLLOWER_WINDOW: Duration = Duration::from_millis(5);
pub(crate) const LEADER_WINDOW: Duration = Duration::from_millis(30);

/// Returns the time since the start of the current [`QUEUED_INTERVAL`], given the reading of a clock.
pub(crate) fn time_in_interval(clock: Duration) -> Duration {
    Duration::from_nanos((clock.as_nanos() % QUEUED_INTERVAL.as_nanos()) as u64)
}

/// Returns the time until the end of a window; `None` outside of it, or if this node queues no reports.
pub(crate) fn rest_of_window(runtime: &impl Runtime, window: Duration) -> Option<Duration> {
    // The clock of another node may be slightly ahead.
    let clock = Duration::from_micros(runtime.queued_reports_clock_us()?) + FOLLOWER_WINDOW;
    (window + FOLLOWER_WINDOW).checked_sub(time_in_interval(clock))
}

/// True if batches have reports of engines, and nothing else.
pub(crate) fn are_engine_reports(batches: &[Batch]) -> bool {
    let mut deltas = batches.iter().flat_map(|batch| &batch.deltas).peekable();
    deltas.peek().is_some() && deltas.all(|delta| matches!(delta, Delta::Engine(_)))
}

/// Returns the ids of the replicas whose engines have a report in a command.
pub(crate) fn reporting_replicas(command: &Command) -> impl Iterator<Item = &str> {
    let batches = match command {
        Command::Deltas(batches) => batches.as_slice(),
        _ => &[],
    };
    batches.iter().flat_map(|batch| &batch.deltas).filter_map(|delta| match delta {
        Delta::Engine(report) => Some(report.update.replica.as_str()),
        _ => None,
    })
}

/// Takes the items that come within a time, as long as `take` returns true.
pub(crate) async fn linger<T>(
    runtime: &impl Runtime,
    time: Duration,
    queue: &mut mpsc::Receiver<T>,
    mut take: impl FnMut(T) -> bool,
) {
    let mut over = std::pin::pin!(runtime.sleep(time));
    while tokio::select! {
        biased;
        Some(item) = queue.recv() => take(item),
        () = &mut over => false,
    } {}
}
