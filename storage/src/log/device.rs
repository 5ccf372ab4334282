//! File access of a log. All reads, writes and syncs of its two files go through [`Device`], so that syncs are timed
//! and tests can inject faults.

use std::fmt;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use crate::atomic_file::sync_and_drop_cache;
use crate::failure::{FailureKind, StorageFailure};
use crate::log::options::{FaultHook, LogFile, LogOptions, SyncObserver};

/// File of a log.
///
/// The file remembers its first error, because redb reports later ones as "previous I/O error".
pub(super) struct Device {
    file: File,
    kind: LogFile,
    path: PathBuf,
    hook: Option<Arc<dyn FaultHook>>,
    observer: Option<SyncObserver>,
    first_failure: OnceLock<StorageFailure>,
    cached_len_bytes: AtomicU64,
}

impl Device {
    /// Creates the file, which must not exist.
    pub fn create(path: &Path, kind: LogFile, options: &LogOptions) -> io::Result<Device> {
        let file = OpenOptions::new().read(true).write(true).create_new(true).open(path)?;
        Ok(Device::new(file, path, kind, options))
    }

    /// Opens the file, which must exist. Reads then return what is on disk, not what an earlier process left in the
    /// page cache.
    pub fn open(path: &Path, kind: LogFile, options: &LogOptions) -> io::Result<Device> {
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        let device = Device::new(file, path, kind, options);
        device.timed_sync(|| sync_and_drop_cache(&device.file))?;
        Ok(device)
    }

    fn new(file: File, path: &Path, kind: LogFile, options: &LogOptions) -> Device {
        Device {
            file,
            kind,
            path: path.to_owned(),
            hook: options.fault_hook.clone(),
            observer: options.on_sync.clone(),
            first_failure: OnceLock::new(),
            cached_len_bytes: AtomicU64::new(0),
        }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn len_bytes(&self) -> io::Result<u64> {
        let len_bytes = self.file.metadata()?.len();
        self.cached_len_bytes.store(len_bytes, Ordering::Relaxed);
        Ok(len_bytes)
    }

    /// Returns the length that was last read or set, for statistics; zero before that. It doesn't block on a stalled
    /// file system.
    pub fn cached_len_bytes(&self) -> u64 {
        self.cached_len_bytes.load(Ordering::Relaxed)
    }

    pub fn read_exact_at(&self, out: &mut [u8], offset: u64) -> io::Result<()> {
        let result = self.file.read_exact_at(out, offset);
        self.keep_first_failure(
            || format!("a read of {} bytes at {offset} of {}", out.len(), self.path.display()),
            result,
        )
    }

    pub fn write_all_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        let injected = self.inject_fault(|hook| hook.write(self.kind, offset, data));
        let result = injected.and_then(|()| self.file.write_all_at(data, offset));
        self.keep_first_failure(
            || format!("a write of {} bytes at {offset} of {}", data.len(), self.path.display()),
            result,
        )
    }

    pub fn set_len(&self, len_bytes: u64) -> io::Result<()> {
        let injected = self.inject_fault(|hook| hook.set_len(self.kind, len_bytes));
        let result = injected.and_then(|()| self.file.set_len(len_bytes));
        if result.is_ok() {
            self.cached_len_bytes.store(len_bytes, Ordering::Relaxed);
        }
        self.keep_first_failure(|| format!("setting the length of {} to {len_bytes}", self.path.display()), result)
    }

    /// Calls fdatasync. After an error the caller must stop using the file: the next fdatasync may succeed although the
    /// pages of the failed one are lost.
    pub fn sync(&self) -> io::Result<()> {
        self.timed_sync(|| self.file.sync_data())
    }

    fn timed_sync(&self, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let began = Instant::now();
        let injected = self.inject_fault(|hook| hook.sync(self.kind));
        let result = injected.and_then(|()| sync());
        if result.is_ok() {
            if let Some(observer) = &self.observer {
                observer(self.kind, began.elapsed());
            }
            if let Some(hook) = &self.hook {
                hook.synced(self.kind);
            }
        }
        self.keep_first_failure(|| format!("a sync of {}", self.path.display()), result)
    }

    fn inject_fault(&self, call: impl FnOnce(&dyn FaultHook) -> io::Result<()>) -> io::Result<()> {
        match &self.hook {
            Some(hook) => call(hook.as_ref()),
            None => Ok(()),
        }
    }

    /// Passes `result` through, and keeps its error if it is the first one. `operation` describes the call.
    fn keep_first_failure<T>(&self, operation: impl FnOnce() -> String, result: io::Result<T>) -> io::Result<T> {
        if let Err(error) = &result {
            self.first_failure.get_or_init(|| StorageFailure::io(operation(), error));
        }
        result
    }

    /// Returns the first failure of this file. If no system call has failed, the file's content must have caused
    /// `error`, which is then reported as corruption.
    pub fn first_failure_or_corrupt(&self, operation: &str, error: &dyn fmt::Display) -> StorageFailure {
        match self.first_failure.get() {
            Some(first) => first.clone(),
            None => StorageFailure::new(FailureKind::Corrupt, format!("{operation} of {}", self.path.display()), error),
        }
    }

    /// Returns the first failure of this file.
    pub fn first_failure(&self) -> Option<&StorageFailure> {
        self.first_failure.get()
    }
}

/// Gives redb access to a [`Device`].
pub(super) struct DeviceBackend(pub Arc<Device>);

impl fmt::Debug for DeviceBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "DeviceBackend({})", self.0.path.display())
    }
}

impl redb::StorageBackend for DeviceBackend {
    fn len(&self) -> io::Result<u64> {
        self.0.len_bytes()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.0.read_exact_at(out, offset)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.0.write_all_at(data, offset)
    }
}
