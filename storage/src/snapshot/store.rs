//! Snapshot generations of a node: finds them at start, keeps the latest two, and sets damaged ones aside.
//!
//! A *generation* is one complete snapshot in a directory of its own. To *set it aside* is to rename it to `bad-N`.
//!
//! | name | content |
//! |---|---|
//! | `gen-N` | a generation |
//! | `tmp-N` | an unfinished generation; deleted at open |
//! | `old-N` | an obsolete generation that is being deleted; deleted at open |
//! | `bad-N` | a damaged generation; the two latest are kept for inspection |

use parking_lot::Mutex;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::atomic_file::sync_dir;
use crate::codec::CodecError;
use crate::snapshot::error::SnapshotError;
use crate::snapshot::files::delete_dir;
use crate::snapshot::generation::Generation;
use crate::snapshot::manifest::StoredManifest;
use crate::snapshot::users::{UserGuard, Users};

const KEPT_GENERATIONS: usize = 2;
const KEPT_DAMAGED: usize = 2;
const GENERATION_PREFIX: &str = "gen-";
const TEMPORARY_PREFIX: &str = "tmp-";
const OBSOLETE_PREFIX: &str = "old-";
const DAMAGED_PREFIX: &str = "bad-";

/// Snapshots of a node. Clones share them.
#[derive(Clone)]
pub struct SnapshotStore {
    pub(super) inner: Arc<StoreInner>,
}

pub(super) struct StoreInner {
    dir: PathBuf,
    generations: Mutex<Generations>,
    next_temporary_number: AtomicU64,
    writers: Arc<Users>,
    is_closing: AtomicBool,
}

struct Generations {
    /// Ordered by log position, see [`Generations::insert`].
    latest_first: Vec<NumberedGeneration>,
    next_number: u64,
}

struct NumberedGeneration {
    /// Number in the name of its directory.
    number: u64,
    generation: Arc<Generation>,
}

/// A damaged generation that was renamed, so that it is not used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SetAsideGeneration {
    /// New path of its directory.
    pub path: PathBuf,
    /// Explanation for the operator.
    pub reason: String,
}

impl SnapshotStore {
    /// Opens the store in `dir`, which is created if it doesn't exist. Deletes unfinished and obsolete generations, and
    /// sets damaged ones aside until the latest one is intact or none is left.
    ///
    /// # Errors
    /// The directory can't be created or read, or a damaged generation can't be renamed.
    pub fn open(dir: &Path) -> Result<(SnapshotStore, Vec<SetAsideGeneration>), SnapshotError> {
        fs::create_dir_all(dir).map_err(SnapshotError::io(dir))?;
        for prefix in [TEMPORARY_PREFIX, OBSOLETE_PREFIX] {
            if let Err(error) = delete_numbered(dir, prefix) {
                tracing::warn!(%error, "can't delete a snapshot that is no longer needed");
            }
        }
        let (mut generations, mut set_aside) = Generations::recover(dir)?;
        set_aside.extend(generations.set_aside_until_intact(dir)?);
        drop(generations.prune(KEPT_GENERATIONS));
        sync_dir(dir).map_err(SnapshotError::io(dir))?;
        let store = SnapshotStore::new(dir, generations);
        store.inner.next_temporary_number.store(next_unused_number(dir, TEMPORARY_PREFIX)?, Ordering::Relaxed);
        Ok((store, set_aside))
    }

    /// Returns an empty store without accessing the disk, for a node that will take no snapshots.
    pub fn unopened(dir: &Path) -> SnapshotStore {
        SnapshotStore::new(dir, Generations::empty())
    }

    fn new(dir: &Path, generations: Generations) -> SnapshotStore {
        let inner = StoreInner {
            dir: dir.to_owned(),
            generations: Mutex::new(generations),
            next_temporary_number: AtomicU64::new(1),
            writers: Arc::default(),
            is_closing: AtomicBool::new(false),
        };
        SnapshotStore { inner: Arc::new(inner) }
    }

    /// Returns the error for a manifest that a later release wrote, which [`SnapshotStore::open`] would set aside.
    /// Other errors are left for `open` to handle.
    pub fn find_later_format(dir: &Path) -> Option<SnapshotError> {
        let generations = list_numbered(dir, GENERATION_PREFIX).ok()?;
        let mut errors = generations.into_iter().filter_map(|entry| StoredManifest::read(&entry.path).err());
        errors.find(|error| {
            matches!(error, SnapshotError::Manifest { source: CodecError::UnsupportedVersion { .. }, .. })
        })
    }

