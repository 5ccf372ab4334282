//! Values that are built from files (certificates, keys, tokens) and rebuilt when the files change. Invalid content is
//! logged once, and the previous value stays in use.
//!
//! A file without tokens may be half written, so it takes effect only once a later check finds it unchanged.

use crate::{BoxError, FileContent, FileError, FlagFile, error_chain};
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Minimum time between the two checks of a file without tokens. A SIGHUP can cause a check right after another.
const MIN_EMPTY_TIME: Duration = Duration::from_secs(1);

type ReadResult = Result<Vec<FileContent>, LoadError>;
type Build<T> = Box<dyn Fn(&[FileContent]) -> Result<T, LoadError> + Send + Sync>;

/// Why no value can be built from the files.
#[derive(Clone, Debug, thiserror::Error)]
pub enum LoadError {
    /// A file can't be read.
    #[error(transparent)]
    Read(Arc<FileError>),
    /// The content of the files is invalid.
    #[error("{}", error_chain(.0))]
    Invalid(#[source] Arc<dyn Error + Send + Sync>),
}

/// Activates the value that [`Reload::prepare`] has built. Blocking.
pub type Commit = Box<dyn FnOnce() + Send>;

/// A value built from files.
pub struct Reloadable<T> {
    files: ArcSwap<Vec<FlagFile>>,
    build: Build<T>,
    /// True for the value of a token file without tokens.
    is_empty: fn(&T) -> bool,
    current: ArcSwap<T>,
    /// The time of the first read of an empty value that isn't in use yet.
    empty_since: Mutex<Option<Instant>>,
    /// Result of the last read, valid or not. Locked while the files are read or replaced.
    last_read: Mutex<ReadResult>,
    /// Why `current` wasn't built from the last read.
    error: Mutex<Option<LoadError>>,
    succeeded_reloads: watch::Sender<u64>,
    failed_reloads: AtomicU64,
}

impl<T: Send + Sync + 'static> Reloadable<T> {
    /// Reads the files and builds the first value. `build` gets their contents in order; its errors must name the file
    /// ([`FileContent::error`]) and not quote it.
    ///
    /// # Errors
    /// A file can't be read or is invalid.
    pub fn open<E: Into<BoxError>>(
        files: Vec<FlagFile>,
        build: impl Fn(&[FileContent]) -> Result<T, E> + Send + Sync + 'static,
    ) -> Result<Arc<Self>, LoadError> {
        Self::open_tokens(files, build, |_| false)
    }

    /// Like [`Reloadable::open`], for a token file. A value that `is_empty` replaces another value only if the file is
    /// unchanged at a later check.
    ///
    /// # Errors
    /// A file can't be read or is invalid.
    pub fn open_tokens<E: Into<BoxError>>(
        files: Vec<FlagFile>,
        build: impl Fn(&[FileContent]) -> Result<T, E> + Send + Sync + 'static,
        is_empty: fn(&T) -> bool,
    ) -> Result<Arc<Self>, LoadError> {
        let build: Build<T> =
            Box::new(move |contents| build(contents).map_err(|error| LoadError::Invalid(Arc::from(error.into()))));
        let contents = read(&files)?;
        let value = build(&contents)?;
        Ok(Arc::new(Self {
            files: ArcSwap::from_pointee(files),
            error: Mutex::new(None),
            build,
            is_empty,
            empty_since: Mutex::new(None),
            current: ArcSwap::from_pointee(value),
            last_read: Mutex::new(Ok(contents)),
            succeeded_reloads: watch::Sender::new(0),
            failed_reloads: AtomicU64::new(0),
        }))
    }

    /// Returns the current value.
    pub fn current(&self) -> Arc<T> {
        self.current.load_full()
    }

    /// Returns a receiver of the number of times that the value has been replaced.
    pub fn reloads(&self) -> watch::Receiver<u64> {
        self.succeeded_reloads.subscribe()
    }

