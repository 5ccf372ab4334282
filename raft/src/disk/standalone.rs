//! Opens the data directory of a standalone node ([`NodeConfig::standalone`]), which must start whatever has happened
//! to its disk. Damaged files are moved aside. If the disk fails or doesn't answer, the node starts without it.

use crate::config::NodeConfig;
use crate::disk::error::{OpenDiskError, OpenDiskErrorKind};
use crate::disk::log_callbacks::LogCallbacks;
use crate::disk::open::{OpenedDisk, open_disk, without_disk};
use crate::environment;
use prefixd_storage::{DataDirError, PeerDisks, move_damaged_files, peer_disks_path, stored_bytes};
use std::path::Path;
use std::time::Duration;

/// Time limit for opening an empty data directory.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// The time limit grows by the time to read the stored bytes at this rate.
const MIN_BYTES_PER_SECOND: u64 = 2 << 20;

/// Opens the data directory, or else marks the disk as failed and returns an empty state.
///
/// # Errors
/// The directory belongs to another process, another node or a larger cluster.
pub(crate) async fn open(
    config: &NodeConfig,
    callbacks: &LogCallbacks,
    hash_seed: u64,
) -> Result<OpenedDisk, OpenDiskError> {
    match open_in_time(config.clone(), callbacks.clone(), hash_seed).await {
        Err(error) if error.kind() != OpenDiskErrorKind::Refused => {
            callbacks.disk_space.set_failed(&error.to_string());
            without_disk(config, error, hash_seed)
        }
        opened => opened,
    }
}

/// Opens the data directory within a time limit that depends on its size.
async fn open_in_time(
    config: NodeConfig,
    callbacks: LogCallbacks,
    hash_seed: u64,
) -> Result<OpenedDisk, OpenDiskError> {
    let data_dir = config.data_dir.clone();
    let bytes = run_blocking(OPEN_TIMEOUT, move || stored_bytes(&data_dir)).await?;
    let timeout = OPEN_TIMEOUT + Duration::from_secs(bytes / MIN_BYTES_PER_SECOND);
    run_blocking(timeout, move || open_or_replace(&config, &callbacks, hash_seed)).await?
}

/// Blocking work can't be cancelled: after a timeout it continues in the background, and its result is dropped.
async fn run_blocking<T: Send + 'static>(
    timeout: Duration,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, OpenDiskError> {
    match tokio::time::timeout(timeout, environment::spawn_blocking(work)).await {
        Ok(result) => Ok(result?),
        Err(_) => Err(OpenDiskError::Stalled(timeout)),
    }
}

/// Opens the data directory. If it is damaged, moves its files aside and starts afresh. Blocking.
fn open_or_replace(config: &NodeConfig, callbacks: &LogCallbacks, hash_seed: u64) -> Result<OpenedDisk, OpenDiskError> {
    let damage = match open_disk(config, callbacks, hash_seed) {
        Err(error) if error.kind() == OpenDiskErrorKind::Damaged => Box::new(error),
        opened => return opened,
    };
    let not_moved = |damage, error| OpenDiskError::NotMovedAside { damage, source: Box::new(error) };
    match has_had_peers(&config.data_dir) {
        Ok(false) => {}
        // With an empty directory, this node would create a second cluster beside that of its peers.
        Ok(true) => return Err(OpenDiskError::CannotRejoin(damage)),
        Err(error) => return Err(not_moved(damage, error)),
    }
    let moved_to = match move_damaged_files(&config.data_dir) {
        Ok(path) => path,
        Err(error) => return Err(not_moved(damage, error)),
    };
    tracing::error!(
        %damage,
        kept = %moved_to.display(),
        "moved the damaged files of the data directory aside, and starting with an empty index: check the disk, and \
         set policies, templates and changes to engines again"
    );
    open_disk(config, callbacks, hash_seed)
}

/// True if other nodes have joined this node, even though its flags list no peers.
fn has_had_peers(data_dir: &Path) -> Result<bool, DataDirError> {
    let known = PeerDisks::read(&peer_disks_path(data_dir))?;
    // One of the disks is that of this node.
    Ok(known.is_some_and(|known| known.disks.len() > 1))
}