    /// Refuses new generations from now on, and blocks until none is being written or read.
    pub fn close(&self) {
        self.inner.is_closing.store(true, Ordering::SeqCst);
        self.inner.writers.wait_until_none();
        for generation in self.generations() {
            generation.readers.wait_until_none();
        }
    }

    /// Returns the latest generation.
    pub fn latest(&self) -> Option<Arc<Generation>> {
        self.inner.generations.lock().latest_first.first().map(|latest| latest.generation.clone())
    }

    /// Returns the kept generations, the latest first.
    pub fn generations(&self) -> Vec<Arc<Generation>> {
        self.inner.generations.lock().latest_first.iter().map(|kept| kept.generation.clone()).collect()
    }

    /// Deletes all generations except the latest, each as soon as nothing uses it.
    pub fn keep_only_latest(&self) {
        let pruned = self.inner.generations.lock().prune(1);
        drop(pruned);
    }

    /// Deletes the remains of obsolete generations whose deletion has failed.
    ///
    /// # Errors
    /// The directory can't be read, or the remains still can't be deleted.
    pub fn delete_obsolete(&self) -> Result<(), SnapshotError> {
        delete_numbered(&self.inner.dir, OBSOLETE_PREFIX)
    }

    /// Sets a damaged generation aside, and then older ones until the latest one is intact or none is left.
    ///
    /// # Errors
    /// A generation can't be renamed or read.
    pub fn set_aside(
        &self,
        generation: &Arc<Generation>,
        reason: &str,
    ) -> Result<Vec<SetAsideGeneration>, SnapshotError> {
        let mut generations = self.inner.generations.lock();
        let Some(damaged) = generations.remove(generation) else { return Ok(Vec::new()) };
        let mut set_aside = vec![set_dir_aside(&self.inner.dir, damaged.number, generation.path(), reason.to_owned())?];
        set_aside.extend(generations.set_aside_until_intact(&self.inner.dir)?);
        Ok(set_aside)
    }
}

impl StoreInner {
    /// Creates an empty directory for a new generation.
    pub(super) fn create_temporary_dir(&self) -> Result<TemporaryDir, SnapshotError> {
        // The writer is counted first, so that a concurrent `close` either refuses it or waits for it.
        let writer = self.writers.enter();
        if self.is_closing.load(Ordering::SeqCst) {
            return Err(SnapshotError::StoreClosed { path: self.dir.clone() });
        }
        let number = self.next_temporary_number.fetch_add(1, Ordering::Relaxed);
        let path = self.dir.join(numbered_name(TEMPORARY_PREFIX, number));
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
        let path = self.dir.join(numbered_name(GENERATION_PREFIX, number));
        fs::rename(&temporary.path, &path).map_err(SnapshotError::io(&path))?;
        sync_dir(&self.dir).map_err(SnapshotError::io(&self.dir))?;
        let mut generations = self.generations.lock();
        let generation = Arc::new(Generation::new(path, stored));
        generations.insert(number, generation.clone());
        let pruned = generations.prune(KEPT_GENERATIONS);
        drop(generations);
        drop(pruned);
        Ok(generation)
    }
}

impl Generations {
    fn empty() -> Generations {
        Generations { latest_first: Vec::new(), next_number: 1 }
    }

    /// Reads the manifests in `dir`, and sets the generations with a damaged manifest aside.
    fn recover(dir: &Path) -> Result<(Generations, Vec<SetAsideGeneration>), SnapshotError> {
        let mut generations = Generations::empty();
        let mut set_aside = Vec::new();
        // A damaged or obsolete generation keeps its number, which therefore must not be used again.
        generations.next_number =
            next_unused_number(dir, DAMAGED_PREFIX)?.max(next_unused_number(dir, OBSOLETE_PREFIX)?);
        for NumberedDir { number, path } in list_numbered(dir, GENERATION_PREFIX)? {
            generations.next_number = generations.next_number.max(number + 1);
            match StoredManifest::read(&path) {
                Ok(stored) => generations.insert(number, Arc::new(Generation::new(path, stored))),
                Err(error) if error.is_damage() => {
                    set_aside.push(set_dir_aside(dir, number, &path, error.to_string())?);
                }
                Err(error) => return Err(error),
            }
        }
        Ok((generations, set_aside))
    }

    /// Adds a generation. The log position ranks before the number, because a snapshot that was begun earlier may be
    /// finished later, and must not be taken for the latest.
    fn insert(&mut self, number: u64, generation: Arc<Generation>) {
        self.latest_first.push(NumberedGeneration { number, generation });
        self.latest_first.sort_by_key(|kept| std::cmp::Reverse((kept.generation.manifest().last, kept.number)));
    }

