//! Fails a node whose data directory was deleted or replaced, reports files that were moved aside, and deletes old
//! snapshots whose deletion has failed.

use crate::context::fatal_error::FatalError;
use crate::disk::storage::Storage;
use crate::environment;
use crate::finding_codes as codes;
use crate::runtime::Ticker;
use prefixd_proto::finding::{Finding, Severity};
use prefixd_storage::{DataDirWatch, damaged_dirs_need_attention};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Interval of the checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Reports files that were moved aside.
pub(crate) fn finding(storage: &Storage) -> Option<Finding> {
    if !storage.has_moved_files.load(Ordering::Relaxed) {
        return None;
    }
    let config = &storage.context.config;
    let moved_to = config.data_dir.join("damaged-*");
    let problem = format!(
        "{} moved damaged or outdated files to {}, and started with an empty disk",
        config.node_name,
        moved_to.display()
    );
    let fix = if config.can_rejoin() {
        "read the reason in its log; delete these files only if `prefixd ctl policy get` and `prefixd ctl template list` \
         show your latest changes, and otherwise see \"Move the files back\" in docs/operate-a-cluster.md"
    } else {
        "check the disk, and keep these files until you have restored a backup or set the policies and templates again"
    };
    Some(Finding::new(Severity::Degraded, codes::DATA_MOVED_ASIDE, problem, fix))
}

/// Checks the files of the data directory until the node stops.
pub(crate) async fn run(storage: Arc<Storage>) {
    let context = &storage.context;
    if context.stopping.run_until_cancelled(storage.log_opened.wait()).await.is_none() {
        return;
    }
    let data_dir = context.config.data_dir.clone();
    let Some(watch) = run_check(move || Arc::new(DataDirWatch::new(&data_dir))).await else { return };
    let mut ticker = Ticker::new(CHECK_INTERVAL, &context.stopping);
    let deleting = context.failures.operation("delete an old snapshot");
    while ticker.tick().await {
        let data_dir = context.config.data_dir.clone();
        if let Some(need_attention) = run_check(move || damaged_dirs_need_attention(&data_dir)).await {
            storage.has_moved_files.store(need_attention, Ordering::Relaxed);
        }
        let watch = watch.clone();
        let missing = run_check(move || watch.find_missing_or_replaced().map(ToOwned::to_owned)).await.flatten();
        if let Some(path) = missing {
            context.fail(FatalError::Other(format!(
                "{} was deleted or replaced while this node used it: check the volume, and start this node again",
                path.display()
            )));
            return;
        }
        let snapshots = storage.snapshots.clone();
        if let Some(deleted) = run_check(move || snapshots.delete_obsolete()).await {
            deleting.record(&deleted);
        }
    }
}

/// Runs a blocking check. A check that panics says nothing about the directory, so it is logged and yields `None`.
async fn run_check<T: Send + 'static>(check: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let result = environment::spawn_blocking(check).await;
    result.inspect_err(|error| tracing::debug!(%error, "could not check the data directory")).ok()
}
