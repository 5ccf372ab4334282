//! Atomic replacement of small files: write a temporary file, sync it, rename it, sync the directory.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use rustix::fs::{Advice, OFlags, fadvise};

/// Syncs a directory, which makes created, renamed and removed entries durable.
///
/// # Errors
/// An I/O error.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    #[cfg(test)]
    SYNCED_ENTRIES.with_borrow_mut(|synced| synced.push((dir.to_owned(), tests::entries(dir))));
    File::open(dir)?.sync_all()
}

#[cfg(test)]
thread_local! {
    /// The directories that this thread has synced, each with its entries at that time.
    pub(crate) static SYNCED_ENTRIES: std::cell::RefCell<Vec<(std::path::PathBuf, tests::Entries)>> = Default::default();
}

/// Creates or truncates a file, but not the target of a symbolic link: root may be writing in a user's directory.
pub(crate) fn create_without_following(path: &Path) -> io::Result<File> {
    File::options().write(true).create(true).truncate(true).custom_flags(OFlags::NOFOLLOW.bits() as i32).open(path)
}

/// Replaces the content of `path`, durable on return. After a crash the file has the old or the new content.
/// Calls for the same path must not overlap, because they share the temporary file.
///
/// # Errors
/// An I/O error.
pub fn write_atomically(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = path.with_added_extension("tmp");
    let mut file = create_without_following(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    drop(file);
    fs::rename(&temporary, path)?;
    sync_dir(parent(path))
}

/// Reads a file of at most `limit` bytes; `None` if it doesn't exist. Syncs the file and its directory first, so that a
/// power loss can't undo what the caller has read and acted upon.
///
/// # Errors
/// An I/O error, or the file exceeds `limit`.
pub fn read_synced(path: &Path, limit: usize) -> io::Result<Option<Vec<u8>>> {
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    sync_and_drop_cache(&file)?;
    sync_dir(parent(path))?;
    let mut bytes = Vec::new();
    file.take(limit as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > limit {
        return Err(io::Error::new(io::ErrorKind::InvalidData, format!("larger than {limit} bytes")));
    }
    Ok(Some(bytes))
}

/// Removes a file if it exists, durable on return.
///
/// # Errors
/// An I/O error.
pub fn remove_durably(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Ok(()) => sync_dir(parent(path)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

/// Syncs a file and drops its cached pages, so that later reads return what is on disk.
///
/// After a failed fsync the kernel may keep unwritten pages in its cache and treat them as clean. A restarted process
/// would read them, and a power loss would remove them.
pub(crate) fn sync_and_drop_cache(file: &File) -> io::Result<()> {
    file.sync_all()?;
    fadvise(file, 0, None, Advice::DontNeed)?;
    Ok(())
}

/// Returns the directory of `path`; `.` for a bare file name.
pub(crate) fn parent(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use std::os::unix::fs::DirEntryExt;

    /// The inode of each name.
    pub(crate) type Entries = std::collections::BTreeMap<std::ffi::OsString, u64>;

    pub(crate) fn entries(dir: &Path) -> Entries {
        fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| (entry.file_name(), entry.ino())).collect()
    }

    #[test]
    fn replaces_and_reads_back() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("unit");
        assert_eq!(read_synced(&path, 10).unwrap(), None);
        write_atomically(&path, b"first").unwrap();
        write_atomically(&path, b"second").unwrap();
        assert_eq!(read_synced(&path, 10).unwrap().unwrap(), b"second");
        assert_eq!(read_synced(&path, 3).unwrap_err().kind(), io::ErrorKind::InvalidData);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "no temporary file is left");
    }

    #[test]
    fn removal_is_idempotent() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("unit");
        write_atomically(&path, b"first").unwrap();
        remove_durably(&path).unwrap();
        remove_durably(&path).unwrap();
        assert_eq!(read_synced(&path, 10).unwrap(), None);
    }

    #[test]
    fn does_not_write_through_a_symbolic_link() {
        let dir = tempfile::tempdir().unwrap();
        let target = dir.path().join("target");
        fs::write(&target, b"kept").unwrap();
        std::os::unix::fs::symlink(&target, dir.path().join("unit.tmp")).unwrap();
        write_atomically(&dir.path().join("unit"), b"new").unwrap_err();
        assert_eq!(fs::read(&target).unwrap(), b"kept");
    }
}
