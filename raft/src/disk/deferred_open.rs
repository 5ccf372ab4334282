//! Start on a full disk: serve lookups from the newest snapshot, retry opening the log until there is space, then
//! join the cluster. Nothing but these attempts writes to the disk.

use crate::disk::error::ReopenError;
use crate::disk::storage::Storage;
use crate::disk_space::{DiskSpace, LogFailures};
use crate::environment;
use crate::retry::Backoff;
use prefixd_net::environment::random;
use prefixd_storage::{
    DataDirError, DirProblem, FailureKind, FileLog, Identity, LogError, LogOptions, LogPos, LogRecord, LogState,
    LogStats, LogStore, OnDurable, StorageFailure, Vote,
};
use std::error::Error;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Returns the opened log, or else a placeholder that refuses every write.
///
/// Unless the disk is already marked as failed, an error is recorded as a full disk, so that the log is opened later.
pub(crate) fn log_or_placeholder(log: Result<FileLog, impl Error>, disk_space: &DiskSpace) -> Arc<dyn LogStore> {
    let detail = match log {
        Ok(log) => return environment::log_store(log),
        Err(error) => error.to_string(),
    };
    if !disk_space.has_failed() {
        disk_space.record_disk_full(detail.clone());
    }
    let failure = StorageFailure { kind: FailureKind::DiskFull, operation: "opening the log".into(), detail };
    Arc::new(UnopenedLog { failure: Arc::new(failure) })
}

/// Waits until the log can be opened for the first time, and opens it.
pub(crate) async fn open(storage: &Storage, backoff: &mut Backoff) -> Result<(), ReopenError> {
    let context = &storage.context;
    let LogFailures { count: failure_count, last_message } = context.disk_space.log_failures();
    let why = last_message.unwrap_or_default();
    let dir = context.config.data_dir.display();
    tracing::error!(
        why,
        "started on a full disk: lookups are answered from the newest snapshot; the log will be opened once there is \
         space on the file system of {dir}"
    );
    let advice = format!("started on a full disk, free some space on the file system of {dir}: {why}");
    context.waiting.send_replace(Some(advice));
    let log = loop {
        match try_open(storage).await {
            Ok(log) => break log,
            Err(error) if error.is_disk_full() => {
                tracing::debug!(why = error.to_string(), "not enough space to open the log yet")
            }
            Err(error) => return Err(error),
        }
        tokio::time::sleep(backoff.pause(random())).await;
    };
    let purged = log.state().purged.map_or(0, |pos| pos.index);
    let applied = context.state.published.applied_index();
    if purged > applied {
        return Err(ReopenError::SnapshotTooOld { purged, applied });
    }
    storage.log.replace(storage.log.current().with_store(environment::log_store(log)));
    context.disk_space.record_reopened(failure_count);
    context.waiting.send_replace(Some("starting".into()));
    storage.log_opened.set();
    tracing::info!("opened the log after a start on a full disk");
    Ok(())
}

async fn try_open(storage: &Storage) -> Result<FileLog, ReopenError> {
    let dir = storage.context.config.data_dir.clone();
    let options = storage.log_options();
    let (identity, log) = environment::spawn_blocking(move || record_start_and_open(&dir, options)).await??;
    storage.incarnation.store(identity.incarnation, Ordering::Relaxed);
    Ok(log)
}

/// Increments the stored incarnation and opens the log, like [`prefixd_storage::DataDir::load`], but in a directory
/// that this process has already locked. A failed attempt may increment the incarnation too. Blocking.
fn record_start_and_open(dir: &Path, options: LogOptions) -> Result<(Identity, FileLog), DataDirError> {
    let path = prefixd_storage::identity_path(dir);
    let Some(mut identity) = Identity::read(&path)? else {
        return Err(DataDirError::WrongState { path, problem: DirProblem::IdentityLost });
    };
    identity.incarnation += 1;
    identity.write(&path)?;
    Ok((identity, FileLog::open(dir, options)?))
}

/// Placeholder for a log that couldn't be opened.
struct UnopenedLog {
    failure: Arc<StorageFailure>,
}

impl UnopenedLog {
    fn refuse<T>(&self) -> Result<T, LogError> {
        Err(LogError::Failed(self.failure.clone()))
    }
}

impl LogStore for UnopenedLog {
    fn state(&self) -> LogState {
        LogState::default()
    }

    fn append(&self, _records: Vec<LogRecord>, _done: OnDurable) -> Result<(), LogError> {
        self.refuse()
    }

    fn read(&self, _range: Range<u64>, _max_bytes: usize) -> Result<Vec<LogRecord>, LogError> {
        self.refuse()
    }

    fn save_vote(&self, _vote: Vote) -> Result<(), LogError> {
        self.refuse()
    }

    fn save_committed(&self, _pos: Option<LogPos>) {}

    fn truncate_after(&self, _index: Option<u64>) -> Result<(), LogError> {
        self.refuse()
    }

    fn purge(&self, _upto: LogPos) -> Result<(), LogError> {
        self.refuse()
    }

    fn close(&self) -> Result<(), LogError> {
        Ok(())
    }

    fn stats(&self) -> LogStats {
        LogStats::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prefixd_storage::DataDir;

    #[test]
    fn opens_the_log_later_and_fails_if_it_is_missing() {
        let dir = tempfile::tempdir().unwrap();
        let identity =
            Identity { cluster_id: Some(5), node_id: 7, incarnation: 3, store_uuid: 9, node_name: "n0".into() };
        let mut data_dir = DataDir::open(dir.path()).unwrap();
        data_dir.create(&identity, &LogOptions::new(9)).unwrap();
        let (loaded, log) = record_start_and_open(dir.path(), LogOptions::new(9)).unwrap();
        assert_eq!(loaded.incarnation, 4);
        assert_eq!(data_dir.read_identity().unwrap().incarnation, 4);
        drop(log);
        std::fs::remove_file(dir.path().join("log.frames")).unwrap();
        let error = record_start_and_open(dir.path(), LogOptions::new(9)).err().unwrap();
        assert!(!error.is_disk_full(), "{error}");
        assert!(error.to_string().contains("missing"), "{error}");
    }

    #[test]
    fn placeholder_log_rejects_writes_as_disk_full() {
        let disk_space = DiskSpace::new();
        let log = log_or_placeholder(Err(std::io::Error::other("no space")), &disk_space);
        assert!(disk_space.is_reopening());
        assert_eq!(log.state(), LogState::default());
        let is_disk_full = |error: LogError| matches!(&error, LogError::Failed(f) if f.kind == FailureKind::DiskFull);
        assert!(is_disk_full(log.append(Vec::new(), Box::new(|_| {})).unwrap_err()));
        assert!(is_disk_full(log.save_vote(Vote { term: 1, voted_for: Some(1), committed: false }).unwrap_err()));
    }
}
