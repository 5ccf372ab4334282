//! Creates the data directory of a new one-node cluster from a backup: an identity with a new cluster id, a log that is
//! purged up to the position of the backup, and a snapshot at that position.
//!
//! The state is built in memory once, to compare its digest with that of the backup. The directory can be served only
//! when all of it is written.

use crate::entry_codec;
use crate::recovery::backup::check::check_feature_level;
use crate::recovery::backup::error::{ContentError, RestoreError};
use crate::recovery::backup::expiry::{BackupAge, Expiry};
use crate::runtime::wall_us;
use crate::state::snapshot_codec::{self, decode_record};
use crate::types::{MemberNode, single_voter};
use prefixd_index::SnapshotLoader;
use prefixd_net::environment::{random, with_rng};
use prefixd_storage::{
    BackupHeader, BackupReader, DataDir, FileLog, Identity, LogOptions, LogStore, SnapshotManifest, SnapshotStore, Vote,
};
use std::fs::File;
use std::io::BufReader;
use std::path::Path;

/// The random ids of a new cluster.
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
    /// Draws new ids.
    pub fn random() -> Self {
        Self {
            cluster_id: with_rng(crate::cluster_id::generate),
            node_id: random::<u64>().max(1),
            store_uuid: random(),
            hash_seed: random(),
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
    /// Age of the backup, and the number of its entries that have expired.
    pub backup_age: BackupAge,
}

/// Creates a one-node cluster with the content of a backup in `data_dir`, which must be empty or absent. Blocks; needs
/// the memory of the whole state.
///
/// # Errors
/// The backup is damaged, or the directory is not empty or can't be written. A restore that fails while it writes
/// removes its files. If an unfinished restore remains, `serve` refuses it and the next restore overwrites it.
pub fn restore(backup: &Path, data_dir: &Path, node_name: &str, ids: Ids) -> Result<Restored, RestoreError> {
    // Rejects a file that isn't a backup before anything is created.
    let reader = BackupReader::open(backup)?;
    check_feature_level(backup, reader.header())?;
    let mut dir = DataDir::open_for_restore(data_dir)?;
    match fill_directory(reader, backup, &mut dir, node_name, ids) {
        Ok(restored) => {
            dir.finish_restore()?;
            Ok(restored)
        }
        Err(restore_error) => {
            if let Err(error) = dir.abort_restore() {
                tracing::warn!(
                    %error,
                    "could not remove the files of the failed restore; the next restore will remove them"
                );
            }
            Err(restore_error)
        }
    }
}

/// Creates the identity and a log that is purged up to the position of the backup. Its vote has the term of that
/// position, so that the next term is a later one.
fn create_log(dir: &mut DataDir, header: &BackupHeader, node_name: &str, ids: Ids) -> Result<(), RestoreError> {
    let identity = Identity {
        cluster_id: Some(ids.cluster_id),
        node_id: ids.node_id,
        incarnation: 0,
        store_uuid: ids.store_uuid,
        node_name: node_name.to_owned(),
    };
    dir.create(&identity, &LogOptions::new(ids.store_uuid))?;
    let log = FileLog::open(dir.path(), LogOptions::new(ids.store_uuid))?;
    let vote = Vote { term: header.last.term, voted_for: Some(ids.node_id), committed: false };
    log.save_vote(vote)?;
    log.save_committed(Some(header.last));
    log.purge(header.last)?;
    Ok(log.close()?)
}

/// Creates the log, and copies the records of the backup into a snapshot while it verifies them.
fn fill_directory(
    mut reader: BackupReader<BufReader<File>>,
    backup: &Path,
    dir: &mut DataDir,
    node_name: &str,
    ids: Ids,
) -> Result<Restored, RestoreError> {
    let header = reader.header().clone();
    create_log(dir, &header, node_name, ids)?;

    let (store, _) = SnapshotStore::open(&dir.snapshots_path())?;
    let mut writer = store.begin()?;
    let mut loader = SnapshotLoader::new(ids.hash_seed);
    let mut expiry = Expiry::at(wall_us());
    while let Some(bytes) = reader.next_record()? {
        let number = writer.record_count();
        let record = decode_record(bytes)
            .map_err(|source| ContentError::UndecodableRecord { number, source }.in_file(backup))?;
        expiry.push(&record);
        loader.push(record).map_err(|source| ContentError::InvalidRecord { number, source }.in_file(backup))?;
        writer.put(bytes)?;
    }
    let state = loader
        .finish(header.last.index, header.digest)
        .map_err(|error| ContentError::InvalidState(error).in_file(backup))?;
    let digest = state.digest();
    // Frees the memory before the snapshot is synced and read back.
    drop(state);

    // The address isn't known before the node starts.
    let node = MemberNode { name: node_name.to_owned(), addr: String::new() };
    let membership = single_voter(ids.node_id, node)?;
    let manifest = SnapshotManifest {
        cluster_id: ids.cluster_id,
        last: Some(header.last),
        membership: entry_codec::encode_members(Some(header.last), &membership)?,
        records: writer.record_count(),
        digest: header.digest,
        time_us: header.time_us,
    };
    snapshot_codec::publish(writer, manifest)?;
    Ok(Restored {
        header,
        cluster_id: ids.cluster_id,
        node_id: ids.node_id,
        node_name: node_name.to_owned(),
        digest,
        backup_age: expiry.age(),
    })
}
