//! The thread that owns the index. Its *jobs* apply log entries, install a snapshot, or read a snapshot in short
//! [*slices*](super::snapshot_pace), between which other jobs can run.
//!
//! After each change it publishes the state, so lookups never wait for the thread. Listings and measurements are jobs
//! too, because they must be consistent with one log index.
//!
//! The thread outlives a restart of Raft within the process. Each run of Raft is called an *instance*.

use crate::config::Limits;
use crate::entry_codec;
use crate::environment::{self, MonotonicClock};
use crate::invariants;
use crate::runtime::panic_message;
use crate::state::change_history::ChangeHistory;
use crate::state::cluster_clock::ClusterClock;
use crate::state::dropped_reports::{DropCause, Producer};
use crate::state::published::{Published, StateDigest, StateSummary};
use crate::state::snapshot_pace::{MAX_WAIT_FOR_SLICE, SnapshotPace};
use crate::types::{Entry, Membership, Payload, Proposal, Reply, SnapshotMeta, log_pos};
use arc_swap::ArcSwap;
use futures::FutureExt;
use parking_lot::Mutex;
use prefixd_index::command::Command;
use prefixd_index::shares::{EntryWeights, TenantMemory};
use prefixd_index::{
    Applied, BatchOutcome, EvictionCounts, Index, IndexStatus, Listing, ListingPage, SnapshotInfo, SnapshotRecord,
    SnapshotSlice, Totals,
};
use prefixd_storage::{CodecError, LogPos};
use std::collections::VecDeque;
use std::io;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::{mpsc, oneshot, watch};

/// Jobs that may wait for the thread.
const QUEUE_JOBS: usize = 64;
/// Fixed cost of replaying a log entry, expressed as a size. It is added to [`StateSummary::applied_bytes`].
const ENTRY_OVERHEAD_BYTES: u64 = 1_024;
/// Maximum number of tenants with their own count of evictions by quota.
const MAX_COUNTED_TENANTS: usize = 10_000;
/// The name under which all further tenants are counted. No valid tenant has it.
const OTHER_TENANTS: &str = "";

/// Point of the log at which a snapshot was begun, with the state's digest and sizes.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotPoint {
    /// Identifies the snapshot to the thread; `None` if the thread doesn't own the index.
    id: Option<u64>,
    /// The last log entry that the snapshot includes.
    pub(crate) at: Option<LogPos>,
    /// The log entry that set `membership`.
    pub(crate) membership_at: Option<LogPos>,
    pub(crate) membership: Membership,
    pub(crate) digest: u128,
    pub(crate) time_us: u64,
    pub(crate) totals: Totals,
    pub(crate) feature_level: u32,
}

impl SnapshotPoint {
    /// Begins a snapshot of an index that isn't owned by the thread, with the given log position and membership.
    pub(crate) fn of_index(index: &mut Index, at: LogPos, membership: Membership) -> Self {
        let SnapshotInfo { digest, time_us, totals } = index.begin_snapshot();
        let feature_level = index.meta().feature_level;
        Self { id: None, at: Some(at), membership_at: Some(at), membership, digest, time_us, totals, feature_level }
    }
}

/// Records of a snapshot in progress.
pub(crate) struct TimedSlice {
    pub(crate) records: Vec<SnapshotRecord>,
    pub(crate) done: bool,
    /// Index entries that the snapshot has read so far, rounded up to whole slices.
    pub(crate) read_entries: u64,
    /// Longest time so far that this snapshot has blocked the thread.
    pub(crate) longest_blocked_us: u64,
}

/// Error of a snapshot in progress.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SliceError {
    /// Another snapshot was begun, a received snapshot was installed, or log entries have waited too long for a slice.
    #[error("the snapshot was aborted")]
    Aborted,
    #[error("the apply thread has ended")]
    ThreadEnded,
}

#[derive(Debug, thiserror::Error)]
#[error(
    "log entry {index} can't be decoded by this release ({}): {source}. Start a newer release; a node never skips an \
     entry",
    env!("CARGO_PKG_VERSION")
)]
struct UndecodableCommand {
    index: u64,
    source: CodecError,
}

