//! Restores a backup into the running cluster. The node receives the file into an unlinked temporary file, verifies all
//! of it, and then proposes its content as [ordinary log entries](prefixd_index::restore), one at a time.

use crate::context::Context;
use crate::environment;
use crate::finding_codes as codes;
use crate::recovery::backup::check::{check_feature_level, verify_records};
use crate::recovery::backup::error::RestoreError;
use crate::recovery::backup::expiry::Expiry;
use crate::recovery::backup::transfer::{MAX_STALL, headroom_bytes, unlinked_file};
use crate::state::snapshot_codec::decode_record;
use crate::write::path::WritePath;
use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::{BoxStream, StreamExt};
use prefixd_index::command::Command;
use prefixd_index::engine::{EngineState, RegisteredEngine, ReplicaId};
use prefixd_index::overrides::EngineOverrides;
use prefixd_index::policy::PolicySet;
use prefixd_index::restore::{RestoreAction, RestoreStep};
use prefixd_index::template::{TemplateChange, TemplateId};
use prefixd_index::{SnapshotRecord, View};
use prefixd_net::audit::AuditLine;
use prefixd_net::environment::random;
use prefixd_proto::admin::restore_plan::Counts;
use prefixd_proto::admin::{RestorePlan, RestoreProgress, RestoreRequest};
use prefixd_proto::finding::{Finding, Severity};
use prefixd_storage::{BackupHeader, BackupReader, disk_free_bytes};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufReader, Seek, SeekFrom, Write};
use std::num::NonZeroU64;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinError;
use tonic::{Status, Streaming};

/// Name of the temporary file until it is unlinked.
const SPOOL_NAME: &str = "restore.spool";
/// Name of the file in errors.
const SHOWN_NAME: &str = "the backup";
/// The header is checked once this many bytes have arrived, so that a wrong file is refused early. No header is larger.
const HEADER_CHECK_BYTES: u64 = 2 << 20;
/// Interval of the progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// Lower bound for the memory of a prefix without its hash, in bytes.
const MIN_PREFIX_BYTES: u64 = 12;

/// Restores backups through this node, one after the other.
pub(crate) struct Restores {
    write: Arc<WritePath>,
    /// Held during a restore.
    turn: Arc<Mutex<()>>,
}

impl Restores {
    pub(crate) fn new(write: Arc<WritePath>) -> Self {
        Self { write, turn: Arc::default() }
    }

    /// Starts a restore and returns its progress. Once the file has arrived, the restore doesn't depend on the caller.
    pub(crate) fn start(
        &self,
        upload: Streaming<RestoreRequest>,
        audit_line: AuditLine,
    ) -> BoxStream<'static, Result<RestoreProgress, Status>> {
        let (progress, latest) = watch::channel(RestoreProgress::default());
        let context = Arc::clone(&self.write.dispatcher.context);
        let restore = Restore { context, write: Arc::clone(&self.write), runtime: Handle::current(), progress };
        let task = environment::spawn(run_in_turn(Arc::clone(&self.turn), restore, upload, audit_line)).boxed();
        let watcher = ProgressWatcher { task: Some(task), latest };
        let messages = futures::stream::unfold(watcher, |mut watcher| async move {
            let message = watcher.next_message().await?;
            Some((message, watcher))
        });
        messages.boxed()
    }
}

/// Waits for earlier restores, runs `restore`, and writes its result to the audit log.
async fn run_in_turn(
    turn: Arc<Mutex<()>>,
    restore: Restore,
    upload: Streaming<RestoreRequest>,
    audit_line: AuditLine,
) -> Result<(), Status> {
    let _turn = turn.lock().await;
    let result = environment::spawn_blocking(move || restore.run(upload)).await.map_err(internal)?;
    let audit_line = if let Ok(detail) = &result { audit_line.with_detail(detail) } else { audit_line };
    audit_line.finish_call(result).map(drop)
}

/// Reports the progress of a restore to its caller.
struct ProgressWatcher {
    /// `None` once the result of the task has been reported.
    task: Option<BoxFuture<'static, Result<Result<(), Status>, JoinError>>>,
    latest: watch::Receiver<RestoreProgress>,
}

impl ProgressWatcher {
    /// Waits for [`PROGRESS_INTERVAL`] or the end of the task, and returns the latest progress or the task's error.
    async fn next_message(&mut self) -> Option<Result<RestoreProgress, Status>> {
        let task = self.task.as_mut()?;
        let Ok(joined) = tokio::time::timeout(PROGRESS_INTERVAL, task).await else {
            return Some(Ok(*self.latest.borrow()));
        };
        self.task = None;
        match joined {
            Ok(Ok(())) => Some(Ok(*self.latest.borrow())),
            Ok(Err(status)) => Some(Err(status)),
            Err(join_error) => Some(Err(internal(join_error))),
        }
    }
}

