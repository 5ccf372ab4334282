//! Opens the data directory at the start of a node.

use crate::config::NodeConfig;
use crate::context::untrusted_disk::UntrustedDisk;
use crate::disk::error::{OpenDiskError, OpenDiskErrorKind};
use crate::disk::log_callbacks::LogCallbacks;
use crate::membership::bootstrap_state::BootstrapState;
use crate::membership::files::IdentityFiles;
use crate::state::apply_thread::AppliedState;
use crate::state::snapshot_codec::log_set_aside;
use crate::state::snapshot_load::{LoadedSnapshot, load_snapshot};
use prefixd_net::environment::random;
use prefixd_storage::{
    CodecError, DataDir, FileLog, Identity, IdentityError, PeerDisks, SnapshotStore, check_owner, identity_path,
    peer_disks_path, snapshots_path,
};
use std::path::Path;

/// An opened data directory.
pub(crate) struct OpenedDisk {
    pub(crate) identity: Identity,
    pub(crate) bootstrap_state: BootstrapState<IdentityFiles>,
    /// The log, or why it can't be opened: the disk is full or has failed.
    pub(crate) log: Result<FileLog, OpenDiskError>,
    pub(crate) snapshots: SnapshotStore,
    pub(crate) loaded: LoadedSnapshot,
    /// Set if the files are damaged, so that the node has opened none of them.
    pub(crate) damage: Option<UntrustedDisk>,
}

/// Opens the data directory of a node that isn't standalone. If its files are damaged, returns an empty state, in which
/// the node waits to [rejoin](crate::membership::rejoin). Blocking.
pub(crate) fn open_unless_damaged(
    config: &NodeConfig,
    callbacks: &LogCallbacks,
    hash_seed: u64,
) -> Result<OpenedDisk, OpenDiskError> {
    let error = match open_disk(config, callbacks, hash_seed) {
        Err(error) if error.kind() == OpenDiskErrorKind::Damaged => error,
        opened => return opened,
    };
    if !config.can_rejoin() {
        return Err(OpenDiskError::CannotRejoin(Box::new(error)));
    }
    let reason = format!("the data directory is damaged: {error}");
    let damage = UntrustedDisk { reason, cluster_id: stored_cluster_id(&config.data_dir) };
    callbacks.disk_space.set_unusable(damage.describe());
    Ok(OpenedDisk { damage: Some(damage), ..without_disk(config, error, hash_seed)? })
}

/// Returns the cluster of a damaged directory, if a file that names it is intact.
fn stored_cluster_id(data_dir: &Path) -> Option<u128> {
    if let Ok(Some(identity)) = Identity::read(&identity_path(data_dir)) {
        return identity.cluster_id;
    }
    let history = PeerDisks::read(&peer_disks_path(data_dir)).ok()??;
    Some(history.cluster_id)
}

/// Opens the data directory, or initialises an empty one, and loads the newest valid snapshot. Blocking.
pub(super) fn open_disk(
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
    loaded.check_complete(&config.data_dir)?;
    loaded.set_aside_count += set_aside.len() as u64;
    let bootstrap_state = BootstrapState::open(IdentityFiles::Locked(data_dir))?;
    Ok(OpenedDisk { identity, bootstrap_state, log, snapshots, loaded, damage: None })
}

/// Locks the data directory, initialises it if it is empty, and checks that this node can use it.
fn open_and_check(config: &NodeConfig, callbacks: &LogCallbacks) -> Result<DataDir, OpenDiskError> {
    let unusable = |error| OpenDiskError::from_data_dir(&config.data_dir, error);
    check_owner(&config.data_dir).map_err(unusable)?;
    check_release_and_name(config)?;
    let mut data_dir = DataDir::open(&config.data_dir).map_err(unusable)?;
    if data_dir.presence().is_unused() {
        let identity = new_identity(config);
        data_dir.create(&identity, &callbacks.options(identity.store_uuid, &config.limits)).map_err(unusable)?;
    }
    // `BootstrapState` reads the promise file later. Reading it here classifies its damage like that of other files.
    data_dir.promise().map_err(|error| unusable(error.into()))?;
    Ok(data_dir)
}

