//! Opens the data directory of a standalone node ([`NodeConfig::standalone`]), which must start whatever has happened
//! to its disk. Damaged files are moved aside. If the disk fails or doesn't answer, the node starts without it.

use crate::config::{NodeConfig, StartError};
use crate::disk::log_callbacks::LogCallbacks;
use crate::disk::open::{OpenedDisk, new_identity, open_disk};
use crate::membership::bootstrap_state::BootstrapState;
use crate::membership::files::IdentityFiles;
use crate::state::apply_thread::AppliedState;
use crate::state::snapshot_load::LoadedSnapshot;
use prefixd_storage::{PeerDisks, RejoinHelp, SnapshotStore, move_damaged_files, peer_disks_path, stored_bytes};
use std::time::Duration;

/// Time limit for opening an empty data directory.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// Stored bytes for which the time limit grows by one second.
const MIN_BYTES_PER_SECOND: u64 = 2 << 20;

/// Opens the data directory, or else marks the disk as failed and returns an empty state.
///
/// # Errors
/// The directory belongs to another process, another node, a larger cluster or a later release.
pub(crate) async fn open(
    config: &NodeConfig,
    callbacks: &LogCallbacks,
    hash_seed: u64,
) -> Result<OpenedDisk, StartError> {
    match open_in_time(config.clone(), callbacks.clone(), hash_seed).await {
        Err(StartError::Damaged(why) | StartError::DiskFailed(why)) => {
            callbacks.disk_space.set_failed(&why);
            without_disk(config, why, hash_seed)
        }
        opened => opened,
    }
}

async fn open_in_time(config: NodeConfig, callbacks: LogCallbacks, hash_seed: u64) -> Result<OpenedDisk, StartError> {
    let data_dir = config.data_dir.clone();
    let bytes = run_blocking(OPEN_TIMEOUT, move || stored_bytes(&data_dir)).await?;
    let timeout = OPEN_TIMEOUT + Duration::from_secs(bytes / MIN_BYTES_PER_SECOND);
    run_blocking(timeout, move || open_or_replace(&config, &callbacks, hash_seed)).await?
}

async fn run_blocking<T: Send + 'static>(
    timeout: Duration,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, StartError> {
    match tokio::time::timeout(timeout, tokio::task::spawn_blocking(work)).await {
        Ok(result) => result.map_err(StartError::disk_failed),
        Err(_) => Err(StartError::DiskFailed(format!("the disk is stalled: opening it took more than {timeout:?}"))),
    }
}

fn open_or_replace(config: &NodeConfig, callbacks: &LogCallbacks, hash_seed: u64) -> Result<OpenedDisk, StartError> {
    let message = match open_disk(config, callbacks, hash_seed) {
        Err(StartError::Damaged(message)) => message,
        opened => return opened,
    };
    let damage = RejoinHelp::strip(&message);
    let not_moved = |error: String| StartError::Damaged(format!("{damage}; {error}"));
    // A node can have got peers that its flags don't list. It must not create a second cluster beside theirs.
    let known = PeerDisks::read(&peer_disks_path(&config.data_dir)).map_err(|error| not_moved(error.to_string()))?;
    if known.is_some_and(|known| known.disks.len() > 1) {
        return Err(StartError::Disk(message));
    }
    let kept = move_damaged_files(&config.data_dir).map_err(|error| not_moved(error.to_string()))?;
    tracing::error!(
        damage,
        kept = %kept.display(),
        "moved the damaged files of the data directory aside, and starting with an empty index: check the disk, and set \
         policies, templates and changes to engines again"
    );
    open_disk(config, callbacks, hash_seed)
}

fn without_disk(config: &NodeConfig, why: String, hash_seed: u64) -> Result<OpenedDisk, StartError> {
    let identity = new_identity(config);
    let files = IdentityFiles::Unavailable { node_id: identity.node_id };
    Ok(OpenedDisk {
        identity,
        bootstrap_state: BootstrapState::open(files).map_err(StartError::disk)?,
        log: Err(why),
        snapshots: SnapshotStore::unopened(&config.data_dir),
        loaded: LoadedSnapshot { state: AppliedState::empty(hash_seed), set_aside: 0, missing_up_to: None },
    })
}