/// Returns a finding while the last restore is unfinished.
pub(crate) fn finding(context: &Context) -> Option<Finding> {
    let published = &context.state.published;
    let restore = published.view.load().status().restore.filter(|restore| !restore.is_finished)?;
    let idle_seconds = published.now_us().saturating_sub(restore.updated_us) / 1_000_000;
    let problem = format!(
        "a restore is unfinished: it has added {} entries, and last wrote {idle_seconds} s ago",
        restore.entries
    );
    let fix = "if it was interrupted, run `prefixd ctl restore` again";
    Some(Finding::new(Severity::Degraded, codes::RESTORE_UNFINISHED, problem, fix).public())
}

/// One restore. All its methods block. They fail with a [`Status`], because errors of the upload arrive in that form,
/// and every error goes straight to the caller.
struct Restore {
    context: Arc<Context>,
    write: Arc<WritePath>,
    runtime: Handle,
    progress: watch::Sender<RestoreProgress>,
}

/// The reason why this cluster can't restore a valid backup.
#[derive(Debug, thiserror::Error)]
enum PreconditionError {
    #[error("the backup is too large: it has {entries} entries, and --max-index-entries is {max_entries}")]
    TooManyEntries { entries: u64, max_entries: NonZeroU64 },
    #[error(
        "the backup is too large: it needs at least {min_bytes} bytes, and the index may take {max_bytes}; give all \
         nodes more memory, or raise --max-index-bytes"
    )]
    TooLittleMemory { min_bytes: u64, max_bytes: NonZeroU64 },
}

/// A backup that has arrived.
struct Received {
    file: File,
    /// False for a dry run. The last part of the upload decides.
    is_confirmed: bool,
}

/// The settings, registrations and sizes in a backup, which are collected while it is verified.
#[derive(Default)]
struct BackupSummary {
    expiry: Expiry,
    templates: BTreeMap<TemplateId, String>,
    overrides: EngineOverrides,
    /// The rows of each record of registrations.
    engines: Vec<Vec<(RegisteredEngine, EngineState)>>,
    /// Memory limit of the index in the backup's cluster.
    max_bytes: Option<NonZeroU64>,
    /// Total size of the hashes of all entries.
    hash_bytes: u64,
}

impl BackupSummary {
    fn push(&mut self, record: SnapshotRecord) {
        self.expiry.push(&record);
        match record {
            SnapshotRecord::Header(header) => self.max_bytes = NonZeroU64::new(header.meta.max_bytes),
            SnapshotRecord::Templates(rows) => self.templates.extend(rows.into_iter().map(|row| (row.id, row.text))),
            SnapshotRecord::EngineOverrides(overrides) => self.overrides = overrides,
            SnapshotRecord::Engines(rows) => self.engines.push(rows),
            SnapshotRecord::Entries(page) => {
                self.hash_bytes += page.hashes.iter().map(|hash| hash.len() as u64).sum::<u64>()
            }
            SnapshotRecord::Policies(_)
            | SnapshotRecord::Quotas(_)
            | SnapshotRecord::Sessions(_)
            | SnapshotRecord::Stats(_)
            | SnapshotRecord::EntryWeights(_)
            | SnapshotRecord::Restore(_) => {}
        }
    }

    /// Estimates the minimum size of an index that holds the given number of the backup's entries.
    fn min_index_bytes(&self, header: &BackupHeader, entries: u64) -> u64 {
        let all_entries = (header.entries + header.dead_entries).max(1);
        let prefixes = (header.prefixes as f64 * entries as f64 / all_entries as f64) as u64;
        let mean_hash_bytes = self.hash_bytes / all_entries;
        prefixes.saturating_mul(MIN_PREFIX_BYTES + mean_hash_bytes)
    }
}

impl Restore {
    /// Receives, verifies and restores the backup. Returns a description for the audit log.
    fn run(&self, upload: Streaming<RestoreRequest>) -> Result<String, Status> {
        let Received { file, is_confirmed } = self.receive(upload)?;
        // The sweep proves that the cluster accepts writes, and brings this node's state and clock up to date.
        self.propose(Command::Sweep).map_err(note_unchanged)?;
        let (header, backup) = self.verify(&file).map_err(invalid_file)?;
        self.check_cluster(&header, &backup)
            .map_err(|error| note_unchanged(Status::failed_precondition(error.to_string())))?;
        let plan = self.plan(&header, &backup);
        self.progress.send_modify(|progress| progress.plan = Some(plan));
        if !is_confirmed {
            return Ok("dry run".into());
        }
        self.propose_all(&file, &header, &backup).map_err(|status| {
            Status::aborted(format!(
                "the restore was interrupted: {}; run it again, unless another restore replaces it",
                status.message()
            ))
        })?;
        self.progress.send_modify(|progress| progress.finished = true);
        Ok(format!("log index {} of cluster {:032x}", header.last.index, header.cluster_id))
    }

