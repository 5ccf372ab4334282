//! Lets the reports of engines wait briefly for each other. All engines are reported at the same times, and a log entry
//! costs much more than a report: see "What a log entry costs" in docs/index/storage.md.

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