/// State that the thread starts with or gets from a snapshot.
pub(crate) struct AppliedState {
    pub(crate) index: Index,
    pub(crate) applied: Option<LogPos>,
    pub(crate) membership_at: Option<LogPos>,
    pub(crate) membership: Membership,
}

impl AppliedState {
    /// The state of a loaded snapshot.
    pub(crate) fn from_snapshot(index: Index, meta: &SnapshotMeta) -> Self {
        Self {
            index,
            applied: meta.last_log_id.as_ref().map(log_pos),
            membership_at: meta.last_membership.log_id().as_ref().map(log_pos),
            membership: meta.last_membership.membership().clone(),
        }
    }

    /// The state of a new node.
    pub(crate) fn empty(hash_seed: u64) -> Self {
        Self { index: Index::new(hash_seed), applied: None, membership_at: None, membership: Membership::default() }
    }
}

/// Loads the state of a snapshot.
type LoadState = Box<dyn FnOnce() -> io::Result<AppliedState> + Send>;

/// Work for the thread. The method of [`ApplyHandle`] with the same name describes each job.
enum Job {
    Apply { entries: VecDeque<Entry>, reply: oneshot::Sender<io::Result<PartlyApplied>> },
    BeginSnapshot { reply: oneshot::Sender<SnapshotPoint> },
    BeginSnapshotIfIdle { reply: oneshot::Sender<Option<SnapshotPoint>> },
    NextSlice { id: u64, reply: oneshot::Sender<Result<TimedSlice, SliceError>> },
    EndSnapshot { id: u64 },
    Install { load: LoadState, reply: oneshot::Sender<io::Result<()>> },
    List { listing: Box<Listing>, max_entries: usize, reply: oneshot::Sender<ListingPage> },
    Measure { reply: oneshot::Sender<Measurement> },
    MakeRoomForIndex { reply: oneshot::Sender<()> },
}

/// The result of [`Job::Apply`].
struct PartlyApplied {
    replies: Vec<Reply>,
    /// The entries that must wait, because the snapshot in progress lags.
    rest: VecDeque<Entry>,
    /// Id of the snapshot in progress.
    snapshot_id: Option<u64>,
}

/// The memory of the index and of its tenants, at one log index.
pub(crate) struct Measurement {
    pub(crate) status: IndexStatus,
    pub(crate) tenants: Vec<TenantMemory>,
    /// The weights that are in force.
    pub(crate) weights: EntryWeights,
}

/// Handle to the apply thread.
#[derive(Clone)]
pub(crate) struct ApplyHandle {
    jobs: mpsc::Sender<Job>,
    pub(crate) published: Arc<Published>,
    /// True once the Raft instance that this handle belongs to has ended. Each of its tasks holds a clone: when
    /// none is left, nothing of it can touch the index.
    pub(crate) instance_stopped: watch::Receiver<bool>,
}

fn thread_ended() -> io::Error {
    io::Error::other("the apply thread has ended")
}

impl ApplyHandle {
    /// Starts the thread. If it panics, `on_panic` is called with a message for the operator.
    pub(crate) fn start(
        state: AppliedState,
        limits: &Limits,
        on_panic: impl FnOnce(String) + Send + 'static,
    ) -> io::Result<Self> {
        let published = Arc::new(Published {
            view: ArcSwap::from_pointee(state.index.view()),
            clock: ClusterClock::default(),
            monotonic: MonotonicClock::start(),
            applied: watch::Sender::new(state.applied.map_or(0, |pos| pos.index)),
            snapshot_progress: watch::Sender::new(None),
            summary: Mutex::default(),
            digests: Mutex::default(),
            audits: Mutex::default(),
            changes: ChangeHistory::new(limits.change_history_bytes()),
            load: Mutex::default(),
            costs: Mutex::default(),
            dropped_reports: Mutex::default(),
            counts_evictions: AtomicBool::new(true),
        });
        let (jobs, queue) = mpsc::channel(QUEUE_JOBS);
        // Publish the state before anything can read it. Raft asks at once for the applied index, and would apply the
        // whole log again if it were 0.
        let thread = ApplyThread::new(state, limits, published.clone(), queue);
        environment::spawn_thread("prefixd-index", async move {
            if let Err(panic) = AssertUnwindSafe(thread.run()).catch_unwind().await {
                on_panic(format!("the apply thread panicked: {}", panic_message(&*panic)));
            }
        })?;
        Ok(Self { jobs, published, instance_stopped: watch::Sender::new(false).subscribe() })
    }

