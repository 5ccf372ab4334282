//! Reopens the log after it failed because the disk was full, and starts a new Raft instance on it. Lookups continue
//! meanwhile. Failed writes and syncs are never retried: the old store is dropped, and the log is read from the disk
//! again, with the same checks as at a start. Any other failure of the log ends the process.

use crate::consensus::log_store::RaftLog;
use crate::context::fatal_error::FatalError;
use crate::disk::deferred_open;
use crate::disk::error::ReopenError;
use crate::disk::storage::Storage;
use crate::environment;
use crate::retry::Backoff;
use crate::transport::peer_identity::PeerIdentity;
use prefixd_net::environment::random;
use prefixd_storage::{DataDirError, FileLog, LogError, LogOptions, LogPos, LogRecord, LogStore};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::time::Duration;
use tokio::time::Instant;

/// Pauses between the attempts.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
/// Time after which a reopened log counts as recovered, so that pauses start small again.
const STABLE_AFTER: Duration = Duration::from_secs(30);

/// Reopens the log each time that the disk was full, until the node stops.
pub(crate) async fn run(storage: Arc<Storage>) {
    let context = &storage.context;
    if let Some(error) = context.stopping.run_until_cancelled(keep_reopening(&storage)).await {
        context.fail(FatalError::Other(error.to_string()));
    }
}

/// Returns only with a fatal error.
async fn keep_reopening(storage: &Storage) -> ReopenError {
    let mut backoff = BACKOFF;
    let mut reopened_at: Option<Instant> = None;
    loop {
        storage.context.disk_space.wait_for_disk_full().await;
        if reopened_at.is_some_and(|at| at.elapsed() < STABLE_AFTER) {
            tokio::time::sleep(backoff.pause(random())).await;
        } else {
            backoff.reset();
        }
        if let Err(error) = reopen(storage, &mut backoff).await {
            return error;
        }
        reopened_at = Some(Instant::now());
    }
}

/// Stops Raft, retries opening the log until there is space, and starts Raft again.
async fn reopen(storage: &Storage, backoff: &mut Backoff) -> Result<(), ReopenError> {
    if !storage.log_opened.is_set() {
        return deferred_open::open(storage, backoff).await;
    }
    let context = &storage.context;
    let why = context.disk_space.log_failures().last_message.unwrap_or_default();
    let Some(me) = context.identity.get().cloned() else {
        return Err(ReopenError::NoCluster { failure: why });
    };
    tracing::error!(why, "the disk is full: lookups continue, and the log will be reopened once there is space");
    context.raft.stop().await?;
    let mut last_warning = None;
    loop {
        match try_restart(storage, &me).await {
            Ok(Restart::Running) => return Ok(()),
            Ok(Restart::DiskFullAgain) => context.raft.stop().await?,
            Err(error) if error.is_disk_full() => {
                let why = error.to_string();
                if last_warning.as_ref() != Some(&why) {
                    tracing::warn!(why, "not enough space to reopen the log yet (repeats suppressed)");
                    last_warning = Some(why);
                }
            }
            Err(error) => return Err(error),
        }
        tokio::time::sleep(backoff.pause(random())).await;
    }
}

/// The outcome of starting Raft on a reopened log.
enum Restart {
    Running,
    /// The log failed again meanwhile. Whatever part of Raft has started must be stopped.
    DiskFullAgain,
}

async fn try_restart(storage: &Storage, me: &Arc<PeerIdentity>) -> Result<Restart, ReopenError> {
    let disk_space = &storage.context.disk_space;
    let failures_before = disk_space.log_failures().count;
    storage.log.replace(open_replacement(storage).await?);
    let started = storage.start_raft(me.clone()).await;
    // This check comes first, because a start that fails on a full disk is not fatal.
    if disk_space.log_failures().count != failures_before {
        return Ok(Restart::DiskFullAgain);
    }
    started?;
    disk_space.record_reopened(failures_before);
    tracing::info!("reopened the log after a full disk");
    Ok(Restart::Running)
}

/// Opens the log that replaces the failed one.
async fn open_replacement(storage: &Storage) -> Result<RaftLog, ReopenError> {
    let dir = storage.context.config.data_dir.clone();
    let options = storage.log_options();
    let failed_log = storage.log.current();
    let applied = storage.context.state.published.summary().applied;
    let snapshot = storage.snapshot_pos();
    let task = environment::spawn_blocking(move || {
        let unconfirmed = failed_log.store().pending_records();
        let store = open_store(dir, options, unconfirmed, applied, snapshot)?;
        Ok(failed_log.with_store(environment::log_store(store)))
    });
    task.await?
}

/// Opens the store, and aligns it with the `applied` position and the newest `snapshot`. `unconfirmed` are the records
/// that the failed store may not have written. Blocking.
fn open_store(
    dir: PathBuf,
    options: LogOptions,
    unconfirmed: Vec<LogRecord>,
    applied: Option<LogPos>,
    snapshot: Option<LogPos>,
) -> Result<FileLog, ReopenError> {
    let store = FileLog::open(&dir, options).map_err(DataDirError::Log)?;
    if let Some(applied) = applied {
        align_log_to_state(&store, unconfirmed, applied, snapshot)?;
    }
    Ok(store)
}