/// Identity for an unused data directory.
fn new_identity(config: &NodeConfig) -> Identity {
    Identity {
        cluster_id: None,
        node_id: random::<u64>().max(1),
        incarnation: 0,
        store_uuid: random(),
        node_name: config.node_name.clone(),
    }
}

/// Refuses the directory of another release or another node, which must not count as damaged even if it lacks a file.
fn check_release_and_name(config: &NodeConfig) -> Result<(), OpenDiskError> {
    let data_dir = &config.data_dir;
    let unusable = |error: IdentityError| OpenDiskError::from_data_dir(data_dir, error.into());
    if let Some(error) = SnapshotStore::find_later_format(&snapshots_path(data_dir)) {
        return Err(OpenDiskError::LaterSnapshotFormat(error));
    }
    if let Err(
        error @ (IdentityError::Io { .. }
        | IdentityError::Unreadable { source: CodecError::UnsupportedVersion { .. }, .. }),
    ) = PeerDisks::read(&peer_disks_path(data_dir))
    {
        return Err(unusable(error));
    }
    let Some(identity) = Identity::read(&identity_path(data_dir)).map_err(unusable)? else { return Ok(()) };
    if identity.node_name == config.node_name {
        return Ok(());
    }
    Err(OpenDiskError::OtherNode {
        data_dir: config.data_dir.clone(),
        owner: identity.node_name.clone(),
        node_name: config.node_name.clone(),
    })
}

/// Returns an empty state with a new identity, neither of which is stored.
pub(super) fn without_disk(
    config: &NodeConfig,
    cause: OpenDiskError,
    hash_seed: u64,
) -> Result<OpenedDisk, OpenDiskError> {
    let identity = new_identity(config);
    let files = IdentityFiles::Unavailable { node_id: identity.node_id };
    Ok(OpenedDisk {
        identity,
        bootstrap_state: BootstrapState::open(files)?,
        log: Err(cause),
        snapshots: SnapshotStore::unopened(&config.data_dir),
        loaded: LoadedSnapshot { state: AppliedState::empty(hash_seed), set_aside_count: 0, missing_up_to: None },
        damage: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::config;
    use prefixd_storage::{LogPos, LogStore, codec};

    fn error_kind(config: &NodeConfig) -> Option<OpenDiskErrorKind> {
        open_disk(config, &LogCallbacks::new(), 1).err().map(|error| error.kind())
    }

    #[test]
    fn a_missing_snapshot_is_damage_but_the_directory_of_another_node_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path());
        let opened = open_disk(&config, &LogCallbacks::new(), 1).unwrap();
        let log = opened.log.as_ref().unwrap();
        log.purge(LogPos { term: 1, index: 5 }).unwrap();
        log.close().unwrap();
        drop(opened);
        assert_eq!(error_kind(&config), Some(OpenDiskErrorKind::Damaged));
        let alone = open_unless_damaged(&config, &LogCallbacks::new(), 1);
        assert!(matches!(alone, Err(OpenDiskError::CannotRejoin(_))), "a node without peers must not start empty");
        assert_eq!(error_kind(&NodeConfig { node_name: "n1".into(), ..config }), Some(OpenDiskErrorKind::Refused));
    }

    #[test]
    fn files_of_a_later_release_are_neither_used_nor_taken_for_damage() {
        let root = Path::new("");
        let manifest = snapshots_path(root).join("gen-00000000000000000001/manifest");
        for (file, magic) in [(identity_path(root), b"PFID"), (peer_disks_path(root), b"PFPD"), (manifest, b"PFSM")] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(&path, codec::encode(*magic, 99, &0_u8).unwrap()).unwrap();
            assert_eq!(error_kind(&config(dir.path())), Some(OpenDiskErrorKind::Inaccessible), "{}", path.display());
        }
    }
}