    /// Assigns this handle and its future clones to a new Raft instance. Returns the sender of
    /// [`Self::instance_stopped`], which is closed once all of these handles are dropped.
    pub(crate) fn begin_instance(&mut self) -> watch::Sender<bool> {
        let stop_signal = watch::Sender::new(false);
        self.instance_stopped = stop_signal.subscribe();
        stop_signal
    }

    /// Sends a job to the thread, and waits for its reply.
    async fn call<T>(&self, job: impl FnOnce(oneshot::Sender<T>) -> Job) -> io::Result<T> {
        let (reply, receive) = oneshot::channel();
        self.jobs.send(job(reply)).await.map_err(|_| thread_ended())?;
        receive.await.map_err(|_| thread_ended())
    }

    /// Applies committed log entries in order and returns one reply for each. Waits while a snapshot lags.
    pub(crate) async fn apply(&self, entries: Vec<Entry>) -> io::Result<Vec<Reply>> {
        let mut entries = VecDeque::from(entries);
        let mut replies = Vec::new();
        loop {
            let mut snapshot_progress = self.published.snapshot_progress.subscribe();
            let mut applied = self.call(|reply| Job::Apply { entries, reply }).await??;
            replies.append(&mut applied.replies);
            entries = applied.rest;
            if entries.is_empty() {
                return Ok(replies);
            }
            let has_stalled = tokio::time::timeout(MAX_WAIT_FOR_SLICE, snapshot_progress.changed()).await.is_err();
            if has_stalled && let Some(id) = applied.snapshot_id {
                tracing::warn!("aborting a snapshot that has written nothing for {MAX_WAIT_FOR_SLICE:?}");
                self.jobs.send(Job::EndSnapshot { id }).await.map_err(|_| thread_ended())?;
            }
        }
    }

    /// Begins a snapshot of the state after all jobs sent so far, and aborts one that is in progress. The caller
    /// must read its slices without a pause, or end it.
    pub(crate) async fn begin_snapshot(&self) -> io::Result<SnapshotPoint> {
        self.call(|reply| Job::BeginSnapshot { reply }).await
    }

    /// Begins a snapshot unless one is in progress.
    pub(crate) async fn begin_snapshot_if_idle(&self) -> io::Result<Option<SnapshotPoint>> {
        self.call(|reply| Job::BeginSnapshotIfIdle { reply }).await
    }

    /// Returns the next records of a snapshot. Blocking.
    pub(crate) fn next_slice(&self, point: &SnapshotPoint) -> Result<TimedSlice, SliceError> {
        let id = point.id.ok_or(SliceError::Aborted)?;
        let slice = self.call(|reply| Job::NextSlice { id, reply });
        environment::block_on(slice).map_err(|_| SliceError::ThreadEnded)?
    }

    /// Ends a snapshot, complete or not.
    pub(crate) async fn end_snapshot(&self, point: &SnapshotPoint) {
        let Some(id) = point.id else { return };
        // If the thread has ended there is nothing to do.
        _ = self.jobs.send(Job::EndSnapshot { id }).await;
    }

    /// Reads the next page of a listing, after all jobs sent so far.
    pub(crate) async fn list(&self, listing: Listing, max_entries: usize) -> io::Result<ListingPage> {
        self.call(|reply| Job::List { listing: Box::new(listing), max_entries, reply }).await
    }

    /// Measures the index after all jobs sent so far.
    pub(crate) async fn measure(&self) -> io::Result<Measurement> {
        self.call(|reply| Job::Measure { reply }).await
    }

    /// Frees the index unless the memory has room for a second index, which the caller is about to load. Raft must have
    /// stopped.
    pub(crate) async fn make_room_for_index(&self) {
        // If the thread has ended there is nothing to do.
        _ = self.call(|reply| Job::MakeRoomForIndex { reply }).await;
    }