/// Appends applied entries that are missing from the log, and marks the log as committed up to `applied`.
///
/// Entries may be applied that this disk never stored, because a quorum of others had them. They are appended again
/// from memory, so that the log is never behind the applied index. If the log ends before the snapshot, it is purged
/// up to the snapshot first, because the failed store has lost that purge.
fn align_log_to_state(
    store: &impl LogStore,
    unconfirmed: Vec<LogRecord>,
    applied: LogPos,
    snapshot: Option<LogPos>,
) -> Result<(), ReopenError> {
    if let Some(snapshot) = snapshot
        && store.state().last.is_none_or(|last| last.index < snapshot.index)
    {
        store.purge(snapshot)?;
    }
    let next_index = store.state().last.map_or(0, |last| last.index + 1);
    if next_index <= applied.index {
        let missing: Vec<LogRecord> =
            unconfirmed.into_iter().filter(|record| (next_index..=applied.index).contains(&record.pos.index)).collect();
        append_durably(store, missing)?;
    }
    let found = position_at(store, applied.index)?;
    if found != Some(applied) {
        return Err(ReopenError::Diverged { found, applied });
    }
    store.save_committed(Some(applied));
    Ok(())
}

/// Appends `records`, and blocks until they are durable.
fn append_durably(store: &impl LogStore, records: Vec<LogRecord>) -> Result<(), ReopenError> {
    let (send, receive) = sync_channel(1);
    store.append(records, Box::new(move |result| drop(send.send(result))))?;
    receive.recv().map_err(|_| ReopenError::Closed)??;
    Ok(())
}

/// Returns the position of the log entry at `index`, or the last purged position if that entry is purged.
fn position_at(store: &impl LogStore, index: u64) -> Result<Option<LogPos>, LogError> {
    if let Some(purged) = store.state().purged
        && purged.index >= index
    {
        return Ok(Some(purged));
    }
    let records = store.read(index..index.saturating_add(1), usize::MAX)?;
    Ok(records.first().map(|record| record.pos))
}

#[cfg(test)]
mod tests {
    use super::*;
    use prefixd_storage::{FaultHook, LogFile};
    use std::io;

    fn pos(index: u64) -> LogPos {
        LogPos { term: 3, index }
    }

    fn records(indexes: impl Iterator<Item = u64>) -> Vec<LogRecord> {
        indexes.map(|index| LogRecord { pos: pos(index), body: vec![7; 50].into() }).collect()
    }

    /// Log with the records 1 to 5.
    fn log_of_five() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        FileLog::create(dir.path(), &LogOptions::new(7)).unwrap();
        let log = FileLog::open(dir.path(), LogOptions::new(7)).unwrap();
        append_durably(&log, records(1..=5)).unwrap();
        dir
    }

    /// Reopens the log of a node whose snapshot ends at index 3.
    fn reopened(dir: &tempfile::TempDir, unconfirmed: Vec<LogRecord>, applied: LogPos) -> Result<FileLog, ReopenError> {
        open_store(dir.path().to_owned(), LogOptions::new(7), unconfirmed, Some(applied), Some(pos(3)))
    }

    #[test]
    fn appends_applied_records_that_were_never_written() {
        for (applied, expected_last) in [(3, 5), (5, 5), (6, 6), (8, 8)] {
            let dir = log_of_five();
            let log = reopened(&dir, records(4..=9), pos(applied)).unwrap();
            assert_eq!(log.state().last, Some(pos(expected_last)), "applied {applied}");
            assert_eq!(log.read(1..100, usize::MAX).unwrap(), records(1..=expected_last));
        }
    }

    #[test]
    fn starts_after_the_snapshot_when_the_purge_was_lost() {
        for (applied, expected_first) in [(8, None), (10, Some(9))] {
            let dir = log_of_five();
            let snapshot = Some(pos(8));
            let applied = Some(pos(applied));
            let log =
                open_store(dir.path().to_owned(), LogOptions::new(7), records(9..=12), applied, snapshot).unwrap();
            let state = log.state();
            assert_eq!(state.purged, snapshot);
            assert_eq!(state.last, applied);
            assert_eq!(state.committed, applied);
            assert_eq!(log.read(0..100, usize::MAX).unwrap().first().map(|record| record.pos.index), expected_first);
        }
    }

    #[test]
    fn fails_when_the_log_cannot_reach_the_applied_index() {
        let cases = [
            ("6 to 8 are missing", Vec::new(), pos(8)),
            ("8 is missing", records(6..=7), pos(8)),
            ("6 is missing", records(7..=8), pos(8)),
            ("4 has another term", Vec::new(), LogPos { term: 4, index: 4 }),
        ];
        for (case, unconfirmed, applied) in cases {
            let dir = log_of_five();
            let error = reopened(&dir, unconfirmed, applied).err();
            assert_eq!(error.as_ref().map(ReopenError::is_disk_full), Some(false), "{case}: {error:?}");
        }
    }

    struct FullDisk;

    impl FaultHook for FullDisk {
        fn write(&self, _file: LogFile, _offset: u64, _data: &[u8]) -> io::Result<()> {
            Err(io::ErrorKind::StorageFull.into())
        }
    }

    struct BrokenDisk;

    impl FaultHook for BrokenDisk {
        fn sync(&self, _file: LogFile) -> io::Result<()> {
            Err(io::Error::other("a broken disk"))
        }
    }

    #[test]
    fn retries_a_full_disk_but_not_a_broken_one() {
        let dir = log_of_five();
        let with_fault = |hook: Arc<dyn FaultHook>| LogOptions { fault_hook: Some(hook), ..LogOptions::new(7) };
        let open = |options| open_store(dir.path().to_owned(), options, Vec::new(), Some(pos(5)), None);
        let full = open(with_fault(Arc::new(FullDisk))).err().unwrap();
        assert!(full.is_disk_full(), "{full}");
        let broken = open(with_fault(Arc::new(BrokenDisk))).err().unwrap();
        assert!(!broken.is_disk_full(), "{broken}");
        assert!(open(LogOptions::new(7)).is_ok());
    }
}
