//! Manifest of a generation: its description, and the checksums of its files.
//!
//! The files are checked before sled opens them, because sled may panic, hang, or break its thread pool for the whole
//! process over a damaged one.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3;

use crate::atomic_file::{sync_and_drop_cache, write_atomically};
use crate::codec::{self, Magic};
use crate::log::LogPos;
use crate::snapshot::error::{Damage, SnapshotError, StreamTotals};

pub(super) const MANIFEST_FILE_NAME: &str = "manifest";
/// Subdirectory of a generation that holds the database.
pub(super) const SLED_DIR_NAME: &str = "sled";
const MAGIC: Magic = *b"PFSM";
const VERSION: u16 = 1;
const READ_BUFFER_BYTES: usize = 256 << 10;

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
    #[serde(with = "after_unused_bytes")]
    pub records: u64,
    /// Digest of the state.
    pub digest: u128,
    /// Cluster time of the state in microseconds.
    pub taken_at_us: u64,
}

/// Version 1 of the format has an unused byte string before `records`. It is written empty, and skipped when read.
mod after_unused_bytes {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(super) fn serialize<S: Serializer>(number: &u64, serializer: S) -> Result<S::Ok, S::Error> {
        (Vec::<u8>::new(), number).serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
        <(Vec<u8>, u64)>::deserialize(deserializer).map(|(_, number)| number)
    }
}

/// Content of the manifest file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredManifest {
    pub manifest: SnapshotManifest,
    /// Bytes of all chunks.
    pub stream_bytes: u64,
    /// xxh3_128 of all chunks.
    pub stream_checksum: u128,
    /// Files of the database, sorted by name.
    pub files: Vec<StoredFile>,
}

/// A file of the database.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredFile {
    /// Path relative to the directory of the database.
    pub name: String,
    pub bytes: u64,
    /// xxh3_128 of the content.
    pub checksum: u128,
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
        codec::decode(MAGIC, VERSION..=VERSION, &bytes).map_err(|source| SnapshotError::Manifest { path, source })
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

impl StoredFile {
    /// Checks that this file of a manifest is among the files on disk, and unchanged.
    fn verify(&self, on_disk: &[StoredFile]) -> Result<(), Damage> {
        let found = on_disk.iter().find(|file| file.name == self.name).ok_or(Damage::MissingFile)?;
        if found.bytes != self.bytes {
            return Err(Damage::FileLength { found: found.bytes, expected: self.bytes });
        }
        if found.checksum != self.checksum {
            return Err(Damage::FileChecksum { computed: found.checksum, stored: self.checksum });
        }
        Ok(())
    }
}

/// Returns the checksums of all files in `dir` and below, sorted by name.
pub(super) fn checksum_files(dir: &Path) -> Result<Vec<StoredFile>, SnapshotError> {
    let mut buffer = vec![0; READ_BUFFER_BYTES];
    let mut files = Vec::new();
    for path in walk(dir)?.files {
        let name = path.strip_prefix(dir).unwrap_or(&path).to_string_lossy().into_owned();
        files.push(checksum_file(&path, name, &mut buffer).map_err(SnapshotError::io(&path))?);
    }
    Ok(files)
}

fn checksum_file(path: &Path, name: String, buffer: &mut [u8]) -> io::Result<StoredFile> {
    let mut file = File::open(path)?;
    sync_and_drop_cache(&file)?;
    let mut hasher = Xxh3::new();
    let mut bytes = 0;
    loop {
        let read = file.read(buffer)?;
        if read == 0 {
            return Ok(StoredFile { name, bytes, checksum: hasher.digest128() });
        }
        hasher.update(&buffer[..read]);
        bytes += read as u64;
    }
}

/// Syncs `dir` and all files and directories below, children before their parents.
pub(super) fn sync_tree(dir: &Path) -> Result<(), SnapshotError> {
    let Tree { files, dirs } = walk(dir)?;
    for path in files.iter().chain(dirs.iter().rev()) {
        File::open(path).and_then(|file| file.sync_all()).map_err(SnapshotError::io(path))?;
    }
    Ok(())
}

/// A directory and everything below it.
struct Tree {
    /// Sorted by path.
    files: Vec<PathBuf>,
    /// Parents come before their children.
    dirs: Vec<PathBuf>,
}

fn walk(root: &Path) -> Result<Tree, SnapshotError> {
    let mut files = Vec::new();
    let mut dirs = Vec::new();
    let mut unvisited = VecDeque::from([root.to_owned()]);
    while let Some(dir) = unvisited.pop_front() {
        for entry in fs::read_dir(&dir).map_err(SnapshotError::io(&dir))? {
            let entry = entry.map_err(SnapshotError::io(&dir))?;
            let path = entry.path();
            if entry.file_type().map_err(SnapshotError::io(&path))?.is_dir() {
                unvisited.push_back(path);
            } else {
                files.push(path);
            }
        }
        dirs.push(dir);
    }
    files.sort();
    Ok(Tree { files, dirs })
}
