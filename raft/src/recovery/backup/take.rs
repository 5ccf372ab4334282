//! Takes a backup of a running node: writes the index into an unlinked temporary file, the *spool*, and then sends that
//! file at the pace of the receiver. A slow receiver therefore needs no memory, and doesn't delay snapshots.
//!
//! The index is read, or *walked*, in slices through a snapshot of the apply thread, while writes continue. There is
//! only one such snapshot at a time, so a backup and a snapshot for Raft wait for each other.

use crate::context::Context;
use crate::entry_codec;
use crate::environment;
use crate::recovery::backup::transfer::{MAX_STALL, headroom_bytes, unlinked_file};
use crate::runtime::wall_us;
use crate::state::apply_thread::{ApplyHandle, SliceError, SnapshotPoint};
use crate::state::snapshot_codec::encode_record;
use prefixd_proto::admin as wire;
use prefixd_storage::{BackupError, BackupHeader, BackupWriter, CodecError, disk_free_bytes};
use std::fs::File;
use std::io::{self, BufWriter, ErrorKind, Read, Seek};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc::error::SendTimeoutError;
use tokio::sync::{OwnedMutexGuard, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// Maximum size of a *part*, the piece of the file that one message carries.
const PART_BYTES: usize = 256 << 10;
/// Maximum number of parts that are queued for the receiver.
const MAX_QUEUED_PARTS: usize = 4;
/// Maximum number of attempts to write the spool.
const MAX_ATTEMPTS: u32 = 8;
/// Maximum time that a backup waits for a Raft snapshot to finish.
const MAX_IDLE_WAIT: Duration = Duration::from_secs(600);
/// Upper estimate of the size of an entry in the file.
const ENTRY_BYTES: u64 = 40;
/// Name of the temporary file until it is unlinked.
const SPOOL_NAME: &str = "backup.spool";

/// The parts of a backup file.
pub(crate) type Parts = ReceiverStream<Result<wire::BackupPart, Status>>;
pub(super) type PartSender = mpsc::Sender<Result<wire::BackupPart, Status>>;

/// Takes backups of a running node, one at a time.
pub(crate) struct Backups {
    context: Arc<Context>,
    /// Held while a backup is taken.
    pub(super) lock: Arc<tokio::sync::Mutex<()>>,
}

impl Backups {
    pub(crate) fn new(context: Arc<Context>) -> Self {
        Self { context, lock: Arc::default() }
    }

    /// Starts a backup and returns its file in parts.
    pub(crate) fn take(&self) -> Result<Parts, Status> {
        let Ok(one_at_a_time) = self.lock.clone().try_lock_owned() else {
            return Err(Status::resource_exhausted(
                "another backup of this node is in progress; retry when it has finished",
            ));
        };
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_PARTS);
        environment::spawn(run_backup(self.context.clone(), sender, one_at_a_time));
        Ok(ReceiverStream::new(receiver))
    }
}

/// Sends a backup, or the reason why it failed.
async fn run_backup(context: Arc<Context>, sender: PartSender, one_at_a_time: OwnedMutexGuard<()>) {
    let spool_path = context.config.data_dir.join(SPOOL_NAME);
    let finished = context.stopping.run_until_cancelled(spool_and_send(&context, &spool_path, &sender)).await;
    let result = finished.unwrap_or(Err(TakeError::Stopping));
    // A stalled receiver may never read the error, and must not block the next backup.
    drop(one_at_a_time);
    if let Err(error) = result {
        let status = error.to_status(&spool_path);
        tracing::warn!(code = ?status.code(), why = status.message(), "backup failed");
        // Fails if the receiver is gone.
        _ = sender.send(Err(status)).await;
    }
}

/// The node of which a backup is taken.
pub(super) struct Source<'a> {
    pub(super) state: &'a ApplyHandle,
    pub(super) cluster_id: u128,
    pub(super) node_name: &'a str,
    pub(super) spool_path: &'a Path,
}

fn backup_header(source: &Source<'_>, point: &SnapshotPoint) -> Result<BackupHeader, TakeError> {
    let last = point.at.ok_or(TakeError::NothingApplied)?;
    let membership = entry_codec::encode_members(point.membership_at, &point.membership)?;
    Ok(BackupHeader {
        cluster_id: source.cluster_id,
        last,
        membership,
        digest: point.digest,
        time_us: point.time_us,
        taken_at_us: wall_us(),
        feature_level: point.feature_level,
        entries: point.totals.entries,
        prefixes: point.totals.prefixes,
        dead_entries: point.totals.dead_entries,
        stats_rows: point.totals.stats_rows,
        sessions: point.totals.sessions,
        node_name: source.node_name.to_owned(),
        release: env!("CARGO_PKG_VERSION").into(),
    })
}

