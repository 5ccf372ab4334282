//! Opens the data directory at the start of a node.

use crate::config::{NodeConfig, StartError};
use crate::disk::log_callbacks::LogCallbacks;
use crate::membership::bootstrap_state::BootstrapState;
use crate::membership::files::IdentityFiles;
use crate::state::snapshot_codec::log_set_aside;
use crate::state::snapshot_load::{LoadedSnapshot, load_snapshot};
use prefixd_storage::{
    CodecError, DataDir, DataDirError, FailureKind, Identity, IdentityError, OpenError, RedbLog, SnapshotStore,
};
use std::path::Path;

/// An opened data directory.
pub(crate) struct OpenedDisk {
    pub(crate) identity: Identity,
    pub(crate) bootstrap_state: BootstrapState<IdentityFiles>,
    /// The log, or why it can't be opened: the disk is full or has failed.
    pub(crate) log: Result<RedbLog, String>,
    pub(crate) snapshots: SnapshotStore,
    pub(crate) loaded: LoadedSnapshot,
}

/// Opens the data directory, or initialises an empty one, and loads the newest valid snapshot. Blocking.
pub(crate) fn open_disk(
    config: &NodeConfig,
    callbacks: &LogCallbacks,
    hash_seed: u64,
) -> Result<OpenedDisk, StartError> {
    let options = |store_uuid| callbacks.options(store_uuid, &config.limits);
    let unusable = |error: DataDirError| start_error(&config.data_dir, error);
    let mut data_dir = DataDir::open(&config.data_dir).map_err(unusable)?;
    if data_dir.presence().is_fresh() {
        let identity = new_identity(config);
        data_dir.create(&identity, &options(identity.store_uuid)).map_err(unusable)?;
    }
    check_node_name(config, &data_dir.read_identity().map_err(unusable)?)?;
    data_dir.promise().map_err(|error| unusable(error.into()))?;
    // Without that snapshot, the whole directory would look damaged.
    if config.standalone
        && let Some(error) = SnapshotStore::find_later_format(&data_dir.snapshots_path())
    {
        return Err(StartError::DiskFailed(format!("{error}: start the release that wrote it, or a later one")));
    }
    // Opening the snapshots removes incomplete ones, which may free the space that the log needs.
    let (snapshots, set_aside) = SnapshotStore::open(&data_dir.snapshots_path()).map_err(StartError::disk_failed)?;
    log_set_aside(&set_aside);
    let (identity, log) = match data_dir.load(options) {
        Ok((identity, log)) => (identity, Ok(log)),
        Err(error) if error.is_disk_full() => (data_dir.read_identity().map_err(unusable)?, Err(error.to_string())),
        Err(error) => return Err(unusable(error)),
    };
    // Loading a snapshot does the same. Without enough space the first snapshot will report the error.
    if log.is_ok()
        && snapshots.latest().is_none()
        && let Err(error) = snapshots.warm_up()
    {
        tracing::debug!(%error, "could not warm up the snapshot store");
    }
    let has_peers = config.peers.iter().any(|peer| peer.name != config.node_name);
    let mut loaded = load_snapshot((&config.data_dir, has_peers), &identity, log.as_ref().ok(), &snapshots, hash_seed)?;
    loaded.set_aside += set_aside.len() as u64;
    let bootstrap_state = BootstrapState::open(IdentityFiles::Locked(data_dir)).map_err(StartError::disk_failed)?;
    Ok(OpenedDisk { identity, bootstrap_state, log, snapshots, loaded })
}

/// Identity for an unused data directory.
pub(super) fn new_identity(config: &NodeConfig) -> Identity {
    Identity {
        cluster_id: None,
        node_id: rand::random_range(1..=u64::MAX),
        incarnation: 0,
        store_uuid: rand::random(),
        node_name: config.node_name.clone(),
    }
}

fn check_node_name(config: &NodeConfig, identity: &Identity) -> Result<(), StartError> {
    let owner = &identity.node_name;
    if *owner == config.node_name {
        return Ok(());
    }
    Err(StartError::Disk(format!(
        "{}: this data directory belongs to the node {owner}, not {}: start it with --node-name={owner}, or with another \
         --data-dir",
        config.data_dir.display(),
        config.node_name,
    )))
}

/// Distinguishes damaged files, a failing disk, and a directory that this node must leave alone.
fn start_error(data_dir: &Path, error: DataDirError) -> StartError {
    let message = error.to_string();
    if error.is_disk_full() {
        return StartError::DiskFailed(format!(
            "{message}: there is not enough space for a node. Free space on the file system of {dir} (`df -h {dir}` \
             shows it), then start this node again",
            dir = data_dir.display()
        ));
    }
    match error {
        DataDirError::InUse { .. }
        | DataDirError::UnfinishedRestore { .. }
        | DataDirError::NotEmpty { .. }
        | DataDirError::WrongState { .. } => StartError::Disk(message),
        // Damage to a version looks the same, so a standalone node serves without its disk.
        DataDirError::Identity(IdentityError::Unreadable { source: CodecError::UnsupportedVersion { .. }, .. })
        | DataDirError::Log(OpenError::WrittenByLaterRelease { .. }) => StartError::DiskFailed(message),
        DataDirError::Io { .. } | DataDirError::Identity(IdentityError::Io { .. }) => StartError::DiskFailed(message),
        DataDirError::Log(OpenError::Failed(failure)) if failure.kind == FailureKind::Io => {
            StartError::DiskFailed(message)
        }
        DataDirError::Incomplete { .. } | DataDirError::Identity(_) | DataDirError::Log(_) => {
            StartError::Damaged(message)
        }
    }
}
