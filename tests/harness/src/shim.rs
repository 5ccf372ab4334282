//! Controls the LD_PRELOAD library in shim.c, which makes a node's disk and clock fail. After a kill it
//! drops the writes that a power loss may take. See shim.c for how that works.

use crate::cluster::Node;
use rand::RngExt;
use rand::rngs::StdRng;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Bytes that a disk writes completely or not at all.
const SECTOR_BYTES: u64 = 512;

/// Returns the environment variables that load the library, and set one of its own variables.
fn variables(variable: &str, value: &str) -> [(String, String); 3] {
    // LD_PRELOAD can't contain a path with spaces.
    let all = [("LD_LIBRARY_PATH", env!("OUT_DIR")), ("LD_PRELOAD", "libprefixd_shim.so"), (variable, value)];
    all.map(|(name, value)| (name.to_owned(), value.to_owned()))
}

fn preload(node: &mut Node, variable: &str, value: &Path) {
    node.env.extend(variables(variable, value.to_str().unwrap()));
}

/// Returns the environment variables with which a process sees this many cores.
pub fn variables_for_cores(cores: usize) -> [(String, String); 3] {
    variables("PREFIXD_SHIM_CORES", &cores.to_string())
}

/// Returns the environment variables with which all reads of the files with this name fail.
pub fn variables_for_read_errors(file_name: &str) -> [(String, String); 3] {
    variables("PREFIXD_SHIM_READ_ERROR", file_name)
}

/// Returns the environment variables with which a process gets huge pages as if the kernel always used them.
pub fn variables_for_huge_pages() -> [(String, String); 3] {
    variables("PREFIXD_SHIM_HUGE_PAGES", "always")
}

/// Makes file locks follow the rules of NFS.
pub struct NfsLocks(PathBuf);

impl NfsLocks {
    /// Takes effect at the node's next start. Commands need the node's environment.
    pub fn install(node: &mut Node) -> Self {
        let switch = node.data_dir.with_extension("no-locks");
        preload(node, "PREFIXD_SHIM_NFS", &switch);
        Self(switch)
    }

    /// Makes all locks fail, as on a share without a lock service.
    pub fn disable(&self) {
        File::create(&self.0).unwrap();
    }

    pub fn enable(&self) {
        remove_file(&self.0);
    }
}

/// A node's wall clock, which can be set wrong while the node runs.
pub struct WallClock(File);

impl WallClock {
    /// Takes effect at the node's next start.
    pub fn install(node: &mut Node) -> Self {
        let path = node.data_dir.with_extension("clock");
        let file = File::options().create(true).write(true).truncate(true).open(&path).unwrap();
        preload(node, "PREFIXD_SHIM_CLOCK", &path);
        let clock = Self(file);
        clock.set_offset(0);
        clock
    }

    pub fn set_offset(&self, seconds: i64) {
        self.0.write_all_at(&(seconds * 1_000_000).to_ne_bytes(), 0).unwrap();
    }
}

/// Makes one sync of a file fail with EIO.
pub struct FsyncError(PathBuf);

impl FsyncError {
    /// Takes effect at the node's next start.
    pub fn install(node: &mut Node, file_name: &str) -> Self {
        let switch = node.data_dir.with_extension("fsync-error");
        let value = PathBuf::from(format!("{file_name}:{}", switch.display()));
        preload(node, "PREFIXD_SHIM_FSYNC_ERROR", &value);
        Self(switch)
    }

    /// Makes the next sync fail.
    pub fn arm(&self) {
        File::create(&self.0).unwrap();
    }

    /// True once the sync has failed.
    pub fn has_happened(&self) -> bool {
        !self.0.exists()
    }
}

/// Makes the syncs of a file wait without an error: for a fixed time, or without an end.
pub struct FsyncStall(PathBuf);

impl FsyncStall {
    /// Takes effect at the node's next start.
    pub fn install(node: &mut Node, file_name: &str) -> Self {
        let switch = node.data_dir.with_extension("fsync-stall");
        let value = PathBuf::from(format!("{file_name}:{}", switch.display()));
        preload(node, "PREFIXD_SHIM_FSYNC_STALL", &value);
        Self(switch)
    }

    pub fn begin(&self) {
        File::create(&self.0).unwrap();
    }