    /// Replaces the whole state by the result of `load`, which runs on the apply thread. After an error, the thread may
    /// have ended.
    pub(crate) async fn install(
        &self,
        load: impl FnOnce() -> io::Result<AppliedState> + Send + 'static,
    ) -> io::Result<()> {
        self.call(|reply| Job::Install { load: Box::new(load), reply }).await?
    }
}

/// Number of index entries that a command removed.
fn removed_entries(applied: &Applied) -> u64 {
    let evictions = &applied.evictions;
    let over_quota: u64 = evictions.over_quota.values().sum();
    evictions.lru_cap + evictions.lfu_cap + evictions.lru_ttl + evictions.lfu_ttl + over_quota + applied.purged
}

/// State of the apply thread.
struct ApplyThread {
    state: AppliedState,
    published: Arc<Published>,
    /// Holds the counters of the summary. [`ApplyThread::publish`] fills in its other fields.
    counters: StateSummary,
    /// Id of the snapshot in progress.
    snapshot_id: Option<u64>,
    last_snapshot_id: u64,
    snapshot_pace: SnapshotPace,
    /// See [`Limits::snapshot_lag_bytes`].
    max_snapshot_lag_bytes: usize,
    /// Longest time for which the current snapshot has blocked this thread.
    longest_blocked_us: u64,
    /// See [`Limits::max_kept_index_bytes`].
    max_kept_index_bytes: u64,
    queue: mpsc::Receiver<Job>,
}

impl ApplyThread {
    fn new(state: AppliedState, limits: &Limits, published: Arc<Published>, queue: mpsc::Receiver<Job>) -> Self {
        let counters = StateSummary { meta_was_set: state.applied.is_some(), ..StateSummary::default() };
        let thread = Self {
            state,
            published,
            counters,
            snapshot_id: None,
            last_snapshot_id: 0,
            snapshot_pace: SnapshotPace::default(),
            max_snapshot_lag_bytes: limits.snapshot_lag_bytes,
            longest_blocked_us: 0,
            max_kept_index_bytes: limits.max_kept_index_bytes(),
            queue,
        };
        thread.reset_history();
        thread.publish();
        thread
    }

    async fn run(mut self) {
        while let Some(job) = self.queue.recv().await {
            let has_entries = matches!(job, Job::Apply { .. });
            let began_us = self.published.mono_us();
            self.handle_job(job);
            let ended_us = self.published.mono_us();
            let mut load = self.published.load.lock();
            if has_entries {
                load.record_entries(began_us, ended_us);
            } else {
                load.record_other(began_us, ended_us);
            }
        }
    }

    fn handle_job(&mut self, job: Job) {
        // A reply fails if the caller has given up. That matters only for a snapshot, which nobody else would end.
        match job {
            Job::Apply { entries, reply } => _ = reply.send(self.apply(entries)),
            Job::BeginSnapshot { reply } => {
                if let Err(_abandoned) = reply.send(self.begin_snapshot()) {
                    self.end_snapshot();
                }
            }
            Job::BeginSnapshotIfIdle { reply } => {
                let point = self.snapshot_id.is_none().then(|| self.begin_snapshot());
                if let Err(Some(_abandoned)) = reply.send(point) {
                    self.end_snapshot();
                }
            }
            Job::NextSlice { id, reply } => _ = reply.send(self.next_slice(id)),
            Job::EndSnapshot { id } => {
                if self.snapshot_id == Some(id) {
                    self.end_snapshot();
                }
            }
            Job::Install { load, reply } => _ = reply.send(self.install(load)),
            Job::List { listing, max_entries, reply } => _ = reply.send(self.state.index.list(*listing, max_entries)),
            Job::Measure { reply } => _ = reply.send(self.measure()),
            Job::MakeRoomForIndex { reply } => {
                if !self.has_room_for_second_index() {
                    self.drop_state();
                }
                _ = reply.send(());
            }
        }
    }

    fn measure(&self) -> Measurement {
        let index = &self.state.index;
        Measurement {
            status: index.view().status(),
            tenants: index.tenant_memory(),
            weights: index.entry_weights().clone(),
        }
    }

    fn does_snapshot_lag(&self) -> bool {
        let lag_bytes = self.snapshot_pace.lag_bytes(self.state.index.preimage_bytes());
        self.snapshot_id.is_some() && lag_bytes > self.max_snapshot_lag_bytes
    }

