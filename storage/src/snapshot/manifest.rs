//! Manifest of a *generation*, a complete snapshot on disk: its description, and the checksums of its files. The order
//! of the fields of each struct is part of the format.
//!
//! The files are checked before sled opens them, because sled may panic, hang, or break its thread pool for the whole
//! process over a damaged one.

use std::fs::{self, File};
use std::io::Read;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::atomic_file::{sync_and_drop_cache, write_atomically};
use crate::codec::{self, CodecError, Magic};
use crate::log::LogPos;
use crate::snapshot::error::{SnapshotError, StreamTotals};
use crate::snapshot::files::{StoredFile, checksum_files};

pub(super) const MANIFEST_FILE_NAME: &str = "manifest";
/// Subdirectory of a generation that holds the database.
pub(super) const SLED_DIR_NAME: &str = "sled";
const MAGIC: Magic = *b"PFSM";
const VERSION: u16 = 2;

/// Description of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotManifest {
    /// Cluster of the snapshot.
    pub cluster_id: u128,
    /// Last log position whose effects it contains.
    pub last: Option<LogPos>,
    /// Encoded membership at that position.
    pub membership: Vec<u8>,
    /// Number of records.
    pub records: u64,
    /// Digest of the state.
    pub digest: u128,
    /// Cluster time of the state in microseconds.
    pub time_us: u64,
}

/// Content of the manifest file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredManifest {
    pub manifest: SnapshotManifest,
    /// Bytes of the *stream*: all records with their headers.
    pub stream_bytes: u64,
    /// xxh3_128 of the stream.
    pub stream_checksum: u128,
    /// Files of the database, sorted by name.
    pub files: Vec<StoredFile>,
}

/// Version 1 of the manifest file, which has an unused field.
#[derive(Deserialize)]
struct StoredManifestV1 {
    cluster_id: u128,
    last: Option<LogPos>,
    membership: Vec<u8>,
    _unused: Vec<u8>,
    records: u64,
    digest: u128,
    time_us: u64,
    stream_bytes: u64,
    stream_checksum: u128,
    files: Vec<StoredFile>,
}

fn decode(bytes: &[u8]) -> Result<StoredManifest, CodecError> {
    match codec::decode(MAGIC, VERSION..=VERSION, bytes) {
        Err(CodecError::UnsupportedVersion { found: 1, .. }) => {}
        decoded => return decoded,
    }
    let old: StoredManifestV1 = codec::decode(MAGIC, 1..=1, bytes)?;
    let StoredManifestV1 { cluster_id, last, membership, records, digest, time_us, .. } = old;
    Ok(StoredManifest {
        manifest: SnapshotManifest { cluster_id, last, membership, records, digest, time_us },
        stream_bytes: old.stream_bytes,
        stream_checksum: old.stream_checksum,
        files: old.files,
    })
}

impl StoredManifest {
    pub fn write(&self, generation_dir: &Path) -> Result<(), SnapshotError> {
        let path = generation_dir.join(MANIFEST_FILE_NAME);
        let bytes = codec::encode(MAGIC, VERSION, self)
            .map_err(|source| SnapshotError::Manifest { path: path.clone(), source })?;
        write_atomically(&path, &bytes).map_err(SnapshotError::io(&path))
    }

    pub fn read(generation_dir: &Path) -> Result<StoredManifest, SnapshotError> {
        let path = generation_dir.join(MANIFEST_FILE_NAME);
        let file = File::open(&path).map_err(SnapshotError::io(&path))?;
        sync_and_drop_cache(&file).map_err(SnapshotError::io(&path))?;
        let mut bytes = Vec::new();
        let limit = codec::SMALL_BODY_LIMIT_BYTES + codec::OVERHEAD_BYTES;
        // The extra byte makes decoding fail for a file that is too long.
        file.take(limit as u64 + 1).read_to_end(&mut bytes).map_err(SnapshotError::io(&path))?;
        decode(&bytes).map_err(|source| SnapshotError::Manifest { path, source })
    }

    /// Returns the totals that a reader of all records must arrive at.
    pub fn stream_totals(&self) -> StreamTotals {
        StreamTotals { records: self.manifest.records, bytes: self.stream_bytes, checksum: self.stream_checksum }
    }

    /// Returns the size of all files of the database.
    pub fn disk_bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).sum()
    }

    /// Deletes files that the manifest doesn't list, which sled would read unverified, and compares the others with
    /// their checksums.
    pub fn clean_and_verify_files(&self, generation_dir: &Path) -> Result<(), SnapshotError> {
        let dir = generation_dir.join(SLED_DIR_NAME);
        let found = checksum_files(&dir)?;
        for file in &found {
            if !self.files.iter().any(|known| known.name == file.name) {
                let stray = dir.join(&file.name);
                fs::remove_file(&stray).map_err(SnapshotError::io(&stray))?;
            }
        }
        for file in &self.files {
            file.verify(&found).map_err(|damage| SnapshotError::damaged(&dir.join(&file.name), damage))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refuses_changed_files_and_a_later_version() {
        let dir = tempfile::tempdir().unwrap();
        let database = dir.path().join(SLED_DIR_NAME);
        fs::create_dir(&database).unwrap();
        let mut content = vec![0_u8; 9_000_000];
        fs::write(database.join("db"), &content).unwrap();
        let manifest =
            SnapshotManifest { cluster_id: 1, last: None, membership: Vec::new(), records: 0, digest: 0, time_us: 0 };
        let files = checksum_files(&database).unwrap();
        let stored = StoredManifest { manifest, stream_bytes: 0, stream_checksum: 0, files };
        assert_eq!(stored.disk_bytes(), content.len() as u64);

        fs::write(database.join("stray"), "unverified").unwrap();
        stored.clean_and_verify_files(dir.path()).unwrap();
        assert!(!database.join("stray").exists());
        *content.last_mut().unwrap() = 1;
        fs::write(database.join("db"), &content).unwrap();
        assert!(stored.clean_and_verify_files(dir.path()).is_err());

        fs::write(dir.path().join(MANIFEST_FILE_NAME), codec::encode(MAGIC, VERSION + 1, &stored).unwrap()).unwrap();
        assert!(matches!(StoredManifest::read(dir.path()), Err(SnapshotError::Manifest { .. })));
    }
}
