//! Moves the files of a damaged data directory into a subdirectory, which also works if the directory is a mount point.

use std::fs;
use std::path::{Path, PathBuf};

use super::{DataDirError, DirProblem, NODE_FILE_NAMES, take_lock};
use crate::atomic_file::sync_dir;

/// Names of the subdirectories. Nothing deletes them, so their number is limited.
const DAMAGED_DIR_NAMES: [&str; 3] = ["damaged-1", "damaged-2", "damaged-3"];

/// Moves the files of a node aside, so that the directory counts as unused. Returns where they are now.
///
/// # Errors
/// The directory is in use, files were moved aside too often, or a file can't be moved.
pub fn move_damaged_files(data_dir: &Path) -> Result<PathBuf, DataDirError> {
    let _lock = take_lock(data_dir)?;
    let mut candidates = DAMAGED_DIR_NAMES.iter().map(|name| data_dir.join(name));
    let Some(target) = candidates.find(|path| !path.exists()) else {
        let problem = DirProblem::TooManyDamagedDirs;
        return Err(DataDirError::WrongState { path: data_dir.to_owned(), problem });
    };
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

/// Counts the subdirectories that [`move_damaged_files`] has created. Blocks on the file system.
pub fn count_damaged_dirs(data_dir: &Path) -> u64 {
    DAMAGED_DIR_NAMES.iter().filter(|name| data_dir.join(name).exists()).count() as u64
}