/// Writes the spool, and sends it.
async fn spool_and_send(context: &Context, spool_path: &Path, sender: &PartSender) -> Result<(), TakeError> {
    let Some(cluster_id) = context.raft_identity().map(|me| me.cluster_id) else {
        return Err(TakeError::NoCluster { unready_reason: context.unready_reason() });
    };
    check_disk_space(context)?;
    let source = Source { state: &context.state, cluster_id, node_name: &context.config.node_name, spool_path };
    let (file, point) = spool_with_retries(&source, sender).await?;
    tracing::info!(index = point.at.map(|pos| pos.index), entries = point.totals.entries, "a backup is sent");
    let sender = sender.clone();
    environment::spawn_blocking(move || send_file(file, &sender)).await?
}

/// Makes up to [`MAX_ATTEMPTS`] attempts to write a spool. Returns it with the point at which its snapshot was begun.
async fn spool_with_retries(source: &Source<'_>, sender: &PartSender) -> Result<(File, SnapshotPoint), TakeError> {
    for _ in 0..MAX_ATTEMPTS {
        let point = begin_when_idle(source.state, sender).await?;
        if let SpoolResult::Complete(file) = spool(source, &point, sender).await? {
            return Ok((file, point));
        }
    }
    Err(TakeError::TooManyAttempts)
}

/// Writes the snapshot that was begun at `point` into a spool, and ends the snapshot.
pub(super) async fn spool(
    source: &Source<'_>,
    point: &SnapshotPoint,
    sender: &PartSender,
) -> Result<SpoolResult, TakeError> {
    let header = match backup_header(source, point) {
        Ok(header) => header,
        Err(error) => {
            source.state.end_snapshot(point).await;
            return Err(error);
        }
    };
    let state = source.state.clone();
    let task_point = point.clone();
    let path = source.spool_path.to_owned();
    let sender = sender.clone();
    let written = environment::spawn_blocking(move || write_spool(&state, &task_point, &header, &path, &sender)).await;
    source.state.end_snapshot(point).await;
    written?
}

/// Waits until no other snapshot reads the index, and begins the snapshot for a backup. Meanwhile, it reports the
/// progress of the other snapshot.
async fn begin_when_idle(state: &ApplyHandle, sender: &PartSender) -> Result<SnapshotPoint, TakeError> {
    let deadline = tokio::time::Instant::now() + MAX_IDLE_WAIT;
    let mut progress = state.published.snapshot_progress.subscribe();
    loop {
        let read_entries = *progress.borrow_and_update();
        if let Some(walked_entries) = read_entries {
            report_progress(sender, wire::BackupPart { data: Vec::new(), walked_entries, is_waiting: true });
        } else if let Some(point) = state.begin_snapshot_if_idle().await.map_err(TakeError::BeginSnapshot)? {
            return Ok(point);
        }
        tokio::select! {
            biased;
            () = sender.closed() => return Err(TakeError::ReceiverGone),
            () = tokio::time::sleep_until(deadline) => return Err(TakeError::NeverIdle),
            _ = progress.changed() => {}
        }
    }
}

/// Sends a part without data. It is dropped if the channel is full.
fn report_progress(sender: &PartSender, part: wire::BackupPart) {
    _ = sender.try_send(Ok(part));
}

fn check_disk_space(context: &Context) -> Result<(), TakeError> {
    let dir = &context.config.data_dir;
    let spool_bytes = context.state.published.summary().totals.entries.saturating_mul(ENTRY_BYTES);
    let needed = spool_bytes.saturating_add(headroom_bytes(context));
    match disk_free_bytes(dir) {
        Ok(free) if free < needed => Err(TakeError::LowDiskSpace { dir: dir.clone(), free, needed }),
        Ok(_) => Ok(()),
        Err(source) => Err(TakeError::UnknownDiskSpace { dir: dir.clone(), source }),
    }
}