    fn apply(&mut self, mut entries: VecDeque<Entry>) -> io::Result<PartlyApplied> {
        let mut replies = Vec::with_capacity(entries.len());
        while !self.does_snapshot_lag()
            && let Some(entry) = entries.pop_front()
        {
            let pos = log_pos(&entry.log_id);
            invariants::assert_applied_in_order(self.state.applied, pos);
            let reply = match entry.payload {
                Payload::Blank => Reply::default(),
                Payload::Membership(membership) => {
                    self.state.membership = membership;
                    self.state.membership_at = Some(pos);
                    Reply::default()
                }
                Payload::Normal(proposal) => self.apply_command(pos, &proposal)?,
            };
            replies.push(reply);
            self.state.applied = Some(pos);
            self.remember_digest(pos.index);
        }
        self.publish();
        Ok(PartlyApplied { replies, rest: entries, snapshot_id: self.snapshot_id })
    }

    fn apply_command(&mut self, pos: LogPos, proposal: &Proposal) -> io::Result<Reply> {
        let stamped = entry_codec::decode_command(&proposal.0)
            .map_err(|source| io::Error::other(UndecodableCommand { index: pos.index, source }))?;
        let began_us = self.published.mono_us();
        let time_before_us = self.state.index.time_us();
        let applied = self.state.index.apply(pos.index, &stamped);
        debug_assert!(self.state.index.time_us() >= time_before_us, "{pos:?} has moved the cluster time back");
        self.counters.applied_bytes += proposal.0.len() as u64 + ENTRY_OVERHEAD_BYTES;
        self.snapshot_pace.record_applied(proposal.0.len() + ENTRY_OVERHEAD_BYTES as usize);
        self.published.changes.push(pos.index, self.state.index.take_changes());
        match &stamped.command {
            Command::Audit => self.published.push_audit(pos.index, self.state.index.digest()),
            Command::Deltas(batches) => self.published.costs.lock().record(batches, began_us, self.published.mono_us()),
            Command::Sweep => self.counters.sweeps += 1,
            Command::ClusterMeta(_) => self.counters.meta_was_set = true,
            _ => {}
        }
        self.update_counters(&applied);
        Ok(Reply { removed: removed_entries(&applied), wants_sweep: self.state.index.wants_sweep() })
    }

    fn update_counters(&mut self, applied: &Applied) {
        let duplicates = applied.batches.iter().filter(|batch| **batch == BatchOutcome::Duplicate).count();
        self.counters.duplicate_batches += duplicates as u64;
        self.counters.refused_updates += applied.refused;
        for (id, &count) in &applied.over_replica_limit {
            let producer = Producer::new(&id.tenant, &id.model, &id.replica, None);
            let time_us = self.state.index.time_us();
            self.published.dropped_reports.lock().record(producer, DropCause::ReplicaLimit, count, time_us);
        }
        self.counters.stale_reports += applied.stale_reports;
        if self.published.counts_evictions.load(Ordering::Relaxed) {
            self.count_evictions(&applied.evictions);
        }
    }

    fn count_evictions(&mut self, new: &EvictionCounts) {
        let evictions = &mut self.counters.evictions;
        evictions.lru_cap += new.lru_cap;
        evictions.lfu_cap += new.lfu_cap;
        evictions.lru_ttl += new.lru_ttl;
        evictions.lfu_ttl += new.lfu_ttl;
        for (tenant, prefixes) in &new.over_quota {
            let has_own_count =
                evictions.over_quota.len() < MAX_COUNTED_TENANTS || evictions.over_quota.contains_key(tenant);
            let tenant = if has_own_count { tenant.clone() } else { OTHER_TENANTS.to_owned() };
            *evictions.over_quota.entry(tenant).or_default() += prefixes;
        }
    }

    /// Restarts the published digests and changes at the last applied log entry.
    fn reset_history(&self) {
        self.published.digests.lock().clear();
        self.published.audits.lock().clear();
        if let Some(pos) = self.state.applied {
            self.remember_digest(pos.index);
            self.published.changes.reset(pos.index);
        }
    }

    fn remember_digest(&self, log_index: u64) {
        self.published.push_digest(StateDigest { index: log_index, digest: self.state.index.digest() });
    }