    /// Delays each sync, until [`Self::end`].
    pub fn slow_down(&self, delay: Duration) {
        File::create(&self.0).unwrap().set_len(delay.as_millis().try_into().unwrap()).unwrap();
    }

    pub fn end(&self) {
        remove_file(&self.0);
    }
}

/// Kills a node at a chosen change of its data directory. Requires [`UnsyncedWrites`], which observes the changes.
pub struct CrashPoint(PathBuf);

impl CrashPoint {
    /// Takes effect at the node's next start.
    pub fn install(node: &mut Node) -> Self {
        let counter = node.data_dir.with_extension("crash");
        preload(node, "PREFIXD_SHIM_CRASH", &counter);
        Self(counter)
    }

    /// Lets the node create, rename or remove this many files and directories. The next change kills the node.
    pub fn arm(&self, changes: u64) {
        // The node must not see the counter before it has its length.
        let temporary = self.0.with_added_extension("tmp");
        File::create(&temporary).unwrap().set_len(changes).unwrap();
        fs::rename(temporary, &self.0).unwrap();
    }

    pub fn disarm(&self) {
        remove_file(&self.0);
    }
}

/// Records the writes of a node that are not synced yet, so that a power loss can take them.
pub struct UnsyncedWrites {
    data_dir: PathBuf,
    journal: PathBuf,
}

/// Which unsynced writes a power loss takes.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Loss {
    All,
    /// A random part: sectors, and the latest changes of directories, since a disk chooses the order of its writes.
    Random,
}

/// A write that can be undone.
struct Write {
    offset: u64,
    changed_bytes: u64,
    old_length: u64,
    old_content: Vec<u8>,
}

/// Number of changes that were undone.
#[derive(Copy, Clone, Debug, Default)]
pub struct Dropped {
    pub writes: usize,
    pub directory_changes: usize,
}

impl UnsyncedWrites {
    /// Takes effect at the node's next start.
    pub fn install(node: &mut Node) -> Self {
        let disk = Self { data_dir: node.data_dir.clone(), journal: node.data_dir.with_extension("journal") };
        fs::create_dir_all(&disk.journal).unwrap();
        preload(node, "PREFIXD_SHIM_DATA", &disk.data_dir);
        preload(node, "PREFIXD_SHIM_JOURNAL", &disk.journal);
        disk
    }

    /// Undoes unsynced writes, as a power loss does. The node's process must have been killed.
    pub fn drop_writes(&self, loss: Loss, rng: &mut StdRng) -> Dropped {
        let mut dropped = Dropped::default();
        for (inode, path) in self.inodes() {
            // "o": of a sync that was cut short; "w": since then.
            let mut writes = self.writes("o", inode);
            writes.extend(self.writes("w", inode));
            dropped.writes += writes.len();
            // A directory can have the inode of a removed file.
            if !writes.is_empty() && path.is_file() {
                undo_writes(&path, &writes, loss, rng);
            }
        }
        let directories = fs::read_dir(&self.journal).unwrap().map(|entry| entry.unwrap().file_name());
        let directories = directories.filter_map(|name| name.to_str()?.strip_prefix("d-")?.parse::<u64>().ok());
        for inode in directories.collect::<Vec<_>>() {
            dropped.directory_changes += self.undo_directory_changes(inode, loss, rng);
        }
        fs::remove_dir_all(&self.journal).unwrap();
        fs::create_dir_all(&self.journal).unwrap();
        dropped
    }

