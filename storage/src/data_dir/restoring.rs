//! Restore of a backup into a data directory.
//!
//! The file `restoring` marks the directory while the restore runs. It is the first file that is created after the lock
//! and the last one that is removed, so an interrupted restore is always recognized: no node starts on it, and the next
//! restore begins again.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::atomic_file::{create_without_following, parent, remove_durably, sync_dir};
use crate::data_dir::{DataDir, DataDirError, DirProblem, LOCK_FILE_NAME, Presence, SNAPSHOTS_DIR_NAME, take_lock};

const MARKER_FILE_NAME: &str = "restoring";
/// Directory that ext file systems have in their root.
pub(super) const LOST_AND_FOUND: &str = "lost+found";

/// Refuses a directory with an interrupted restore.
pub(super) fn refuse_unfinished(path: &Path) -> Result<(), DataDirError> {
    let marker = path.join(MARKER_FILE_NAME);
    match marker.try_exists() {
        Ok(false) => Ok(()),
        Ok(true) => Err(DataDirError::UnfinishedRestore { path: path.to_owned() }),
        Err(source) => Err(DataDirError::Io { path: marker, source }),
    }
}

impl DataDir {
    /// Opens and locks a directory for a restore. It must be empty, new, or left by an interrupted restore. Call
    /// [`DataDir::finish_restore`] or [`DataDir::abort_restore`] at the end.
    ///
    /// # Errors
    /// The directory has data, is locked, or can't be written.
    pub fn open_for_restore(path: &Path) -> Result<DataDir, DataDirError> {
        if path.is_file() {
            let problem = DirProblem::NotADirectory;
            return Err(DataDirError::WrongState { path: path.to_owned(), problem });
        }
        create_reachable_dir(path).map_err(DataDirError::io(path))?;
        // The first check avoids creating a lock file in a foreign directory. The second one can't race.
        check_restorable(path)?;
        let lock = take_lock(path)?;
        check_restorable(path)?;
        let marker = path.join(MARKER_FILE_NAME);
        create_without_following(&marker).and_then(|file| file.sync_all()).map_err(DataDirError::io(&marker))?;
        sync_dir(path).and_then(|()| sync_dir(parent(path))).map_err(DataDirError::io(path))?;
        let dir = DataDir { path: path.to_owned(), presence: Presence::default(), lock };
        dir.remove_data().map_err(DataDirError::io(path))?;
        let snapshots = path.join(SNAPSHOTS_DIR_NAME);
        fs::create_dir(&snapshots).map_err(DataDirError::io(&snapshots))?;
        Ok(dir)
    }

    /// Syncs the restored files and makes the directory usable, durable on return.
    ///
    /// # Errors
    /// A file can't be synced or removed.
    pub fn finish_restore(self) -> Result<(), DataDirError> {
        let sync = |path: &Path| sync_dir(path).map_err(DataDirError::io(path));
        sync(&self.snapshots_path())?;
        sync(&self.path)?;
        self.remove_marker()
    }

    /// Removes everything that the restore has created.
    ///
    /// # Errors
    /// A file can't be removed.
    pub fn abort_restore(self) -> Result<(), DataDirError> {
        self.remove_data().map_err(DataDirError::io(&self.path))?;
        sync_dir(&self.path).map_err(DataDirError::io(&self.path))?;
        self.remove_marker()?;
        let lock = self.path.join(LOCK_FILE_NAME);
        remove_durably(&lock).map_err(DataDirError::io(&lock))
    }

    fn remove_marker(&self) -> Result<(), DataDirError> {
        let marker = self.path.join(MARKER_FILE_NAME);
        remove_durably(&marker).map_err(DataDirError::io(&marker))
    }

    /// Removes everything except the marker, the lock and `lost+found`.
    fn remove_data(&self) -> io::Result<()> {
        for path in content_paths(&self.path)? {
            let name = path.file_name().unwrap_or_default();
            if name == MARKER_FILE_NAME {
                continue;
            }
            if path.is_dir() { fs::remove_dir_all(&path)? } else { fs::remove_file(&path)? }
        }
        Ok(())
    }
}

/// Returns the sorted content of a directory without the lock and `lost+found`.
pub(super) fn content_paths(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    found.retain(|path| path.file_name().is_none_or(|name| name != LOST_AND_FOUND && name != LOCK_FILE_NAME));
    found.sort();
    Ok(found)
}

/// Creates a directory. Its new ancestors are open to all users, because it may be given to the user of a service.
fn create_reachable_dir(path: &Path) -> io::Result<()> {
    let absolute = std::path::absolute(path)?;
    let new_ancestors: Vec<_> = absolute.ancestors().skip(1).take_while(|ancestor| !ancestor.exists()).collect();
    fs::create_dir_all(path)?;
    for ancestor in new_ancestors {
        fs::set_permissions(ancestor, fs::Permissions::from_mode(0o755))?;
    }
    Ok(())
}

/// Refuses a directory that has content, unless an interrupted restore has left it.
fn check_restorable(dir: &Path) -> Result<(), DataDirError> {
    let marker = dir.join(MARKER_FILE_NAME);
    if marker.try_exists().map_err(DataDirError::io(&marker))? {
        return Ok(());
    }
    let paths = content_paths(dir).map_err(DataDirError::io(dir))?;
    let Some(first) = paths.first() else { return Ok(()) };
    let found = first.file_name().unwrap_or_default().to_string_lossy().into_owned();
    Err(DataDirError::NotEmpty { path: dir.to_owned(), found })
}