    fn begin_snapshot(&mut self) -> SnapshotPoint {
        let began_us = self.published.mono_us();
        let info = self.state.index.begin_snapshot();
        self.last_snapshot_id += 1;
        self.snapshot_id = Some(self.last_snapshot_id);
        self.snapshot_pace = SnapshotPace::default();
        self.published.snapshot_progress.send_replace(Some(0));
        self.longest_blocked_us = self.published.mono_us().saturating_sub(began_us);
        SnapshotPoint {
            id: self.snapshot_id,
            at: self.state.applied,
            membership_at: self.state.membership_at,
            membership: self.state.membership.clone(),
            digest: info.digest,
            time_us: info.time_us,
            totals: info.totals,
            feature_level: self.state.index.meta().feature_level,
        }
    }

    fn next_slice(&mut self, id: u64) -> Result<TimedSlice, SliceError> {
        if self.snapshot_id != Some(id) {
            return Err(SliceError::Aborted);
        }
        let began_us = self.published.mono_us();
        let max_entries = self.snapshot_pace.begin_slice(self.state.index.preimage_bytes());
        let slice = self.state.index.snapshot_slice(max_entries);
        self.longest_blocked_us = self.longest_blocked_us.max(self.published.mono_us().saturating_sub(began_us));
        if slice.as_ref().is_ok_and(|slice| !slice.done) {
            self.published.snapshot_progress.send_replace(Some(self.snapshot_pace.read_entries));
        } else {
            self.end_snapshot();
        }
        let SnapshotSlice { records, done } = slice.map_err(|_| SliceError::Aborted)?;
        let read_entries = self.snapshot_pace.read_entries;
        Ok(TimedSlice { records, done, read_entries, longest_blocked_us: self.longest_blocked_us })
    }

    fn end_snapshot(&mut self) {
        self.state.index.abort_snapshot();
        self.snapshot_id = None;
        self.published.snapshot_progress.send_replace(None);
    }

    fn has_room_for_second_index(&self) -> bool {
        self.state.index.view().status().bytes <= self.max_kept_index_bytes
    }

    /// Frees the index before another one is loaded. Lookups find no entries in the meantime.
    fn drop_state(&mut self) {
        tracing::info!("dropping the outdated entries to make room for a snapshot");
        self.published.view.store(Arc::new(self.state.index.view_without_entries()));
        // Nothing is applied to this placeholder, so any hash seed will do.
        self.state = AppliedState::empty(0);
    }

    /// Frees the index, and then loads its replacement.
    fn load_in_place(&mut self, load: LoadState) -> io::Result<AppliedState> {
        self.drop_state();
        let loaded = load();
        if loaded.is_err() {
            // The state is lost, so no further job may run. Dropping the queued jobs fails their callers.
            self.queue.close();
            while self.queue.blocking_recv().is_some() {}
        }
        loaded
    }

    fn install(&mut self, load: LoadState) -> io::Result<()> {
        let applied_before = self.state.applied;
        self.state = if self.has_room_for_second_index() { load()? } else { self.load_in_place(load)? };
        invariants::assert_snapshot_undoes_nothing(applied_before, self.state.applied);
        self.snapshot_id = None;
        self.published.snapshot_progress.send_replace(None);
        self.counters.meta_was_set = true;
        self.reset_history();
        self.published.view.store(Arc::new(self.state.index.view()));
        self.publish();
        Ok(())
    }

    fn publish(&self) {
        let index = &self.state.index;
        self.published.clock.record_applied(index.time_us(), self.published.mono_us());
        *self.published.summary.lock() = StateSummary {
            applied: self.state.applied,
            membership_at: self.state.membership_at,
            membership: self.state.membership.clone(),
            digest: index.digest(),
            totals: index.totals(),
            meta: index.meta().clone(),
            has_weights: !index.entry_weights().0.is_empty(),
            wants_sweep: index.wants_sweep(),
            ..self.counters.clone()
        };
        let applied = self.state.applied.map_or(0, |pos| pos.index);
        self.published.applied.send_if_modified(|seen| std::mem::replace(seen, applied) != applied);
    }
}

#[cfg(test)]
mod tests;