    /// Paths by inode of all files and directories in the data directory, and of removed files that were kept.
    fn inodes(&self) -> BTreeMap<u64, PathBuf> {
        let (mut found, mut folders) = (BTreeMap::new(), vec![self.data_dir.clone(), self.journal.clone()]);
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(&folder).unwrap() {
                let path = entry.unwrap().path();
                let metadata = fs::symlink_metadata(&path).unwrap();
                found.insert(metadata.ino(), path.clone());
                if metadata.is_dir() {
                    folders.push(path);
                }
            }
        }
        found
    }

    fn writes(&self, kind: &str, inode: u64) -> Vec<Write> {
        let bytes = fs::read(self.journal.join(format!("{kind}-{inode}"))).unwrap_or_default();
        let (mut rest, mut writes) = (bytes.as_slice(), Vec::new());
        // An incomplete last record belongs to a write that didn't happen any more.
        while let Some((header, tail)) = rest.split_at_checked(32) {
            let number = |at: usize| u64::from_ne_bytes(header[at * 8..at * 8 + 8].try_into().unwrap());
            let Some((old_content, tail)) = tail.split_at_checked(number(3) as usize) else { break };
            let (offset, changed_bytes, old_length) = (number(0), number(1), number(2));
            writes.push(Write { offset, changed_bytes, old_length, old_content: old_content.to_vec() });
            rest = tail;
        }
        writes
    }

    /// Undoes the latest changes of one directory in reverse order. Returns their number.
    fn undo_directory_changes(&self, inode: u64, loss: Loss, rng: &mut StdRng) -> usize {
        let text = fs::read_to_string(self.journal.join(format!("d-{inode}"))).unwrap();
        let inodes = self.inodes();
        let dir = if fs::metadata(&self.data_dir).is_ok_and(|metadata| metadata.ino() == inode) {
            self.data_dir.clone()
        } else if let Some(path) = inodes.get(&inode).filter(|path| path.is_dir()) {
            path.clone()
        } else {
            // The directory was removed, which is a change of its parent.
            return 0;
        };
        let complete = text.rfind('\n').map_or("", |end| &text[..end]);
        let lines: Vec<&str> = complete.lines().collect();
        let keep = if loss == Loss::All { 0 } else { rng.random_range(0..=lines.len()) };
        for line in lines[keep..].iter().rev() {
            let parts: Vec<&str> = line.split('/').collect();
            let [change, name, old_name, kept_file] = parts[..] else {
                panic!("unexpected line in the journal: {line:?}")
            };
            let path = dir.join(name);
            match change {
                "C" => remove_file(&path),
                "M" => self.discard_dir(&path),
                "D" => {
                    let _exists = fs::create_dir(&path);
                }
                // If the old name still exists, the rename didn't happen any more.
                "R" if dir.join(old_name).exists() => {}
                "R" => {
                    fs::rename(&path, dir.join(old_name)).unwrap();
                    self.restore(kept_file, &path);
                }
                // A file was moved here from another directory. In the worst case, neither directory has it.
                "X" => {
                    remove_file(&path);
                    self.restore(kept_file, &path);
                }
                "U" => self.restore(kept_file, &path),
                _ => panic!("unexpected line in the journal: {line:?}"),
            }
        }
        lines.len() - keep
    }

    /// Moves a directory into the journal, if it exists, which keeps its inode in use. The journal identifies
    /// directories by inode, so a directory that reused the inode would inherit the recorded changes.
    fn discard_dir(&self, path: &Path) {
        if let Ok(metadata) = fs::metadata(path) {
            fs::rename(path, self.journal.join(format!("m-{}", metadata.ino()))).unwrap();
        }
    }

    fn restore(&self, kept_file: &str, path: &Path) {
        if !kept_file.is_empty() {
            fs::rename(self.journal.join(kept_file), path).unwrap();
        }
    }
}

fn remove_file(path: &Path) {
    match fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => panic!("{}: {error}", path.display()),
        _ => {}
    }
}

/// Restores a file to its content before these writes. With a random loss, half of the written sectors survive.
fn undo_writes(path: &Path, writes: &[Write], loss: Loss, rng: &mut StdRng) {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let length = file.metadata().unwrap().len();
    let mut surviving = BTreeMap::new();
    if loss == Loss::Random {
        for write in writes {
            let mut at = write.offset;
            let end = (write.offset + write.changed_bytes).min(length);
            while at < end {
                let next = ((at / SECTOR_BYTES + 1) * SECTOR_BYTES).min(end);
                if rng.random_bool(0.5) {
                    let mut bytes = vec![0; (next - at) as usize];
                    file.read_exact_at(&mut bytes, at).unwrap();
                    surviving.insert(at, bytes);
                }
                at = next;
            }
        }
    }
    for write in writes.iter().rev() {
        file.write_all_at(&write.old_content, write.offset).unwrap();
        file.set_len(write.old_length).unwrap();
    }
    for (at, bytes) in surviving {
        file.write_all_at(&bytes, at).unwrap();
    }
}
