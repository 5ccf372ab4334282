//! Opens the data directory at the start of a node.

use crate::config::NodeConfig;
use crate::disk::error::OpenDiskError;
use crate::disk::log_callbacks::LogCallbacks;
use crate::membership::bootstrap_state::BootstrapState;
use crate::membership::files::IdentityFiles;
use crate::state::snapshot_codec::log_set_aside;
use crate::state::snapshot_load::{LoadedSnapshot, load_snapshot};
use prefixd_storage::{DataDir, Identity, RedbLog, SnapshotStore};

/// An opened data directory.
pub(crate) struct OpenedDisk {
    pub(crate) identity: Identity,
    pub(crate) bootstrap_state: BootstrapState<IdentityFiles>,
    /// The log, or why it can't be opened: the disk is full or has failed.
    pub(crate) log: Result<RedbLog, OpenDiskError>,
    pub(crate) snapshots: SnapshotStore,
    pub(crate) loaded: LoadedSnapshot,
}

/// Opens the data directory, or initialises an empty one, and loads the newest valid snapshot. Blocking.
pub(crate) fn open_disk(
    config: &NodeConfig,
    callbacks: &LogCallbacks,
    hash_seed: u64,
) -> Result<OpenedDisk, OpenDiskError> {
    let options = |store_uuid| callbacks.options(store_uuid, &config.limits);
    let unusable = |error| OpenDiskError::from_data_dir(&config.data_dir, error);
    let data_dir = open_and_check(config, callbacks)?;
    // Opening the snapshots removes incomplete ones, which may free the space that the log needs.
    let (snapshots, set_aside) = SnapshotStore::open(&data_dir.snapshots_path())?;
    log_set_aside(&set_aside);
    let (identity, log) = match data_dir.load(options) {
        Ok((identity, log)) => (identity, Ok(log)),
        // The node starts without its log, and opens it once there is space.
        Err(error) if error.is_disk_full() => {
            let identity = data_dir.read_identity().map_err(unusable)?;
            (identity, Err(OpenDiskError::DataDir(error)))
        }
        Err(error) => return Err(unusable(error)),
    };

    // sled, which stores the snapshots, allocates on its first use. Pay for that before the node serves requests. If
    // there is a snapshot, loading it has the same effect.
    if log.is_ok()
        && snapshots.latest().is_none()
        && let Err(error) = snapshots.warm_up()
    {
        tracing::debug!(%error, "could not warm up the snapshot store");
    }
    let mut loaded = load_snapshot(&identity, log.as_ref().ok(), &snapshots, hash_seed)?;
    let has_peers = config.peers.iter().any(|peer| peer.name != config.node_name);
    let can_fetch_snapshot = has_peers && identity.cluster_id.is_some();
    if !can_fetch_snapshot {
        loaded.check_complete(&config.data_dir)?;
    }
    loaded.set_aside_count += set_aside.len() as u64;
    let bootstrap_state = BootstrapState::open(IdentityFiles::Locked(data_dir))?;
    Ok(OpenedDisk { identity, bootstrap_state, log, snapshots, loaded })
}

/// Locks the data directory, initialises it if it is empty, and checks that this node can use it.
fn open_and_check(config: &NodeConfig, callbacks: &LogCallbacks) -> Result<DataDir, OpenDiskError> {
    let unusable = |error| OpenDiskError::from_data_dir(&config.data_dir, error);
    let mut data_dir = DataDir::open(&config.data_dir).map_err(unusable)?;
    if data_dir.presence().is_unused() {
        let identity = new_identity(config);
        data_dir.create(&identity, &callbacks.options(identity.store_uuid, &config.limits)).map_err(unusable)?;
    }
    check_node_name(config, &data_dir.read_identity().map_err(unusable)?)?;
    // `BootstrapState` reads the promise file later. Reading it here classifies its damage like that of other files.
    data_dir.promise().map_err(|error| unusable(error.into()))?;
    // `SnapshotStore::open` would set a snapshot of a later release aside. The directory would then look damaged,
    // and a standalone node would replace it.
    if config.standalone
        && let Some(error) = SnapshotStore::find_later_format(&data_dir.snapshots_path())
    {
        return Err(OpenDiskError::LaterSnapshotFormat(error));
    }
    Ok(data_dir)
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

fn check_node_name(config: &NodeConfig, identity: &Identity) -> Result<(), OpenDiskError> {
    if identity.node_name == config.node_name {
        return Ok(());
    }
    Err(OpenDiskError::OtherNode {
        data_dir: config.data_dir.clone(),
        owner: identity.node_name.clone(),
        node_name: config.node_name.clone(),
    })
}