/// The reason why a backup wasn't taken or sent.
#[derive(Debug, thiserror::Error)]
pub(super) enum TakeError {
    #[error("this node belongs to no cluster yet: {}", unready_reason.as_deref().unwrap_or_default())]
    NoCluster { unready_reason: Option<String> },
    #[error("nothing was applied on this node yet")]
    NothingApplied,
    #[error("this node is stopping")]
    Stopping,
    #[error(
        "{} has {free} bytes free, but the backup needs {needed} of temporary space: take the backup from another node",
        dir.display()
    )]
    LowDiskSpace { dir: PathBuf, free: u64, needed: u64 },
    #[error("{}: {source}", dir.display())]
    UnknownDiskSpace { dir: PathBuf, source: io::Error },
    #[error("a snapshot was being written for {MAX_IDLE_WAIT:?}; try again")]
    NeverIdle,
    #[error("the backup was aborted {MAX_ATTEMPTS} times, because the node's disk stalled; take it from another node")]
    TooManyAttempts,
    #[error("the receiver read no data for {MAX_STALL:?}")]
    ReceiverStalled,
    #[error("the receiver has gone")]
    ReceiverGone,
    #[error(transparent)]
    BeginSnapshot(io::Error),
    #[error(transparent)]
    EncodeMembers(#[from] CodecError),
    #[error(transparent)]
    Walk(SliceError),
    #[error(transparent)]
    SpoolFormat(BackupError),
    #[error(transparent)]
    SpoolIo(#[from] io::Error),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

impl TakeError {
    /// Converts the error for the receiver. Failures to fill or read the spool are prefixed with its path.
    fn to_status(&self, spool_path: &Path) -> Status {
        let path = spool_path.display();
        let message = self.to_string();
        match self {
            Self::NoCluster { .. } | Self::NothingApplied => Status::failed_precondition(message),
            Self::Stopping | Self::NeverIdle | Self::BeginSnapshot(_) => Status::unavailable(message),
            Self::LowDiskSpace { .. } => Status::resource_exhausted(message),
            Self::TooManyAttempts => Status::aborted(message),
            Self::ReceiverStalled => Status::deadline_exceeded(message),
            Self::ReceiverGone => Status::cancelled(message),
            Self::UnknownDiskSpace { .. } | Self::EncodeMembers(_) | Self::Task(_) => Status::internal(message),
            Self::SpoolIo(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
                Status::resource_exhausted(format!("{path}: {message}; take the backup from another node"))
            }
            Self::Walk(_) | Self::SpoolFormat(_) | Self::SpoolIo(_) => Status::internal(format!("{path}: {message}")),
        }
    }
}

impl From<BackupError> for TakeError {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::Io { source, .. } => Self::SpoolIo(source),
            other => Self::SpoolFormat(other),
        }
    }
}

/// Result of one attempt to write the spool.
pub(super) enum SpoolResult {
    Complete(File),
    /// A Raft snapshot began at the same moment or was installed, or the disk has stalled.
    Preempted,
}

/// Writes the snapshot that was begun at `point` into a new spool. Blocking.
pub(super) fn write_spool(
    state: &ApplyHandle,
    point: &SnapshotPoint,
    header: &BackupHeader,
    path: &Path,
    sender: &PartSender,
) -> Result<SpoolResult, TakeError> {
    let spool = BufWriter::with_capacity(PART_BYTES, unlinked_file(path)?);
    let mut writer = BackupWriter::begin(spool, path, header)?;
    loop {
        if sender.is_closed() {
            return Err(TakeError::ReceiverGone);
        }
        let slice = match state.next_slice(point) {
            Ok(slice) => slice,
            Err(SliceError::Aborted) => return Ok(SpoolResult::Preempted),
            Err(error @ SliceError::ThreadEnded) => return Err(TakeError::Walk(error)),
        };
        for record in &slice.records {
            writer.put(&encode_record(record)?)?;
        }
        let walked_entries = slice.read_entries;
        report_progress(sender, wire::BackupPart { data: Vec::new(), walked_entries, is_waiting: false });
        if slice.done {
            break;
        }
    }
    let (spool, _) = writer.finish()?;
    Ok(SpoolResult::Complete(spool.into_inner().map_err(io::IntoInnerError::into_error)?))
}

/// Sends a spool in parts. Blocking.
fn send_file(mut file: File, sender: &PartSender) -> Result<(), TakeError> {
    file.rewind()?;
    let runtime = tokio::runtime::Handle::current();
    loop {
        let mut data = Vec::with_capacity(PART_BYTES);
        if (&mut file).take(PART_BYTES as u64).read_to_end(&mut data)? == 0 {
            return Ok(());
        }
        let part = wire::BackupPart { data, walked_entries: 0, is_waiting: false };
        match runtime.block_on(sender.send_timeout(Ok(part), MAX_STALL)) {
            Ok(()) => {}
            Err(SendTimeoutError::Timeout(_)) => return Err(TakeError::ReceiverStalled),
            Err(SendTimeoutError::Closed(_)) => return Err(TakeError::ReceiverGone),
        }
    }
}
