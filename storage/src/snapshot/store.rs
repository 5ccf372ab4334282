//! Snapshot generations of a node: finds them at start, keeps the latest two, and sets damaged ones aside.
//!
//! | name | content |
//! |---|---|
//! | `gen-N` | a generation |
//! | `tmp-N` | an unfinished generation; deleted at open |
//! | `bad-N` | a damaged generation; the two latest are kept for inspection |

use parking_lot::Mutex;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::atomic_file::sync_dir;
use crate::codec::CodecError;
use crate::snapshot::error::{SetAside, SnapshotError};
use crate::snapshot::generation::Generation;
use crate::snapshot::manifest::StoredManifest;

const KEPT_GENERATIONS: usize = 2;
const KEPT_BAD: usize = 2;
const GENERATION_PREFIX: &str = "gen-";
const TEMPORARY_PREFIX: &str = "tmp-";
const BAD_PREFIX: &str = "bad-";

/// Snapshots of a node. Clones share them.
#[derive(Clone)]
pub struct SnapshotStore {
    pub(super) inner: Arc<StoreInner>,
}

pub(super) struct StoreInner {
    dir: PathBuf,
    generations: Mutex<Generations>,
    next_temporary: AtomicU64,
    writers: Mutex<Writers>,
}

#[derive(Default)]
struct Writers {
    /// Set once the store is closing.
    are_refused: bool,
    /// Each unfinished generation holds a clone, so the reference count shows whether any exists.
    token: Arc<()>,
}

struct Generations {
    /// Sorted by [`Generation::rank`], the highest first.
    ranked: Vec<Arc<Generation>>,
    next_number: u64,
}

impl SnapshotStore {
    /// Opens the store in `dir`, which is created if it doesn't exist. Deletes unfinished generations, and sets damaged
    /// ones aside until the latest one is undamaged or none is left.
    ///
    /// # Errors
    /// The directory can't be created, read or cleaned up.
    pub fn open(dir: &Path) -> Result<(SnapshotStore, Vec<SetAside>), SnapshotError> {
        fs::create_dir_all(dir).map_err(SnapshotError::io(dir))?;
        let mut ranked = Vec::new();
        let mut set_aside = Vec::new();
        for (number, path) in list_numbered(dir, TEMPORARY_PREFIX)? {
            tracing::info!(number, "deleting an unfinished snapshot");
            fs::remove_dir_all(&path).map_err(SnapshotError::io(&path))?;
        }
        let mut last_number = list_numbered(dir, BAD_PREFIX)?.last().map_or(0, |(number, _)| *number);
        for (number, path) in list_numbered(dir, GENERATION_PREFIX)? {
            last_number = last_number.max(number);
            match StoredManifest::read(&path) {
                Ok(stored) => ranked.push(Arc::new(Generation::new(number, path, stored))),
                Err(error) if error.is_damage() => {
                    set_aside.push(rename_to_bad(dir, number, &path, error.to_string())?);
                }
                Err(error) => return Err(error),
            }
        }
        let store = SnapshotStore::unopened(dir);
        {
            let mut generations = store.inner.generations.lock();
            *generations = Generations { ranked, next_number: last_number + 1 };
            generations.sort();
            store.inner.set_aside_until_intact(&mut generations, &mut set_aside)?;
            generations.prune();
        }
        sync_dir(dir).map_err(SnapshotError::io(dir))?;
        Ok((store, set_aside))
    }

    /// Returns an empty store without accessing the disk, for a node that will take no snapshots.
    pub fn unopened(dir: &Path) -> SnapshotStore {
        let generations = Mutex::new(Generations { ranked: Vec::new(), next_number: 1 });
        let inner = StoreInner {
            dir: dir.to_owned(),
            generations,
            next_temporary: AtomicU64::new(1),
            writers: Mutex::default(),
        };
        SnapshotStore { inner: Arc::new(inner) }
    }

    /// Returns the error for a manifest that a later release wrote, which [`SnapshotStore::open`] would set aside.
    pub fn find_later_format(dir: &Path) -> Option<SnapshotError> {
        let generations = list_numbered(dir, GENERATION_PREFIX).ok()?;
        let mut errors = generations.into_iter().filter_map(|(_, path)| StoredManifest::read(&path).err());
        errors.find(|error| {
            matches!(error, SnapshotError::Manifest { source: CodecError::UnsupportedVersion { .. }, .. })
        })
    }

    /// Refuses new generations from now on. Returns true once no generation is being written or read.
    pub fn try_close(&self) -> bool {
        let mut writers = self.inner.writers.lock();
        writers.are_refused = true;
        let has_writers = Arc::strong_count(&writers.token) > 1;
        !has_writers && !self.generations().iter().any(|generation| generation.has_readers())
    }

    /// Returns the latest generation.
    pub fn latest(&self) -> Option<Arc<Generation>> {
        self.inner.generations.lock().ranked.first().cloned()
    }

    /// Returns the kept generations, the latest first.
    pub fn generations(&self) -> Vec<Arc<Generation>> {
        self.inner.generations.lock().ranked.clone()
    }