    /// Puts a valid value into use, unless it is empty and its file may still be half written.
    fn accept(&self, value: T) {
        *self.error.lock() = None;
        if (self.is_empty)(&value) {
            let since = *self.empty_since.lock().get_or_insert_with(Instant::now);
            if since.elapsed() < MIN_EMPTY_TIME {
                return;
            }
        }
        *self.empty_since.lock() = None;
        self.current.store(Arc::new(value));
        self.succeeded_reloads.send_modify(|count| *count += 1);
        tracing::info!(files = paths(&self.files.load()), "reloaded changed files");
        self.warn_if_empty();
    }
}

/// How often the files of a value have changed.
#[derive(Debug, PartialEq, Eq)]
pub struct ReloadCounts {
    /// The flag of the first file, which names the value in metrics.
    pub flag: &'static str,
    /// Changes that replaced the value.
    pub succeeded: u64,
    /// Changes that were rejected.
    pub failed: u64,
}

/// Type-independent part of a [`Reloadable`], for the reload task and the metrics.
pub trait Reload: Send + Sync {
    /// Reads the files again and rebuilds the value if they have changed. Blocking.
    fn reload(&self);
    /// Returns the files that are watched.
    fn files(&self) -> Arc<Vec<FlagFile>>;
    /// Builds a value from other files. Nothing changes until the returned [`Commit`] is called. Blocking.
    ///
    /// # Errors
    /// A file can't be read or is invalid.
    fn prepare(self: Arc<Self>, files: Vec<FlagFile>) -> Result<Commit, LoadError>;
    /// Returns the reason why the latest content of the files isn't in use.
    fn error(&self) -> Option<LoadError>;
    /// Returns the numbers of reloads since the start, or `None` if the value has no files.
    fn counts(&self) -> Option<ReloadCounts>;
    /// Logs a warning if the value in use is that of a token file without tokens.
    fn warn_if_empty(&self);
}

impl<T: Send + Sync + 'static> Reload for Reloadable<T> {
    fn reload(&self) {
        let mut last_read = self.last_read.lock();
        let contents = read(&self.files());
        let has_changed = !is_same_read(&last_read, &contents);
        if has_changed {
            *self.empty_since.lock() = None;
        }
        // Rejected content is tried again, since a certificate becomes valid with time.
        if !has_changed && self.error.lock().is_none() && self.empty_since.lock().is_none() {
            return;
        }
        let built = match &contents {
            Ok(contents) => (self.build)(contents),
            Err(error) => Err(error.clone()),
        };
        *last_read = contents;
        match built {
            Ok(value) => self.accept(value),
            // Already logged and counted.
            Err(_) if !has_changed => {}
            Err(error) => {
                self.failed_reloads.fetch_add(1, Ordering::Relaxed);
                tracing::error!(error = error.to_string(), "changed files are invalid, keeping the previous content");
                *self.error.lock() = Some(error);
            }
        }
    }

    fn files(&self) -> Arc<Vec<FlagFile>> {
        self.files.load_full()
    }

    fn prepare(self: Arc<Self>, files: Vec<FlagFile>) -> Result<Commit, LoadError> {
        let contents = read(&files)?;
        let value = (self.build)(&contents)?;
        Ok(Box::new(move || {
            let mut last_read = self.last_read.lock();
            *last_read = Ok(contents);
            self.files.store(Arc::new(files));
            *self.empty_since.lock() = None;
            self.accept(value);
        }))
    }

    fn error(&self) -> Option<LoadError> {
        self.error.lock().clone()
    }

    fn warn_if_empty(&self) {
        if (self.is_empty)(&self.current()) {
            tracing::warn!(files = paths(&self.files()), "the token file contains no token, so it admits nobody");
        }
    }

    fn counts(&self) -> Option<ReloadCounts> {
        let flag = self.files().first()?.flag;
        Some(ReloadCounts {
            flag,
            succeeded: *self.succeeded_reloads.borrow(),
            failed: self.failed_reloads.load(Ordering::Relaxed),
        })
    }
}

/// Reloads all values periodically until `stopping` is cancelled. Compares contents, not modification times:
/// Kubernetes replaces symbolic links, and clocks may jump.
pub async fn reload_periodically(values: Vec<Arc<dyn Reload>>, interval: Duration, stopping: CancellationToken) {
    loop {
        tokio::select! {
            () = stopping.cancelled() => return,
            () = tokio::time::sleep(interval) => {}
        }
        let values = values.clone();
        let reloaded = tokio::task::spawn_blocking(move || values.iter().for_each(|value| value.reload()));
        if let Err(error) = reloaded.await {
            tracing::error!(%error, "reloading files panicked, keeping the previous content");
        }
    }
}

