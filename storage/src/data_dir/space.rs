//! Measures the disk space that a data directory uses, and the space that is left.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::statvfs;

use super::NODE_FILE_NAMES;
use super::restoring::LOST_AND_FOUND;

/// Returns the free bytes of the file system of `path`, without those reserved for root.
///
/// # Errors
/// The file system can't be queried.
pub fn disk_free_bytes(path: &Path) -> io::Result<u64> {
    let stat = statvfs(path)?;
    Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
}

/// Returns the size of the files that a node reads at its start. Blocks on the file system.
pub fn stored_bytes(data_dir: &Path) -> u64 {
    node_files(data_dir).iter().filter(|(_, metadata)| !metadata.is_dir()).map(|(_, metadata)| metadata.len()).sum()
}

/// Lists the files and directories of a node, without following symbolic links. Unreadable ones are skipped.
pub(super) fn node_files(data_dir: &Path) -> Vec<(PathBuf, fs::Metadata)> {
    let mut found = Vec::new();
    let mut pending = Vec::from(NODE_FILE_NAMES.map(|name| data_dir.join(name)));
    while let Some(path) = pending.pop() {
        let Ok(metadata) = fs::symlink_metadata(&path) else { continue };
        if metadata.is_dir()
            && let Ok(entries) = fs::read_dir(&path)
        {
            pending.extend(
                entries.flatten().filter(|entry| entry.file_name() != LOST_AND_FOUND).map(|entry| entry.path()),
            );
        }
        found.push((path, metadata));
    }
    found
}