    /// Sets a damaged generation aside, and then older ones until the latest one is undamaged or none is left.
    ///
    /// # Errors
    /// A generation can't be renamed or read.
    pub fn set_aside(&self, generation: &Arc<Generation>, reason: &str) -> Result<Vec<SetAside>, SnapshotError> {
        let mut generations = self.inner.generations.lock();
        let Some(at) = generations.ranked.iter().position(|known| Arc::ptr_eq(known, generation)) else {
            return Ok(Vec::new());
        };
        let bad = generations.ranked.remove(at);
        let mut set_aside = vec![rename_to_bad(&self.inner.dir, bad.number(), bad.path(), reason.to_owned())?];
        self.inner.set_aside_until_intact(&mut generations, &mut set_aside)?;
        Ok(set_aside)
    }
}

impl StoreInner {
    /// Creates an empty directory for a new generation.
    pub(super) fn create_temporary_dir(&self) -> Result<TemporaryDir, SnapshotError> {
        let writers = self.writers.lock();
        if writers.are_refused {
            return Err(SnapshotError::io(&self.dir)(std::io::Error::other("the store is closed")));
        }
        let writer = Arc::clone(&writers.token);
        drop(writers);
        let number = self.next_temporary.fetch_add(1, Ordering::Relaxed);
        let path = self.dir.join(format!("{TEMPORARY_PREFIX}{number:020}"));
        fs::create_dir(&path).map_err(SnapshotError::io(&path))?;
        Ok(TemporaryDir { path, _writer: writer })
    }

    /// Gives a complete and synced directory its final name, and adds it to the generations.
    pub(super) fn publish(
        &self,
        temporary: TemporaryDir,
        stored: StoredManifest,
    ) -> Result<Arc<Generation>, SnapshotError> {
        let mut generations = self.generations.lock();
        let number = generations.next_number;
        generations.next_number += 1;
        // Async tasks take this lock, so it must not be held during a sync.
        drop(generations);
        let path = self.dir.join(format!("{GENERATION_PREFIX}{number:020}"));
        fs::rename(&temporary.path, &path).map_err(SnapshotError::io(&path))?;
        sync_dir(&self.dir).map_err(SnapshotError::io(&self.dir))?;
        let mut generations = self.generations.lock();
        let generation = Arc::new(Generation::new(number, path, stored));
        generations.ranked.push(generation.clone());
        generations.sort();
        generations.prune();
        Ok(generation)
    }

    /// Verifies the files of the latest generation; sets it aside and goes on with the next one if it is damaged.
    fn set_aside_until_intact(
        &self,
        generations: &mut Generations,
        out: &mut Vec<SetAside>,
    ) -> Result<(), SnapshotError> {
        while let Some(latest) = generations.ranked.first().cloned() {
            match latest.clean_and_verify_files() {
                Ok(()) => return Ok(()),
                Err(error) if error.is_damage() => {
                    generations.ranked.remove(0);
                    out.push(rename_to_bad(&self.dir, latest.number(), latest.path(), error.to_string())?);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

impl Generations {
    fn sort(&mut self) {
        self.ranked.sort_by_key(|generation| std::cmp::Reverse(generation.rank()));
    }

    /// Removes all but the latest generations. Their files are deleted once no reader uses them.
    fn prune(&mut self) {
        for generation in self.ranked.drain(KEPT_GENERATIONS.min(self.ranked.len())..) {
            generation.delete_on_drop();
        }
    }
}

/// A directory with a temporary name. It is deleted on drop, unless it was renamed.
pub(super) struct TemporaryDir {
    pub path: PathBuf,
    /// See [`Writers::token`].
    _writer: Arc<()>,
}

impl Drop for TemporaryDir {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.path)
            && error.kind() != std::io::ErrorKind::NotFound
        {
            let path = self.path.display();
            tracing::warn!(%path, %error, "could not delete an unfinished snapshot; the next start will");
        }
    }
}

/// Renames a damaged generation, and deletes the oldest damaged ones if there are too many.
fn rename_to_bad(dir: &Path, number: u64, path: &Path, reason: String) -> Result<SetAside, SnapshotError> {
    let bad_path = dir.join(format!("{BAD_PREFIX}{number:020}"));
    fs::rename(path, &bad_path).map_err(SnapshotError::io(path))?;
    let bad = list_numbered(dir, BAD_PREFIX)?;
    for (_, oldest) in &bad[..bad.len().saturating_sub(KEPT_BAD)] {
        fs::remove_dir_all(oldest).map_err(SnapshotError::io(oldest))?;
    }
    sync_dir(dir).map_err(SnapshotError::io(dir))?;
    Ok(SetAside { path: bad_path, reason })
}

/// Returns the entries of `dir` whose name is `prefix` and a number, sorted by that number.
fn list_numbered(dir: &Path, prefix: &str) -> Result<Vec<(u64, PathBuf)>, SnapshotError> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).map_err(SnapshotError::io(dir))? {
        let entry = entry.map_err(SnapshotError::io(dir))?;
        let name = entry.file_name();
        let number = name.to_str().and_then(|name| name.strip_prefix(prefix)).and_then(|rest| rest.parse().ok());
        if let Some(number) = number {
            found.push((number, entry.path()));
        }
    }
    found.sort();
    Ok(found)
}
