//! Moves files that a node can't trust into a subdirectory, which also works if the data directory is a mount point.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::{DataDirError, DirProblem, NODE_FILE_NAMES, disk_free_bytes, stored_bytes, take_lock};
use crate::atomic_file::sync_dir;

/// Names of the subdirectories. Nothing deletes them, so their number is limited.
pub(super) const DAMAGED_DIR_NAMES: [&str; 3] = ["damaged-1", "damaged-2", "damaged-3"];
/// Time for which a move is reported to the operator.
const REPORT_TIME: Duration = Duration::from_hours(24);

/// Returns the subdirectory that [`move_damaged_files`] would create. Blocks on the file system.
///
/// # Errors
/// Files were moved aside too often, or the disk has no space for new files of the same size.
pub fn next_damaged_dir(data_dir: &Path) -> Result<PathBuf, DataDirError> {
    let refused = |problem| DataDirError::WrongState { path: data_dir.to_owned(), problem };
    let free_bytes = disk_free_bytes(data_dir).map_err(DataDirError::io(data_dir))?;
    if free_bytes < stored_bytes(data_dir) {
        return Err(refused(DirProblem::NoSpaceForNewFiles));
    }
    let mut candidates = DAMAGED_DIR_NAMES.iter().map(|name| data_dir.join(name));
    candidates.find(|path| !path.exists()).ok_or_else(|| refused(DirProblem::TooManyDamagedDirs))
}

/// Moves the files of a node aside, so that the directory counts as unused. Returns where they are now.
///
/// # Errors
/// The directory is in use, [`next_damaged_dir`] fails, or a file can't be moved.
pub fn move_damaged_files(data_dir: &Path) -> Result<PathBuf, DataDirError> {
    let _lock = take_lock(data_dir)?;
    let target = next_damaged_dir(data_dir)?;
    let failed = |source| DataDirError::Io { path: target.clone(), source };
    fs::create_dir(&target).map_err(failed)?;
    for name in NODE_FILE_NAMES {
        let path = data_dir.join(name);
        if path.try_exists().map_err(failed)? {
            fs::rename(path, target.join(name)).map_err(failed)?;
        }
    }
    sync_dir(&target).map_err(failed)?;
    sync_dir(data_dir).map_err(failed)?;
    Ok(target)
}

/// True if files were moved aside within the last day, or if no subdirectory is left. Blocks on the file system.
pub fn damaged_dirs_need_attention(data_dir: &Path) -> bool {
    let mut count = 0;
    for name in DAMAGED_DIR_NAMES {
        let Ok(moved_at) = fs::metadata(data_dir.join(name)).and_then(|metadata| metadata.modified()) else { continue };
        if moved_at.elapsed().unwrap_or_default() < REPORT_TIME {
            return true;
        }
        count += 1;
    }
    count == DAMAGED_DIR_NAMES.len()
}