/// I/O errors have no equality, so they are compared by their messages.
fn is_same_read(before: &ReadResult, now: &ReadResult) -> bool {
    match (before, now) {
        (Ok(before), Ok(now)) => before == now,
        (Err(before), Err(now)) => before.to_string() == now.to_string(),
        (Ok(_), Err(_)) | (Err(_), Ok(_)) => false,
    }
}

fn read(files: &[FlagFile]) -> ReadResult {
    files.iter().map(|file| file.read().map_err(|error| LoadError::Read(Arc::new(error)))).collect()
}

fn paths(files: &[FlagFile]) -> String {
    files.iter().map(|file| file.path.display().to_string()).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_number(contents: &[FileContent]) -> Result<u32, FileError> {
        let content = &contents[0];
        String::from_utf8_lossy(&content.bytes).trim().parse().map_err(|_| content.error("not a number"))
    }

    #[test]
    fn invalid_content_keeps_the_value_and_valid_content_replaces_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("n");
        let file = FlagFile { flag: "n-file", path: path.clone() };
        let missing = Reloadable::open(vec![file.clone()], parse_number).err().unwrap().to_string();
        assert!(missing.starts_with(&format!("--n-file {}: ", path.display())), "{missing}");
        std::fs::write(&path, "7").unwrap();
        let value = Reloadable::open(vec![file], parse_number).unwrap();
        let counts = |succeeded, failed| Some(ReloadCounts { flag: "n-file", succeeded, failed });
        for (case, content, expected_value, expected_counts) in [
            ("unchanged", "7", 7, counts(0, 0)),
            ("invalid", "x", 7, counts(0, 1)),
            ("still invalid", "x", 7, counts(0, 1)),
            ("repaired", "8", 8, counts(1, 1)),
            ("changed back", "7", 7, counts(2, 1)),
        ] {
            std::fs::write(&path, content).unwrap();
            value.reload();
            assert_eq!(*value.current(), expected_value, "{case}");
            assert_eq!(value.counts(), expected_counts, "{case}");
        }
        std::fs::remove_file(&path).unwrap();
        value.reload();
        value.reload();
        assert_eq!(*value.current(), 7);
        assert_eq!(value.counts(), counts(2, 2), "a missing file is counted once");
    }

    #[tokio::test(start_paused = true)]
    async fn an_empty_value_takes_effect_once_it_is_unchanged_at_a_later_check() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, content: &str| {
            let path = dir.path().join(name);
            std::fs::write(&path, content).unwrap();
            vec![FlagFile { flag: "n-file", path }]
        };
        let value = Reloadable::open_tokens(write("n", "0"), parse_number, |number| *number == 0).unwrap();
        for (case, pause, content, expected) in [
            ("filled", Duration::ZERO, "7", 7),
            ("half written", MIN_EMPTY_TIME, "0", 7),
            ("completed", MIN_EMPTY_TIME, "8", 8),
            ("half written again", MIN_EMPTY_TIME, "0", 8),
            ("checked again at once", Duration::ZERO, "0", 8),
            ("still being written", MIN_EMPTY_TIME, "00", 8),
            ("unchanged", MIN_EMPTY_TIME, "00", 0),
            ("filled again", Duration::ZERO, "9", 9),
        ] {
            tokio::time::advance(pause).await;
            write("n", content);
            value.reload();
            assert_eq!(*value.current(), expected, "{case}");
            assert!(value.error().is_none(), "{case}");
        }

        Arc::clone(&value).prepare(write("other", "0")).unwrap()();
        assert_eq!(*value.current(), 9);
        for _ in 0..2 {
            tokio::time::advance(MIN_EMPTY_TIME).await;
            value.reload();
            assert_eq!(*value.current(), 0);
            assert_eq!(value.counts(), Some(ReloadCounts { flag: "n-file", succeeded: 5, failed: 0 }));
        }
    }
}
