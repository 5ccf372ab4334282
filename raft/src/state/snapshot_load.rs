//! Loads the state of a node at its start.

use crate::config::StartError;
use crate::state::apply_thread::AppliedState;
use crate::state::snapshot_codec::{SnapshotFile, set_aside};
use prefixd_storage::{Identity, LogPos, LogStore, RedbLog, RejoinHelp, SnapshotStore};
use std::path::Path;

/// The loaded state.
pub(crate) struct LoadedSnapshot {
    pub(crate) state: AppliedState,
    /// Number of invalid snapshots.
    pub(crate) set_aside: u64,
    /// The log is purged up to this position, but no valid snapshot reaches it: the state is empty, and a snapshot must be
    /// fetched from a peer.
    pub(crate) missing_up_to: Option<LogPos>,
}

/// Loads the newest valid snapshot, or creates an empty state if there is none.
///
/// A snapshot that ends before the purged part of the log can't be used: then one must be fetched from a peer, and it
/// is an error if there are no peers. If the log isn't open yet, the caller compares the two later.
pub(crate) fn load_snapshot(
    (data_dir, has_peers): (&Path, bool),
    identity: &Identity,
    log: Option<&RedbLog>,
    snapshots: &SnapshotStore,
    hash_seed: u64,
) -> Result<LoadedSnapshot, StartError> {
    let purged = log.and_then(|log| log.state().purged);
    let mut bad = 0;
    while let Some(generation) = snapshots.latest() {
        let file = SnapshotFile(generation.clone());
        let loaded = file.load(hash_seed).and_then(|index| Ok((index, file.meta()?)));
        let foreign = identity.cluster_id.is_some_and(|own| own != generation.manifest().cluster_id);
        match loaded {
            Ok((index, meta)) if !foreign => {
                let applied = meta.last_log_id.as_ref().map(|id| id.index());
                if applied < purged.map(|pos| pos.index) {
                    break;
                }
                let state = AppliedState::from_snapshot(index, &meta);
                return Ok(LoadedSnapshot { state, set_aside: bad, missing_up_to: None });
            }
            Ok(_) => {
                bad += set_aside(snapshots, &generation, "it belongs to another cluster")
                    .map_err(StartError::disk_failed)?
            }
            Err(error) => {
                bad += set_aside(snapshots, &generation, &error.to_string()).map_err(StartError::disk_failed)?
            }
        }
    }
    if let Some(purged) = purged
        && (identity.cluster_id.is_none() || !has_peers)
    {
        return Err(StartError::Damaged(format!(
            "{}: the log is purged up to index {}, no snapshot that reaches it is intact, and there is no peer to \
             fetch one from. {}",
            data_dir.display(),
            purged.index,
            RejoinHelp(data_dir)
        )));
    }
    let state = AppliedState::empty(hash_seed);
    Ok(LoadedSnapshot { state, set_aside: bad, missing_up_to: purged })
}
