//! Implements openraft's state machine on the apply thread and the snapshot store.
//!
//! A snapshot contains the index as of its *point*, the log position at which it began. It is read in *slices*, between
//! which log entries are applied. The index retains a *pre-image*, the old value, of each index entry that changes
//! meanwhile.

use crate::environment::{blocking, blocking_write};
use crate::invariants;
use crate::state::apply_thread::{AppliedState, ApplyHandle, SnapshotPoint};
use crate::state::snapshot_codec::{self, SnapshotFile};
use crate::types::{Entry, LogId, StoredMembership, TypeConfig, log_id};
use futures::{Stream, TryStreamExt};
use openraft::storage::{ApplyResponder, EntryResponder, RaftStateMachine};
use openraft::type_config::alias::{SnapshotMetaOf, SnapshotOf};
use openraft::{OptionalSend, RaftSnapshotBuilder};
use prefixd_net::failures::Failures;
use prefixd_storage::SnapshotStore;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of log entries that are sent to the apply thread at once.
const LOG_ENTRIES_PER_BATCH: usize = 64;
/// Pause before a snapshot is started again after an error.
const PAUSE_AFTER_ERROR: Duration = Duration::from_secs(5);

/// State machine for openraft. Clones share everything.
#[derive(Clone)]
pub(crate) struct StateMachine {
    pub(crate) state: ApplyHandle,
    pub(crate) snapshots: Arc<SnapshotStore>,
    pub(crate) cluster_id: u128,
    pub(crate) hash_seed: u64,
    pub(crate) failures: Failures,
}

/// Applies `entries`, and sends each reply to the responder at the same position. Drains both lists.
async fn apply_batch(
    state: &ApplyHandle,
    entries: &mut Vec<Entry>,
    responders: &mut Vec<Option<ApplyResponder<TypeConfig>>>,
) -> io::Result<()> {
    let replies = state.apply(std::mem::take(entries)).await?;
    invariants::assert_one_reply_each(responders.len(), replies.len());
    for (responder, reply) in responders.drain(..).zip(replies) {
        if let Some(responder) = responder {
            responder.send(reply);
        }
    }
    Ok(())
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let summary = self.state.published.summary();
        let membership = StoredMembership::new(summary.membership_at.map(log_id), summary.membership);
        Ok((summary.applied.map(log_id), membership))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut batch = Vec::new();
        let mut responders = Vec::new();
        while let Some((entry, responder)) = entries.try_next().await? {
            batch.push(entry);
            responders.push(responder);
            if batch.len() == LOG_ENTRIES_PER_BATCH {
                apply_batch(&self.state, &mut batch, &mut responders).await?;
            }
        }
        if !batch.is_empty() {
            apply_batch(&self.state, &mut batch, &mut responders).await?;
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        // Begin the snapshot here, in order with apply: it must not contain entries that openraft doesn't know as
        // applied.
        let point = self.state.begin_snapshot().await;
        SnapshotBuilder { machine: self.clone(), first_point: Some(point) }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<TypeConfig>,
        snapshot: SnapshotFile,
    ) -> Result<(), io::Error> {
        // Before the log can be purged, the snapshot must be in this node's own store.
        let is_stored = self.snapshots.latest().is_some_and(|latest| Arc::ptr_eq(&latest, &snapshot.0));
        if !is_stored {
            let store = self.snapshots.clone();
            let source = snapshot.clone();
            blocking(move || source.copy_to(&store)).await?;
        }
        let hash_seed = self.hash_seed;
        let meta = meta.clone();
        let load = move || Ok(AppliedState::from_snapshot(snapshot.load(hash_seed)?, &meta));
        self.state.install(load).await
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<SnapshotOf<TypeConfig, SnapshotFile>>, io::Error> {
        let Some(generation) = self.snapshots.latest() else { return Ok(None) };
        let snapshot = SnapshotFile(generation);
        Ok(Some(openraft::Snapshot { meta: snapshot.meta()?, snapshot }))
    }
}

fn stopped_error() -> io::Error {
    io::Error::other("this Raft instance has stopped")
}

impl StateMachine {
    /// Fails if the Raft instance has stopped.
    fn check_running(&self) -> io::Result<()> {
        if *self.state.instance_stopped.borrow() { Err(stopped_error()) } else { Ok(()) }
    }

    /// Writes the index as it was at `point`, slice by slice. Blocking.
    fn try_write_snapshot(&self, point: &SnapshotPoint) -> io::Result<SnapshotFile> {
        let mut writer = self.snapshots.begin().map_err(io::Error::other)?;
        loop {
            self.check_running()?;
            let slice = self.state.next_slice(point).map_err(io::Error::other)?;
            for record in &slice.records {
                writer.put(&snapshot_codec::encode_record(record)?).map_err(io::Error::other)?;
            }
            if slice.done {
                tracing::info!(longest_stop_us = slice.longest_blocked_us, "read the whole index for a snapshot");
                break;
            }
        }
        let manifest = snapshot_codec::manifest(self.cluster_id, point, writer.record_count())?;
        snapshot_codec::publish(writer, manifest)
    }

    /// Sleeps, and fails as soon as the Raft instance stops.
    async fn pause(&self, duration: Duration) -> io::Result<()> {
        let mut stopped = self.state.instance_stopped.clone();
        tokio::select! {
            biased;
            Ok(_) = stopped.wait_for(|stopped| *stopped) => Err(stopped_error()),
            () = tokio::time::sleep(duration) => Ok(()),
        }
    }
}

/// Writes a snapshot while log entries are applied.
pub(crate) struct SnapshotBuilder {
    machine: StateMachine,
    /// The snapshot that was begun for the first attempt. Later attempts begin their own.
    first_point: Option<io::Result<SnapshotPoint>>,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> Result<SnapshotOf<TypeConfig, SnapshotFile>, io::Error> {
        let writing = self.machine.failures.operation("write a snapshot");
        loop {
            let point = match self.first_point.take() {
                Some(point) => point?,
                None => self.machine.state.begin_snapshot().await?,
            };
            let machine = self.machine.clone();
            let point_for_task = point.clone();
            let attempt = blocking_write(move || machine.try_write_snapshot(&point_for_task)).await;
            self.machine.state.end_snapshot(&point).await;
            self.machine.check_running()?;
            match attempt {
                Ok(snapshot) => {
                    tracing::info!(index = point.at.map(|pos| pos.index), bytes = snapshot.bytes(), "wrote a snapshot");
                    return Ok(openraft::Snapshot { meta: snapshot.meta()?, snapshot });
                }
                // The log is intact, so the node can continue. It just can't purge the log until a snapshot succeeds.
                Err(error) => {
                    writing.record_error(error);
                    self.machine.pause(PAUSE_AFTER_ERROR).await?;
                }
            }
        }
    }
}
