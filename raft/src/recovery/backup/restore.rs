//! Creates the data directory of a new one-node cluster from a backup: an identity with a new cluster id, a log that is
//! purged up to the position of the backup, and a snapshot there.
//!
//! The state is built in memory once, to compare its digest with that of the backup. The directory can be served only
//! when all of it is written.

use crate::entry_codec;
use crate::recovery::backup::BackupFault;
use crate::recovery::backup::worth::{Expiry, Worth};
use crate::runtime::wall_us;
use crate::state::snapshot_codec::{self, decode_record};
use crate::types::{MemberNode, Membership};
use prefixd_index::SnapshotLoader;
use prefixd_storage::{
    BackupHeader, BackupReader, DataDir, Identity, LogOptions, LogStore, RedbLog, SnapshotManifest, SnapshotStore, Vote,
};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// Random numbers of a new cluster.
#[derive(Copy, Clone, Debug)]
pub struct Ids {
    /// Id of the new cluster.
    pub cluster_id: u128,
    /// Id of the disk; not 0.
    pub node_id: u64,
    /// Id that the files of the log have in common.
    pub store_uuid: u128,
    /// Hash seed of the state in memory.
    pub hash_seed: u64,
}

impl Ids {
    /// Draws new ones.
    pub fn random() -> Self {
        Self {
            cluster_id: rand::random_range(1..=u128::MAX),
            node_id: rand::random_range(1..=u64::MAX),
            store_uuid: rand::random(),
            hash_seed: rand::random(),
        }
    }
}

/// Result of a restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restored {
    /// Header of the backup.
    pub header: BackupHeader,
    /// The new cluster.
    pub cluster_id: u128,
    /// Id of its only member.
    pub node_id: u64,
    /// Name of its only member.
    pub node_name: String,
    /// Digest computed from the restored state.
    pub digest: u128,
    /// Age of the backup, and its entries that the node will remove.
    pub worth: Worth,
}

/// Creates a one-node cluster with the content of a backup in `data_dir`, which must be empty or absent. Blocks; needs
/// the memory of the whole state.
///
/// # Errors
/// The backup is damaged, or the directory is not empty or can't be written. After an error the directory is empty. If
/// the process dies, `serve` refuses the directory and the next restore overwrites it.
pub fn restore(backup: &Path, data_dir: &Path, node_name: &str, ids: Ids) -> Result<Restored, BackupFault> {
    // Rejects a file that is no backup before anything is created.
    let reader = BackupReader::open(backup)?;
    let header = reader.header();
    BackupFault::check_level(backup, header.feature_level, &header.release)?;
    let mut dir = DataDir::open_for_restore(data_dir).map_err(BackupFault::disk)?;
    match fill(reader, backup, &mut dir, node_name, ids) {
        Ok(restored) => {
            dir.finish_restore().map_err(BackupFault::disk)?;
            Ok(restored)
        }
        Err(fault) => {
            if let Err(error) = dir.abort_restore() {
                tracing::warn!(%error, "could not remove the files of the failed restore; the next restore will remove them");
            }
            Err(fault)
        }
    }
}

type FileReader = BackupReader<std::io::BufReader<std::fs::File>>;

fn fill(
    reader: FileReader,
    backup: &Path,
    dir: &mut DataDir,
    node_name: &str,
    ids: Ids,
) -> Result<Restored, BackupFault> {
    let header = reader.header().clone();
    make_log(dir, &header, node_name, ids)?;
    let (digest, worth) = make_snapshot(reader, backup, dir, node_name, ids)?;
    let (cluster_id, node_id, node_name) = (ids.cluster_id, ids.node_id, node_name.to_owned());
    Ok(Restored { header, cluster_id, node_id, node_name, digest, worth })
}

/// Creates the identity and a log that is purged up to the position of the backup. Its vote has the term of that
/// position, so that the next term is a later one.
fn make_log(dir: &mut DataDir, header: &BackupHeader, node_name: &str, ids: Ids) -> Result<(), BackupFault> {
    let identity = Identity {
        cluster_id: Some(ids.cluster_id),
        node_id: ids.node_id,
        incarnation: 0,
        store_uuid: ids.store_uuid,
        node_name: node_name.to_owned(),
    };
    dir.create(&identity, &LogOptions::new(ids.store_uuid)).map_err(BackupFault::disk)?;
    let log = RedbLog::open(dir.path(), LogOptions::new(ids.store_uuid)).map_err(BackupFault::disk)?;
    let vote = Vote { term: header.last.term, voted_for: Some(ids.node_id), committed: false };
    log.save_vote(vote).map_err(BackupFault::disk)?;
    log.save_committed(Some(header.last));
    log.purge(header.last).map_err(BackupFault::disk)?;
    log.close().map_err(BackupFault::disk)
}

/// Writes the snapshot, and returns the digest of the state that its records make, and their worth.
fn make_snapshot(
    mut reader: FileReader,
    backup: &Path,
    dir: &DataDir,
    node_name: &str,
    ids: Ids,
) -> Result<(u128, Worth), BackupFault> {
    let header = reader.header().clone();
    let (store, _) = SnapshotStore::open(&dir.snapshots_path()).map_err(BackupFault::disk)?;
    let mut writer = store.begin().map_err(BackupFault::disk)?;
    let mut loader = SnapshotLoader::new(ids.hash_seed);
    let mut expiry = Expiry::at(wall_us());
    while let Some(bytes) = reader.next_record()? {
        let number = writer.records();
        let faulty = |what: String| BackupFault::content(backup, format!("record {number}: {what}"));
        let record = decode_record(bytes).map_err(|error| faulty(error.to_string()))?;
        expiry.push(&record);
        loader.push(record).map_err(|error| faulty(error.to_string()))?;
        writer.put(bytes).map_err(BackupFault::disk)?;
    }
    let state = loader.finish(header.last.index, header.digest).map_err(|e| BackupFault::content(backup, e))?;
    let digest = state.digest();
    drop(state);
    let node = MemberNode { name: node_name.to_owned(), addr: String::new() };
    let voters = vec![BTreeSet::from([ids.node_id])];
    let membership = Membership::new(voters, BTreeMap::from([(ids.node_id, node)])).map_err(BackupFault::disk)?;
    let manifest = SnapshotManifest {
        cluster_id: ids.cluster_id,
        last: Some(header.last),
        membership: entry_codec::encode_members(Some(header.last), &membership).map_err(BackupFault::disk)?,
        records: writer.records(),
        digest: header.digest,
        taken_at_us: header.time_us,
    };
    snapshot_codec::publish(writer, manifest).map_err(BackupFault::disk)?;
    Ok((digest, expiry.worth()))
}
