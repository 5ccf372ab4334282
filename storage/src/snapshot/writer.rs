//! Writes a snapshot into a temporary directory. *Sealing* verifies its records and adds the manifest. *Publishing*
//! then makes it a *generation*, one of the durable snapshots of the store.

use std::path::Path;
use std::sync::Arc;

use crate::snapshot::error::{Damage, SnapshotError};
use crate::snapshot::files::{StoredFile, checksum_files, sync_tree};
use crate::snapshot::frames::{FrameWriter, MAX_RECORD_BYTES};
use crate::snapshot::generation::{Generation, SnapshotRecords};
use crate::snapshot::manifest::{SLED_DIR_NAME, SnapshotManifest, StoredManifest};
use crate::snapshot::sled_db::{ChunkWriter, SledDb};
use crate::snapshot::store::{SnapshotStore, StoreInner, TemporaryDir};

/// Limit of [`reopen_until_unchanged`]. Measured: the files stop changing at the second opening, sometimes at the
/// third.
const MAX_REOPENINGS: usize = 8;

/// A snapshot that is being written. It is deleted when dropped.
pub struct SnapshotWriter {
    // Fields are dropped in this order: the database must be closed before the directory is deleted.
    chunks: ChunkWriter,
    dir: TemporaryDir,
    frames: FrameWriter,
    store: Arc<StoreInner>,
}

impl SnapshotStore {
    /// Begins a new snapshot.
    ///
    /// # Errors
    /// The store is closed, or the database can't be created.
    pub fn begin(&self) -> Result<SnapshotWriter, SnapshotError> {
        let store = self.inner.clone();
        let dir = store.create_temporary_dir()?;
        let chunks = ChunkWriter::create(&dir.path.join(SLED_DIR_NAME))?;
        Ok(SnapshotWriter { chunks, dir, frames: FrameWriter::default(), store })
    }

    /// Makes sled allocate its 20 MiB of process-wide counters, by creating and deleting an empty snapshot.
    ///
    /// Call this at startup, while the allocator still hands out untouched pages. The counters remain zero, so on such
    /// pages they take no physical memory.
    ///
    /// # Errors
    /// The database can't be created.
    pub fn warm_up(&self) -> Result<(), SnapshotError> {
        self.begin().map(drop)
    }
}

impl SnapshotWriter {
    /// Adds a record of at most [`MAX_RECORD_BYTES`].
    ///
    /// # Errors
    /// The record is too long, or can't be written.
    pub fn put(&mut self, record: &[u8]) -> Result<(), SnapshotError> {
        if record.len() > MAX_RECORD_BYTES {
            return Err(SnapshotError::TooLarge { bytes: record.len(), limit: MAX_RECORD_BYTES });
        }
        self.frames.put(record, |chunk| self.chunks.push(chunk))
    }

    /// Returns the number of added records.
    pub fn record_count(&self) -> u64 {
        self.frames.record_count()
    }

    /// Closes the database, reads all records back, and writes the manifest.
    ///
    /// # Errors
    /// `manifest` has the wrong number of records, a file can't be written, or the records don't read back intact.
    pub fn seal(mut self, manifest: SnapshotManifest) -> Result<SealedSnapshot, SnapshotError> {
        let written = self.frames.record_count();
        if manifest.records != written {
            return Err(SnapshotError::WrongCount { manifest: manifest.records, written });
        }
        let totals = self.frames.finish(|chunk| self.chunks.push(chunk))?;
        self.chunks.close()?;
        let sled_dir = self.dir.path.join(SLED_DIR_NAME);
        // Reading changes sled's files, so their checksums are filled in last.
        let mut stored = StoredManifest {
            manifest,
            stream_bytes: totals.bytes,
            stream_checksum: totals.checksum,
            files: Vec::new(),
        };
        read_back(&self.dir.path, &stored)?;
        stored.files = reopen_until_unchanged(&sled_dir)?;
        stored.write(&self.dir.path)?;
        let generation = Arc::new(Generation::new(self.dir.path.clone(), stored));
        Ok(SealedSnapshot { generation, dir: self.dir, store: self.store })
    }
}

/// A complete snapshot that is not one of the generations yet. It is deleted when dropped.
pub struct SealedSnapshot {
    generation: Arc<Generation>,
    dir: TemporaryDir,
    store: Arc<StoreInner>,
}

impl SealedSnapshot {
    /// Reads the records from disk, for instance to compare them with the digest before publishing.
    ///
    /// # Errors
    /// The database can't be opened.
    pub fn records(&self) -> Result<SnapshotRecords, SnapshotError> {
        self.generation.records()
    }

    /// Syncs the snapshot, makes it one of the generations, and deletes those that are no longer kept.
    ///
    /// # Errors
    /// A file can't be synced, renamed or removed.
    pub fn publish(self) -> Result<Arc<Generation>, SnapshotError> {
        sync_tree(&self.dir.path)?;
        self.store.publish(self.dir, self.generation.stored_manifest().clone())
    }
}

/// Opens the database again, reads everything, and closes it.
fn read_back(path: &Path, stored: &StoredManifest) -> Result<(), SnapshotError> {
    let generation = Arc::new(Generation::new(path.to_owned(), stored.clone()));
    let mut records = generation.records()?;
    records.try_for_each(|record| record.map(drop))?;
    records.close()
}

/// Opens, reads and closes a database until that changes none of its files, and returns their checksums. sled writes to
/// its files even when it only reads, and the checksums must stay valid.
fn reopen_until_unchanged(sled_dir: &Path) -> Result<Vec<StoredFile>, SnapshotError> {
    let mut before = checksum_files(sled_dir)?;
    for _ in 0..MAX_REOPENINGS {
        let db = Arc::new(SledDb::open(sled_dir)?);
        let mut chunks = db.chunks();
        while chunks.next_chunk()?.is_some() {}
        db.close()?;
        let after = checksum_files(sled_dir)?;
        if after == before {
            return Ok(after);
        }
        before = after;
    }
    Err(SnapshotError::damaged(sled_dir, Damage::UnstableFiles))
}