    /// Waits for a future, unless the node stops.
    fn wait<T>(&self, future: impl Future<Output = T>) -> Result<T, Status> {
        let output = self.runtime.block_on(self.context.stopping.run_until_cancelled(future));
        output.ok_or_else(|| Status::unavailable("this node is stopping"))
    }

    fn view(&self) -> Arc<View> {
        self.context.state.published.view.load_full()
    }

    fn propose(&self, command: Command) -> Result<(), Status> {
        self.wait(self.write.propose(command, None))??;
        Ok(())
    }

    /// Writes the upload into a temporary file.
    fn receive(&self, mut upload: Streaming<RestoreRequest>) -> Result<Received, Status> {
        let dir = &self.context.config.data_dir;
        let mut file = unlinked_file(&dir.join(SPOOL_NAME))?;
        let mut is_confirmed = false;
        let mut is_header_checked = false;
        while let Some(part) = self.next_part(&mut upload)? {
            if disk_free_bytes(dir)? < headroom_bytes(&self.context) {
                let why = format!("the backup is too large for the free space in {}", dir.display());
                return Err(note_unchanged(Status::failed_precondition(why)));
            }
            file.write_all(&part.data)?;
            if !is_header_checked && file.stream_position()? > HEADER_CHECK_BYTES {
                read_from_start(&file).map_err(invalid_file)?;
                file.seek(SeekFrom::End(0))?;
                is_header_checked = true;
            }
            is_confirmed = part.confirmed;
            self.progress.send_modify(|progress| progress.received_bytes += part.data.len() as u64);
        }
        Ok(Received { file, is_confirmed })
    }

    fn next_part(&self, upload: &mut Streaming<RestoreRequest>) -> Result<Option<RestoreRequest>, Status> {
        match self.wait(tokio::time::timeout(MAX_STALL, upload.message()))? {
            Ok(part) => part,
            Err(_) => Err(note_unchanged(Status::aborted(format!("no data has arrived for {MAX_STALL:?}")))),
        }
    }

    fn verify(&self, file: &File) -> Result<(BackupHeader, BackupSummary), RestoreError> {
        let published = &self.context.state.published;
        // Policies that come from another source, such as Kubernetes, are not restored.
        let keeps_policies = self.context.config.policy_source.check_push().is_err();
        let kept_policies = keeps_policies.then(|| self.view().policies());
        let expiry = Expiry::in_cluster(published.now_us(), published.summary().meta.default_ttl_us, kept_policies);
        let mut backup = BackupSummary { expiry, ..BackupSummary::default() };
        let contents = verify_records(read_from_start(file)?, Path::new(SHOWN_NAME), |record| backup.push(record))?;
        Ok((contents.header, backup))
    }

    /// Checks that all nodes have room for the entries.
    fn check_cluster(&self, header: &BackupHeader, backup: &BackupSummary) -> Result<(), PreconditionError> {
        let summary = self.context.state.published.summary();
        // The leader of a new cluster may not have proposed its limits yet.
        let meta = if summary.meta_was_set { &summary.meta } else { &self.context.config.meta };
        let entries = header.entries.saturating_sub(backup.expiry.age().expired_entries);
        // In the flags and the log, a limit of 0 means no limit.
        if let Some(max_entries) = NonZeroU64::new(self.context.config.meta.max_entries)
            && entries > max_entries.get()
        {
            return Err(PreconditionError::TooManyEntries { entries, max_entries });
        }
        let Some(max_bytes) = NonZeroU64::new(meta.max_bytes) else { return Ok(()) };
        let min_bytes = backup.min_index_bytes(header, entries);
        // The estimate doesn't apply if the same entries have already fitted under an equal or lower limit.
        let has_fitted_before = backup.max_bytes.is_some_and(|limit| limit <= max_bytes);
        if min_bytes > max_bytes.get() && !has_fitted_before {
            return Err(PreconditionError::TooLittleMemory { min_bytes, max_bytes });
        }
        Ok(())
    }

    /// Describes the backup and the current state.
    fn plan(&self, header: &BackupHeader, backup: &BackupSummary) -> RestorePlan {
        let view = self.view();
        let backup_age = backup.expiry.age();
        RestorePlan {
            current: Some(counts(view.status().totals.entries, &view.policies(), view.templates().len())),
            backup: Some(counts(header.entries, &backup.expiry.backup_policies, backup.templates.len())),
            age_us: backup_age.age_us,
            expired_entries: backup_age.expired_entries,
            keeps_policies: backup.expiry.kept_policies.is_some(),
        }
    }

