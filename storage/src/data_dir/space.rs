//! Measures the disk space that a data directory uses, and the space that is left.

use std::fs;
use std::io;
use std::path::Path;

use rustix::fs::statvfs;

use super::NODE_FILE_NAMES;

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
    NODE_FILE_NAMES.iter().map(|name| tree_bytes(&data_dir.join(name))).sum()
}

/// Returns the size of a file, or of all files below a directory. Missing and unreadable files are skipped.
fn tree_bytes(path: &Path) -> u64 {
    let Ok(metadata) = fs::symlink_metadata(path) else { return 0 };
    if !metadata.is_dir() {
        return metadata.len();
    }
    let Ok(entries) = fs::read_dir(path) else { return 0 };
    entries.flatten().map(|entry| tree_bytes(&entry.path())).sum()
}
