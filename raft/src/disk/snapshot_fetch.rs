//! Fetches a snapshot from a peer if a node has none that is valid and its log was purged, and serves such requests.
//! This happens before Raft starts. The node keeps its vote and all log entries that the snapshot doesn't cover, and
//! doesn't take part in the cluster until the snapshot is verified and loaded.

use crate::consensus::instance::Raft;
use crate::disk::storage::Storage;
use crate::retry::Backoff;
use crate::runtime::blocking;
use crate::state::apply_thread::AppliedState;
use crate::state::snapshot_codec::{self, CHUNK_TIMEOUT, SnapshotFile};
use crate::transport::channels::Purpose;
use crate::transport::peer_error::PeerError;
use crate::transport::peer_identity::PeerIdentity;
use futures::StreamExt;
use futures::stream::BoxStream;
use prefixd_proto::node as wire;
use prefixd_storage::{LogError, LogPos, LogStore};
use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::timeout;
use tonic::Status;

/// Response stream of a snapshot.
pub(crate) type SnapshotStream = BoxStream<'static, Result<wire::SnapshotChunk, Status>>;

/// Pauses between the rounds in which all peers are asked.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));

/// The reason why one peer didn't provide a snapshot. The message follows the name of the peer.
#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error(transparent)]
    Peer(#[from] PeerError),
    #[error("it does not belong to this cluster")]
    OtherCluster,
    #[error("no answer in time")]
    NoAnswer,
    #[error("no data in time")]
    NoData,
    /// The first chunk lacks the *head*, which contains the manifest.
    #[error("the snapshot has no head")]
    NoHead,
    #[error(transparent)]
    Receive(#[from] io::Error),
    #[error("its snapshot ends too early, at {0:?}")]
    TooOld(Option<LogPos>),
}

/// A failed attempt to fetch the snapshot of `peer`.
#[derive(Debug, thiserror::Error)]
#[error("{peer}: {source}")]
struct FailedFetch {
    peer: String,
    source: FetchError,
}

/// The reason why the log can't be aligned with a fetched snapshot.
#[derive(Debug, thiserror::Error)]
enum AlignError {
    #[error("the snapshot ends at {snapshot_end:?}, but this log was purged up to {purged:?}")]
    Diverged { snapshot_end: LogPos, purged: Option<LogPos> },
    #[error(transparent)]
    Log(#[from] LogError),
}

/// A peer's snapshot that is verified and stored on this disk.
struct Fetched {
    file: SnapshotFile,
    /// The last log entry that the snapshot covers.
    last: LogPos,
}

impl Storage {
    /// Fetches and installs a snapshot that covers `purged`, the last entry that was purged from this node's log. Keeps
    /// asking all peers until one has such a snapshot, and fails only if the installation fails.
    pub(crate) async fn restore_from_peer(&self, me: &PeerIdentity, purged: LogPos) -> io::Result<()> {
        let context = &self.context;
        let mut backoff = BACKOFF;
        loop {
            let messages: Vec<String> = match self.fetch_from_any_peer(me, purged).await {
                Ok(fetched) => return self.install_fetched_snapshot(fetched).await,
                Err(errors) => errors.iter().map(ToString::to_string).collect(),
            };
            let reason = format!(
                "this disk has no valid snapshot, and its log begins after index {}; fetching one from a peer: {}",
                purged.index,
                messages.join("; ")
            );
            if context.waiting.borrow().as_ref() != Some(&reason) {
                tracing::warn!("{reason}");
            }
            context.waiting.send_replace(Some(reason));
            tokio::time::sleep(backoff.pause(rand::random())).await;
        }
    }

    /// Asks the peers in turn. If none provides a snapshot, returns the error of each.
    async fn fetch_from_any_peer(&self, me: &PeerIdentity, purged: LogPos) -> Result<Fetched, Vec<FailedFetch>> {
        let config = &self.context.config;
        let mut errors = Vec::new();
        for peer in config.peers.iter().filter(|peer| peer.name != config.node_name) {
            match self.fetch_from(me, &peer.addr, purged).await {
                Ok(fetched) => {
                    tracing::info!(peer = peer.name, bytes = fetched.file.bytes(), "fetched a snapshot from a peer");
                    self.snapshot_repairs.fetched.fetch_add(1, Ordering::Relaxed);
                    return Ok(fetched);
                }
                Err(source) => errors.push(FailedFetch { peer: peer.name.clone(), source }),
            }
        }
        Err(errors)
    }

    /// Fetches the snapshot of one peer.
    async fn fetch_from(&self, me: &PeerIdentity, addr: &str, purged: LogPos) -> Result<Fetched, FetchError> {
        let status = self.context.peer_statuses.ask(addr).await?;
        if !me.is_in_cluster(&status.cluster_id) {
            return Err(FetchError::OtherCluster);
        }
        let _one_at_a_time = self.receive_lock.lock().await;
        let request = wire::FetchSnapshotRequest { header: Some(me.header(status.node_id)), at_least: purged.index };
        let mut client = self.context.dialer.node_client(addr, Purpose::Bulk)?;
        let response =
            timeout(CHUNK_TIMEOUT, client.fetch_snapshot(request)).await.map_err(|_| FetchError::NoAnswer)?;
        let mut chunks = response.map_err(PeerError::from)?.into_inner();
        let first = timeout(CHUNK_TIMEOUT, chunks.message()).await.map_err(|_| FetchError::NoData)?;
        let first = first.map_err(PeerError::from)?;
        let head = first.and_then(|chunk| chunk.head).ok_or(FetchError::NoHead)?;
        let file =
            snapshot_codec::receive(self.snapshots.clone(), me.cluster_id, &head.manifest, Box::pin(chunks)).await?;
        match file.0.manifest().last {
            Some(last) if last.index >= purged.index => Ok(Fetched { file, last }),
            last => Err(FetchError::TooOld(last)),
        }
    }

    /// Loads a snapshot from this disk into the index, and aligns the log to it.
    async fn install_fetched_snapshot(&self, Fetched { file, last }: Fetched) -> io::Result<()> {
        let hash_seed = self.hash_seed;
        let store = self.log.store();
        let meta = file.meta()?;
        let index = blocking(move || {
            let index = file.load(hash_seed)?;
            align_log_to_snapshot(&*store, last).map_err(io::Error::other)?;
            Ok(index)
        })
        .await?;
        self.context.state.install(move || Ok(AppliedState::from_snapshot(index, &meta))).await
    }

    /// Sends the newest snapshot to a peer if it covers log index `at_least`. Otherwise triggers a new one, and fails.
    pub(crate) async fn serve_snapshot(
        &self,
        raft: &Raft,
        caller: u64,
        at_least: u64,
    ) -> Result<SnapshotStream, Status> {
        let newest = self.snapshots.latest();
        let covering = newest.filter(|newest| newest.manifest().last.is_some_and(|last| last.index >= at_least));
        let (Some(me), Some(generation)) = (self.context.identity.get(), covering) else {
            if let Err(error) = raft.trigger().snapshot().await {
                tracing::warn!(%error, "could not trigger a snapshot");
            }
            let newest_index = self.snapshot_index().unwrap_or(0);
            return Err(Status::unavailable(format!(
                "its newest snapshot is at {newest_index}, but {at_least} is requested; it is taking a new one"
            )));
        };
        let file = SnapshotFile(generation);
        let manifest = file.wire_manifest().map_err(|e| Status::internal(e.to_string()))?.into();
        tracing::info!(peer = format!("{caller:016x}"), bytes = file.bytes(), "sending the newest snapshot to a peer");
        let head = wire::SnapshotHead { header: Some(me.header(caller)), vote: None, manifest };
        Ok(file.chunks(head, self.snapshots.clone()).map(Ok).boxed())
    }
}

/// Aligns the log with a snapshot. If the log has another entry at `snapshot_end`, that entry and all later ones were
/// never committed, and the log is emptied. Otherwise the entries after the snapshot are kept. Blocking.
fn align_log_to_snapshot(log: &dyn LogStore, snapshot_end: LogPos) -> Result<(), AlignError> {
    let purged = log.state().purged;
    if purged.is_some_and(|purged| purged.index == snapshot_end.index && purged.term != snapshot_end.term) {
        return Err(AlignError::Diverged { snapshot_end, purged });
    }
    let records = log.read(snapshot_end.index..snapshot_end.index.saturating_add(1), usize::MAX)?;
    if records.first().is_some_and(|record| record.pos != snapshot_end) {
        tracing::warn!(last = ?snapshot_end, "removing log entries that were never committed");
        // The earlier entries can go too, because the snapshot covers them.
        log.truncate_after(None)?;
    }
    if log.state().last.is_none_or(|log_end| log_end.index < snapshot_end.index) {
        log.purge(snapshot_end)?;
    }
    Ok(())
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use super::*;
    use prefixd_storage::{LogOptions, LogRecord, RedbLog, Vote};

    fn pos(term: u64, index: u64) -> LogPos {
        LogPos { term, index }
    }

    /// Log with a vote and the entries 11 to 20 of term 1; the first 10 were purged.
    fn log(dir: &std::path::Path) -> RedbLog {
        let options = LogOptions::new(7);
        RedbLog::create(dir, &options).unwrap();
        let log = RedbLog::open(dir, options).unwrap();
        let (send, receive) = std::sync::mpsc::channel();
        let records = (1..=20).map(|index| LogRecord { pos: pos(1, index), body: vec![1; 9].into() });
        log.append(records.collect(), Box::new(move |result| send.send(result).unwrap())).unwrap();
        receive.recv().unwrap().unwrap();
        log.save_vote(Vote { term: 4, voted_for: Some(9), committed: false }).unwrap();
        log.purge(pos(1, 10)).unwrap();
        log
    }

    #[test]
    fn aligns_the_log_without_losing_committed_entries() {
        // (end of the snapshot, purged position afterwards, last position afterwards)
        let cases = [
            (pos(1, 10), pos(1, 10), pos(1, 20)),
            (pos(1, 15), pos(1, 10), pos(1, 20)),
            (pos(1, 20), pos(1, 10), pos(1, 20)),
            // The snapshot covers the whole log.
            (pos(3, 40), pos(3, 40), pos(3, 40)),
            // A different entry was committed.
            (pos(3, 15), pos(3, 15), pos(3, 15)),
        ];
        for (end, purged, last) in cases {
            let dir = tempfile::tempdir().unwrap();
            let log = log(dir.path());
            align_log_to_snapshot(&log, end).unwrap();
            let state = log.state();
            assert_eq!(state.purged, Some(purged), "{end:?}");
            assert_eq!(state.last, Some(last), "{end:?}");
            assert_eq!(state.vote.map(|vote| vote.term), Some(4), "{end:?}");
        }
    }

    #[test]
    fn rejects_a_snapshot_that_contradicts_a_purged_entry() {
        let dir = tempfile::tempdir().unwrap();
        let result = align_log_to_snapshot(&log(dir.path()), pos(2, 10));
        assert!(matches!(result, Err(AlignError::Diverged { .. })), "{result:?}");
    }
}