    /// Removes a generation, but not its files. Returns `None` if it was pruned or set aside already.
    fn remove(&mut self, generation: &Arc<Generation>) -> Option<NumberedGeneration> {
        let at = self.latest_first.iter().position(|kept| Arc::ptr_eq(&kept.generation, generation))?;
        Some(self.latest_first.remove(at))
    }

    /// Verifies the files of the latest generation; sets it aside and goes on with the next one if it is damaged.
    fn set_aside_until_intact(&mut self, dir: &Path) -> Result<Vec<SetAsideGeneration>, SnapshotError> {
        let mut set_aside = Vec::new();
        while let Some(latest) = self.latest_first.first()
            && let Err(error) = latest.generation.clean_and_verify_files()
        {
            if !error.is_damage() {
                return Err(error);
            }
            let damaged = self.latest_first.remove(0);
            set_aside.push(set_dir_aside(dir, damaged.number, damaged.generation.path(), error.to_string())?);
        }
        Ok(set_aside)
    }

    /// Removes all but the latest `kept` generations. Their files are deleted once no reader uses them.
    #[must_use = "dropping the result deletes files, so release the lock first"]
    fn prune(&mut self, kept: usize) -> Vec<NumberedGeneration> {
        let pruned = self.latest_first.split_off(kept.min(self.latest_first.len()));
        for old in &pruned {
            let obsolete_path = old.generation.path().with_file_name(numbered_name(OBSOLETE_PREFIX, old.number));
            old.generation.delete_on_drop(obsolete_path);
        }
        pruned
    }
}

/// A directory with a temporary name. It is deleted on drop, unless it was renamed.
pub(super) struct TemporaryDir {
    pub path: PathBuf,
    _writer: UserGuard,
}

impl Drop for TemporaryDir {
    fn drop(&mut self) {
        if let Err(error) = delete_dir(&self.path) {
            let path = self.path.display();
            tracing::warn!(%path, %error, "could not delete an unfinished snapshot; the next start will");
        }
    }
}

/// Deletes the subdirectories of `dir` whose names are `prefix` and a number. A failure doesn't spare the others.
fn delete_numbered(dir: &Path, prefix: &str) -> Result<(), SnapshotError> {
    let mut result = Ok(());
    for NumberedDir { path, .. } in list_numbered(dir, prefix)? {
        match delete_dir(&path) {
            Ok(()) => tracing::info!(path = %path.display(), "deleted an incomplete snapshot"),
            Err(error) => result = Err(SnapshotError::io(&path)(error)),
        }
    }
    result
}

fn next_unused_number(dir: &Path, prefix: &str) -> Result<u64, SnapshotError> {
    Ok(list_numbered(dir, prefix)?.last().map_or(1, |latest| latest.number + 1))
}

/// Renames the generation at `path` to `bad-N` in `dir`, and deletes all but the latest [`KEPT_DAMAGED`] of those.
fn set_dir_aside(dir: &Path, number: u64, path: &Path, reason: String) -> Result<SetAsideGeneration, SnapshotError> {
    let new_path = dir.join(numbered_name(DAMAGED_PREFIX, number));
    fs::rename(path, &new_path).map_err(SnapshotError::io(path))?;
    let damaged = list_numbered(dir, DAMAGED_PREFIX)?;
    for old in &damaged[..damaged.len().saturating_sub(KEPT_DAMAGED)] {
        if let Err(error) = fs::remove_dir_all(&old.path) {
            tracing::warn!(path = %old.path.display(), %error, "can't delete a damaged snapshot");
        }
    }
    sync_dir(dir).map_err(SnapshotError::io(dir))?;
    Ok(SetAsideGeneration { path: new_path, reason })
}

/// Pads the number to the width of any `u64`, so that names sort like their numbers.
fn numbered_name(prefix: &str, number: u64) -> String {
    format!("{prefix}{number:020}")
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct NumberedDir {
    number: u64,
    path: PathBuf,
}

/// Returns the entries of `dir` whose name is `prefix` and a number, sorted by that number.
fn list_numbered(dir: &Path, prefix: &str) -> Result<Vec<NumberedDir>, SnapshotError> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).map_err(SnapshotError::io(dir))? {
        let entry = entry.map_err(SnapshotError::io(dir))?;
        let name = entry.file_name();
        let number = name.to_str().and_then(|name| name.strip_prefix(prefix)).and_then(|rest| rest.parse().ok());
        if let Some(number) = number {
            found.push(NumberedDir { number, path: entry.path() });
        }
    }
    found.sort();
    Ok(found)
}