    /// Proposes the content of the backup, one record at a time.
    fn propose_all(&self, file: &File, header: &BackupHeader, backup: &BackupSummary) -> Result<(), Status> {
        let id = random();
        let previous = self.view().status().restore.map(|last| last.id);
        self.propose_step(RestoreStep { id, number: 0, action: RestoreAction::Begin { previous } })?;
        self.propose_settings(backup)?;
        let has_unexpired_entries = backup.expiry.age().expired_entries < header.entries;
        let mut number = 0;
        let mut propose = |action| {
            number += 1;
            self.propose_step(RestoreStep { id, number, action })
        };
        // An engine's entries need its registration, which may come after them in the file.
        for rows in &backup.engines {
            let is_current = |id: &ReplicaId| !backup.expiry.is_too_old_for(&id.tenant);
            let current = rows.iter().filter(|(engine, _)| is_current(&engine.registration.id));
            propose(RestoreAction::Engines(current.cloned().collect()))?;
        }
        let mut reader = read_from_start(file).map_err(internal)?;
        while let Some(bytes) = reader.next_record().map_err(internal)? {
            match decode_record(bytes).map_err(internal)? {
                SnapshotRecord::Stats(rows) => propose(RestoreAction::Stats(rows))?,
                SnapshotRecord::Entries(page) if has_unexpired_entries => {
                    self.progress.send_modify(|progress| progress.processed_entries += page.hashes.len() as u64);
                    propose(RestoreAction::Entries(page))?;
                }
                // All entries have expired.
                SnapshotRecord::Entries(_) => {}
                // These were proposed from the summary.
                SnapshotRecord::Policies(_)
                | SnapshotRecord::Quotas(_)
                | SnapshotRecord::Engines(_)
                | SnapshotRecord::Templates(_)
                | SnapshotRecord::EngineOverrides(_) => {}
                // The running cluster keeps its own.
                SnapshotRecord::Header(_)
                | SnapshotRecord::Sessions(_)
                | SnapshotRecord::EntryWeights(_)
                | SnapshotRecord::Restore(_) => {}
            }
        }
        propose(RestoreAction::End)
    }

    /// Commits a step. Fails if another restore has replaced this one.
    fn propose_step(&self, step: RestoreStep) -> Result<(), Status> {
        let id = step.id;
        self.propose(Command::Restore(Box::new(step)))?;
        let Some(state) = self.view().status().restore.filter(|state| state.id == id) else {
            return Err(Status::aborted("another restore has begun"));
        };
        self.progress.send_modify(|progress| progress.restored_entries = state.entries);
        Ok(())
    }

    /// Replaces the policies, the templates and the engine overrides.
    fn propose_settings(&self, backup: &BackupSummary) -> Result<(), Status> {
        if backup.expiry.kept_policies.is_none() {
            self.propose(Command::SetPolicy(backup.expiry.backup_policies.clone()))?;
        }
        let templates = self.view().templates();
        for template in templates.iter().filter(|template| !backup.templates.contains_key(&template.id)) {
            self.propose(Command::ChangeTemplate(TemplateChange { id: template.id.clone(), text: None }))?;
        }
        for (id, text) in &backup.templates {
            self.propose(Command::ChangeTemplate(TemplateChange { id: id.clone(), text: Some(text.clone()) }))?;
        }
        let current = self.view().engine_overrides();
        if current.rows != backup.overrides.rows {
            let rows = backup.overrides.rows.clone();
            self.propose(Command::SetEngineOverrides(EngineOverrides { revision: current.revision + 1, rows }))?;
        }
        Ok(())
    }
}

fn counts(entries: u64, set: &PolicySet, templates: usize) -> Counts {
    Counts {
        entries,
        policies: set.policies.len() as u64,
        quotas: set.quotas.len() as u64,
        templates: templates as u64,
    }
}

/// Rewinds the file, and reads and checks its header.
fn read_from_start(mut file: &File) -> Result<BackupReader<BufReader<&File>>, RestoreError> {
    let name = Path::new(SHOWN_NAME);
    file.rewind()?;
    let reader = BackupReader::new(BufReader::new(file), name)?;
    check_feature_level(name, reader.header())?;
    Ok(reader)
}

fn internal(error: impl std::error::Error) -> Status {
    Status::internal(error.to_string())
}

fn invalid_file(error: RestoreError) -> Status {
    note_unchanged(Status::invalid_argument(error.to_string()))
}

/// Adds to an error that the cluster is unchanged.
fn note_unchanged(status: Status) -> Status {
    Status::new(status.code(), format!("{}; nothing was changed", status.message()))
}
