//! Measures the free space of the disk, and compares it with the reserve below which the node rejects writes.

use crate::disk::storage::Storage;
use crate::disk_space::default_reserve;
use crate::environment::{self, blocking};
use crate::runtime::Ticker;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// Interval of the measurements.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Measures the free space until the node stops.
pub(crate) async fn run(storage: Arc<Storage>) {
    let context = &storage.context;
    let mut ticker = Ticker::new(CHECK_INTERVAL, &context.stopping);
    let measuring = context.failures.operation("measure the free disk space");
    while ticker.tick().await {
        measuring.record(&update(&storage).await);
    }
}

/// Measures the free space once, and logs a change of the disk's condition. After an error, the disk keeps its
/// condition.
pub(crate) async fn update(storage: &Storage) -> io::Result<()> {
    let context = &storage.context;
    let data_dir = &context.config.data_dir;
    if context.disk_space.has_failed() {
        return Ok(());
    }
    let path = data_dir.clone();
    let free_bytes = blocking(move || environment::disk_free_bytes(&path)).await?;
    let snapshot_bytes = storage.snapshots.latest().map_or(0, |generation| generation.disk_bytes());
    let index_bytes = context.state.published.view.load().status().bytes;
    let reserve_bytes =
        context.config.limits.disk_reserve_bytes.unwrap_or_else(|| default_reserve(snapshot_bytes, index_bytes));
    let has_changed = context.disk_space.update(free_bytes, reserve_bytes);
    if !has_changed {
        return Ok(());
    }
    if context.disk_space.is_low() {
        tracing::warn!(
            free_bytes,
            reserve_bytes,
            data_dir = %data_dir.display(),
            "low disk space: this node rejects writes, and still answers lookups"
        );
    } else {
        tracing::info!(free_bytes, reserve_bytes, "enough disk space again");
    }
    Ok(())
}
