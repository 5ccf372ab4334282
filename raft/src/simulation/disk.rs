//! The disk of a host: a real data directory, and a simulated device in front of its log.
//!
//! A change of the log is visible at once. Changes become durable in their order, a group at a time, and a power loss
//! keeps a random first part of those that wait. The real log receives the durable changes when the simulated log ends.
//! All other files are written whole or not at all.

use crate::entry_codec;
use crate::simulation::executor::{self, chance, random_in};
use crate::simulation::process::Process;
use crate::simulation::world::{Invariant, PlantedBug, check, count, trace, world};
use crate::types::Membership;
use prefixd_index::command::Command;
use prefixd_storage::log::WITNESS_FILE_NAME;
use prefixd_storage::{
    FailureKind, FaultHook, FileLog, Identity, LogError, LogFile, LogPos, LogRecord, LogState, LogStats, LogStore,
    OnDurable, StorageFailure, Vote, identity_path,
};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep_until};

type SyncResult = oneshot::Receiver<Result<(), LogError>>;

thread_local! {
    /// The sync for which the current blocking call would wait.
    static AWAITED_SYNC: Cell<Option<SyncResult>> = const { Cell::new(None) };
}

pub(super) fn take_awaited_sync() -> Option<SyncResult> {
    AWAITED_SYNC.take()
}

/// What the logs of a run have reported as durable, including the logs that are lost.
#[derive(Default)]
pub(super) struct DurableHistory {
    /// The ids of the disks that have stored each position, and haven't truncated it.
    pub(super) holders: BTreeMap<LogPos, BTreeSet<u64>>,
    /// The memberships that were appended to any log.
    pub(super) memberships: BTreeMap<LogPos, Membership>,
    /// The last vote of each disk.
    votes: BTreeMap<u64, Vote>,
}

/// The faults of a disk.
#[derive(Default)]
pub(super) struct DiskFaults {
    /// True if the file system reports no free space. Writes may still succeed.
    pub(super) is_low: Cell<bool>,
    /// True if writes fail for lack of space. With a quota, the file system still reports free space.
    pub(super) is_full: Cell<bool>,
    pub(super) fails_next_sync: Cell<bool>,
    pub(super) fails_next_read: Cell<bool>,
    /// The time since the start of the run before which no sync ends.
    pub(super) stalled_until: Cell<Duration>,
    /// Time that each sync takes in addition to the usual time.
    pub(super) extra_sync_time: Cell<Duration>,
}

/// The disk of a host. It outlives the host's processes.
pub(super) struct Disk {
    pub(super) dir: PathBuf,
    pub(super) faults: DiskFaults,
    /// The id of the disk whose older copy was put back, if there is one.
    pub(super) rolled_back_id: Cell<Option<u64>>,
    /// The id of the disk whose files were damaged, if there is one.
    damaged_id: Cell<Option<u64>>,
    /// The log that was opened last.
    log: RefCell<Option<Rc<Log>>>,
}

impl Disk {
    pub(super) fn new(dir: PathBuf) -> Self {
        Self {
            dir,
            faults: DiskFaults::default(),
            rolled_back_id: Cell::new(None),
            damaged_id: Cell::new(None),
            log: RefCell::default(),
        }
    }

    /// Reads the identity file; `None` if the disk is empty.
    pub(super) fn identity(&self) -> Option<Identity> {
        Identity::read(&identity_path(&self.dir)).unwrap()
    }

    /// The log that was opened last. It may have ended.
    pub(super) fn log(&self) -> Option<Rc<Log>> {
        self.log.borrow().clone()
    }

    pub(super) fn free_bytes(&self) -> u64 {
        if self.faults.is_low.get() { 0 } else { 1 << 40 }
    }

    /// Fails while the disk is full.
    pub(super) fn check_space(&self) -> io::Result<()> {
        if !self.faults.is_full.get() {
            return Ok(());
        }
        count("write to a full disk", Process::current().host.number, (0, 0));
        Err(io::ErrorKind::StorageFull.into())
    }

    /// Lets no sync end for this long.
    pub(super) fn stall(&self, duration: Duration) {
        self.faults.stalled_until.set(executor::elapsed() + duration);
    }

    /// Draws the time at which a sync ends that begins now.
    pub(super) fn end_of_next_sync(&self) -> Instant {
        let stall = self.faults.stalled_until.get().saturating_sub(executor::elapsed());
        let usual = random_in(Duration::ZERO..=world().parameters.sync * 2);
        Instant::now() + stall + usual + self.faults.extra_sync_time.get()
    }

    /// Loses a random last part of the log's unsynced changes.
    pub(super) fn lose_power(&self) {
        if let Some(log) = self.log() {
            drop(log.end(LogError::Closed));
        }
        self.faults.stalled_until.take();
    }

    /// Copies what would survive a power loss now into the directory `target`.
    pub(super) fn copy_to(&self, target: &Path) {
        if let Some(log) = self.log() {
            log.write_back();
        }
        _ = fs::remove_dir_all(target);
        copy_tree(&self.dir, target);
    }

    /// True if this is the disk `node_id` of the cluster, and has neither been damaged nor replaced by an old copy.
    pub(super) fn is_intact(&self, node_id: u64, cluster_id: u128) -> bool {
        let Some(identity) = self.identity() else { return false };
        let is_spoiled = [self.rolled_back_id.get(), self.damaged_id.get()].contains(&Some(node_id));
        identity.node_id == node_id && identity.cluster_id == Some(cluster_id) && !is_spoiled
    }

    /// Overwrites the witness of the log. No process may run.
    pub(super) fn damage(&self) {
        _ = fs::write(self.dir.join(WITNESS_FILE_NAME), "damaged");
        self.damaged_id.set(self.identity().map(|identity| identity.node_id));
    }

    /// Deletes all files. No process may run.
    pub(super) fn erase(&self) {
        _ = fs::remove_dir_all(&self.dir);
        self.log.take();
    }

    /// Replaces all files by a copy. No process may run.
    pub(super) fn restore(&self, copy: &Path) {
        self.erase();
        copy_tree(copy, &self.dir);
        self.rolled_back_id.set(self.identity().map(|identity| identity.node_id));
    }
}

/// Copies a file or a directory, and keeps the additional files of the target.
pub(super) fn copy_tree(source: &Path, target: &Path) {
    if !source.is_dir() {
        fs::copy(source, target).unwrap();
        return;
    }
    fs::create_dir_all(target).unwrap();
    for entry in fs::read_dir(source).unwrap().flatten() {
        copy_tree(&entry.path(), &target.join(entry.file_name()));
    }
}

/// Keeps a log from being opened on a full disk. It has no effect on the log's writer thread.
pub(super) struct FullDisk;

impl FaultHook for FullDisk {
    fn write(&self, _file: LogFile, _offset: u64, _data: &[u8]) -> io::Result<()> {
        if executor::is_running() { Process::current().host.disk.check_space() } else { Ok(()) }
    }
}

enum Change {
    Append(Vec<LogRecord>),
    Vote(Vote),
    Truncate(Option<u64>),
    Purge(LogPos),
}

/// The state of a log's writer.
#[derive(Default)]
struct Writer {
    /// The visible changes that aren't durable yet.
    waiting: VecDeque<(Change, OnDurable)>,
    /// The durable changes that the real log lacks.
    unwritten: Vec<Change>,
    /// The committed position at the last sync.
    synced_committed: Option<LogPos>,
    /// The records that were waiting when the log ended.
    unconfirmed: Vec<LogRecord>,
    syncing_since: Option<Instant>,
    last_sync_times: [Duration; 2],
}

/// A log from its opening to its end.
pub(super) struct Log {
    host: u64,
    node_id: u64,
    files: FileLog,
    state: Cell<LogState>,
    records: RefCell<BTreeMap<u64, LogRecord>>,
    writer: RefCell<Writer>,
    has_work: Notify,
    /// The error of all calls after the end.
    error: RefCell<Option<LogError>>,
}

impl Log {
    pub(super) fn state(&self) -> LogState {
        self.state.get()
    }

    /// Returns a visible record.
    pub(super) fn record(&self, index: u64) -> Option<LogRecord> {
        self.records.borrow().get(&index).cloned()
    }

    /// True if a fault of the disk has ended the log.
    fn has_failed(&self) -> bool {
        matches!(*self.error.borrow(), Some(LogError::Failed(_)))
    }

    /// True if a fault has ended the log that, unlike a full disk, also ends the process.
    pub(super) fn has_failed_for_good(&self) -> bool {
        matches!(&*self.error.borrow(), Some(LogError::Failed(failure)) if failure.kind != FailureKind::DiskFull)
    }

    fn check_open(&self) -> Result<(), LogError> {
        self.error.borrow().clone().map_or(Ok(()), Err)
    }

    fn enqueue(&self, change: Change, done: OnDurable) {
        self.writer.borrow_mut().waiting.push_back((change, done));
        self.has_work.notify_one();
    }

    /// Queues a change for which the real log would block.
    fn enqueue_awaited(&self, change: Change) {
        let (sender, result) = oneshot::channel();
        self.enqueue(change, Box::new(|synced| _ = sender.send(synced)));
        AWAITED_SYNC.set(Some(result));
    }

    /// Makes the waiting changes durable, a group at a time.
    async fn run_writer(self: Rc<Self>, process: Rc<Process>) {
        let disk = &process.host.disk;
        loop {
            self.has_work.notified().await;
            let group_size = self.writer.borrow().waiting.len();
            if group_size == 0 {
                continue;
            }
            let began = Instant::now();
            self.writer.borrow_mut().syncing_since = Some(began);
            sleep_until(disk.end_of_next_sync()).await;
            if self.check_open().is_err() {
                return;
            }
            if disk.faults.is_full.get() {
                return self.fail(FailureKind::DiskFull, "disk full");
            }
            let has_sync_failed = disk.faults.fails_next_sync.take();
            if has_sync_failed && world().options.bug != PlantedBug::FailedSyncIgnored {
                return self.fail(FailureKind::Io, "failed sync");
            }
            let mut writer = self.writer.borrow_mut();
            writer.syncing_since = None;
            writer.last_sync_times = [began.elapsed(), writer.last_sync_times[0]];
            writer.synced_committed = self.state().committed;
            let group: Vec<_> = writer.waiting.drain(..group_size).collect();
            drop(writer);
            for (change, done) in group {
                if !has_sync_failed {
                    self.make_durable(change);
                }
                done(Ok(()));
            }
        }
    }

    fn make_durable(&self, change: Change) {
        let world = world();
        let mut history = world.durable.borrow_mut();
        match change {
            Change::Append(ref records) => {
                for record in records {
                    history.holders.entry(record.pos).or_default().insert(self.node_id);
                }
            }
            Change::Vote(vote) => {
                self.state.update(|state| LogState { vote: Some(vote), ..state });
                history.votes.insert(self.node_id, vote);
                if world.options.bug == PlantedBug::VoteNotPersisted {
                    return;
                }
            }
            Change::Truncate(last_kept) => {
                for (_, holders) in history.holders.iter_mut().filter(|(pos, _)| Some(pos.index) > last_kept) {
                    holders.remove(&self.node_id);
                }
            }
            Change::Purge(_) => {}
        }
        self.writer.borrow_mut().unwritten.push(change);
    }

    /// Ends the log, and reports the failure like the real log.
    fn fail(&self, kind: FailureKind, event: &'static str) {
        count(event, self.host, (0, 0));
        let failure = StorageFailure { kind, operation: "a simulated access".into(), detail: event.into() };
        let node = Process::current().node().unwrap();
        let options = node.inner.storage.log_callbacks.options(0, &node.inner.context.config.limits);
        options.on_fatal.unwrap()(&failure);
        let error = LogError::Failed(Arc::new(failure));
        for done in self.end(error.clone()) {
            done(Err(error.clone()));
        }
    }

    /// Makes a random first part of the waiting changes durable, and closes the files. Returns the callbacks of all
    /// waiting changes.
    fn end(&self, error: LogError) -> Vec<OnDurable> {
        if self.check_open().is_err() {
            return Vec::new();
        }
        self.error.replace(Some(error));
        self.writer.borrow_mut().syncing_since = None;
        let waiting = std::mem::take(&mut self.writer.borrow_mut().waiting);
        let kept = random_in(0..=waiting.len());
        if kept < waiting.len() {
            count("unsynced write lost", self.host, ((waiting.len() - kept) as u64, 0));
        }
        let mut callbacks = Vec::new();
        for (position, (change, done)) in waiting.into_iter().enumerate() {
            if let Change::Append(records) = &change {
                self.writer.borrow_mut().unconfirmed.extend_from_slice(records);
            }
            match change {
                _ if position < kept => self.make_durable(change),
                Change::Append(mut records) if position == kept && records.len() > 1 => {
                    count("append torn", self.host, (0, 0));
                    records.truncate(random_in(0..records.len()));
                    self.make_durable(Change::Append(records));
                }
                _ => {}
            }
            callbacks.push(done);
        }
        self.write_back();
        self.files.close().unwrap();
        callbacks
    }

    /// Writes the durable changes to the real log.
    fn write_back(&self) {
        let mut writer = self.writer.borrow_mut();
        if writer.unwritten.is_empty() {
            return;
        }
        for change in writer.unwritten.drain(..) {
            let written = match change {
                Change::Append(records) => self.files.append(records, Box::new(drop)),
                Change::Vote(vote) => self.files.save_vote(vote),
                Change::Truncate(index) => self.files.truncate_after(index),
                Change::Purge(upto) => self.files.purge(upto),
            };
            written.unwrap();
        }
        // The position is set only after all other changes are written, so that its fate doesn't depend on how the
        // writer thread groups them.
        for committed in [self.files.state().committed, writer.synced_committed] {
            let (sender, written) = std::sync::mpsc::channel();
            self.files.save_committed(committed);
            self.files.append(Vec::new(), Box::new(move |result| _ = sender.send(result))).unwrap();
            written.recv().unwrap().unwrap();
        }
    }
}

/// Orders the votes of one disk.
fn rank(vote: Vote) -> (u64, bool, Option<u64>) {
    (vote.term, vote.committed, vote.voted_for)
}

/// A node's handle to its [`Log`]. Unlike the log, it can be sent to other threads, although it never is.
pub(super) struct SimulatedLog {
    /// The position in [`World::logs`](super::world::World::logs).
    number: usize,
}

impl SimulatedLog {
    /// Continues a log of the current process in memory. Checks that the log has kept its vote.
    pub(super) fn open(files: FileLog) -> Self {
        let world = world();
        let process = Process::current();
        let host = process.host.number;
        let disk = &process.host.disk;
        let node_id = disk.identity().unwrap().node_id;
        let state = files.state();
        let records = files.read(0..u64::MAX, usize::MAX).unwrap();
        if world.options.checks_disks && disk.rolled_back_id.get() != Some(node_id) {
            let saved = world.durable.borrow().votes.get(&node_id).copied();
            check(Invariant::Vote, state.vote.map(rank) >= saved.map(rank), || {
                format!("host {host} starts with the vote {:?}, after {saved:?} was durable", state.vote)
            });
        }
        if process.node().is_some() {
            count("log opened again", host, (0, 0));
        }
        let log = Rc::new(Log {
            host,
            node_id,
            files,
            state: Cell::new(state),
            records: RefCell::new(records.into_iter().map(|record| (record.pos.index, record)).collect()),
            writer: RefCell::new(Writer { synced_committed: state.committed, ..Writer::default() }),
            has_work: Notify::new(),
            error: RefCell::default(),
        });
        disk.log.replace(Some(log.clone()));
        executor::spawn(log.clone().run_writer(process));
        let mut logs = world.logs.borrow_mut();
        logs.push(log);
        Self { number: logs.len() - 1 }
    }

    fn log(&self) -> Rc<Log> {
        world().logs.borrow()[self.number].clone()
    }

    fn open_log(&self) -> Result<Rc<Log>, LogError> {
        let log = self.log();
        log.check_open()?;
        Ok(log)
    }
}

impl LogStore for SimulatedLog {
    fn state(&self) -> LogState {
        self.log().state()
    }

    fn append(&self, mut records: Vec<LogRecord>, mut done: OnDurable) -> Result<(), LogError> {
        let log = self.open_log()?;
        let bug = world().options.bug;
        for record in &mut records {
            if bug == PlantedBug::NewSessionPerRetry {
                give_new_sessions(record);
            }
            let last = log.state().last;
            check(Invariant::Positions, last.is_none_or(|last| record.pos.index == last.index + 1), || {
                format!("host {} appends {:?} after {last:?}", log.host, record.pos)
            });
            trace("append", log.host, (record.pos.term, record.pos.index));
            if let Some(membership) = super::checker::membership_of(record) {
                world().durable.borrow_mut().memberships.insert(record.pos, membership);
            }
            log.state.update(|state| LogState { last: Some(record.pos), ..state });
            log.records.borrow_mut().insert(record.pos.index, record.clone());
        }
        if bug == PlantedBug::AcknowledgeBeforeSync {
            std::mem::replace(&mut done, Box::new(drop))(Ok(()));
        }
        log.enqueue(Change::Append(records), done);
        Ok(())
    }

    fn read(&self, range: Range<u64>, max_bytes: usize) -> Result<Vec<LogRecord>, LogError> {
        let log = self.open_log()?;
        if Process::current().host.disk.faults.fails_next_read.take() {
            log.fail(FailureKind::Io, "failed read");
        }
        log.check_open()?;
        Ok(read_records(&log, range, max_bytes))
    }

    fn read_from_memory(&self, range: Range<u64>, max_bytes: usize) -> Option<Vec<LogRecord>> {
        let log = self.open_log().ok()?;
        chance(0.9).then(|| read_records(&log, range, max_bytes))
    }

    fn save_vote(&self, vote: Vote) -> Result<(), LogError> {
        let log = self.open_log()?;
        trace("vote", log.host, (vote.term, vote.voted_for.unwrap_or(0)));
        let last = log.state().vote;
        // A leader that restarts withdraws the `committed` flag of its own vote.
        let is_same_choice = last.is_some_and(|last| last.term == vote.term && last.voted_for == vote.voted_for);
        check(Invariant::Vote, is_same_choice || last.map(rank) <= Some(rank(vote)), || {
            format!("host {} saves {vote:?} after {last:?}", log.host)
        });
        if let Some(leader) = vote.voted_for.filter(|_| vote.committed) {
            Process::current().checker().borrow_mut().leads(vote.term, leader);
        }
        log.enqueue_awaited(Change::Vote(vote));
        Ok(())
    }

    fn save_committed(&self, committed: Option<LogPos>) {
        self.log().state.update(|state| LogState { committed, ..state });
    }

    fn truncate_after(&self, index: Option<u64>) -> Result<(), LogError> {
        let log = self.open_log()?;
        let removed = log.records.borrow_mut().split_off(&index.map_or(0, |index| index + 1));
        let Some(first_removed) = removed.keys().next().copied() else { return Ok(()) };
        count("truncation", log.host, (first_removed, 0));
        let state = log.state();
        let keeps_committed = state.committed.is_none_or(|pos| pos.index < first_removed);
        check(Invariant::KeepsCommitted, keeps_committed || !world().options.checks_disks, || {
            format!("host {} deletes the entries from {first_removed} on, after {:?}", log.host, state.committed)
        });
        let last = log.records.borrow().values().next_back().map(|record| record.pos).or(state.purged);
        log.state.set(LogState { last, ..state });
        log.enqueue_awaited(Change::Truncate(index));
        Ok(())
    }

    fn purge(&self, upto: LogPos) -> Result<(), LogError> {
        let log = self.open_log()?;
        let state = log.state();
        if state.purged.is_some_and(|purged| purged.index >= upto.index) {
            return Ok(());
        }
        count("purge", log.host, (upto.term, upto.index));
        log.records.borrow_mut().retain(|index, _| *index > upto.index);
        let last = if log.records.borrow().is_empty() { Some(upto) } else { state.last };
        log.state.set(LogState { purged: Some(upto), last, ..state });
        log.enqueue_awaited(Change::Purge(upto));
        Ok(())
    }

    fn pending_records(&self) -> Vec<LogRecord> {
        self.log().writer.borrow().unconfirmed.clone()
    }

    fn close(&self) -> Result<(), LogError> {
        let log = self.log();
        if log.has_failed() {
            return log.check_open();
        }
        let waiting = std::mem::take(&mut log.writer.borrow_mut().waiting);
        for (change, done) in waiting {
            log.make_durable(change);
            done(Ok(()));
        }
        log.writer.borrow_mut().synced_committed = log.state().committed;
        log.end(LogError::Closed);
        Ok(())
    }

    fn stats(&self) -> LogStats {
        let log = self.log();
        let writer = log.writer.borrow();
        let writing_for = writer.syncing_since.map(|since| since.elapsed());
        LogStats { writing_for, write_time: writer.last_sync_times.into_iter().min(), ..LogStats::default() }
    }
}

/// Reads visible records. A read with a limit may return fewer, so that a follower catches up in several steps.
fn read_records(log: &Log, range: Range<u64>, max_bytes: usize) -> Vec<LogRecord> {
    let world = world();
    let max_bytes = if max_bytes == usize::MAX { max_bytes } else { max_bytes.min(world.parameters.read_bytes) };
    let mut records = Vec::new();
    let mut bytes = 0;
    for (_, record) in log.records.borrow().range(range.start..range.end.max(range.start)) {
        let mut record = record.clone();
        if world.options.bug == PlantedBug::ClockInApply {
            stamp_with_own_clock(&mut record);
        }
        bytes += record.body.len();
        records.push(record);
        if bytes >= max_bytes {
            break;
        }
    }
    records
}

/// Plants [`PlantedBug::ClockInApply`].
fn stamp_with_own_clock(record: &mut LogRecord) {
    let Ok(mut stamped) = entry_codec::decode_command(&record.body) else { return };
    stamped.stamp_us = crate::runtime::wall_us();
    record.body = entry_codec::encode_command(&stamped).unwrap();
}

/// Plants [`PlantedBug::NewSessionPerRetry`]. All nodes choose the same sessions.
fn give_new_sessions(record: &mut LogRecord) {
    let Ok(mut stamped) = entry_codec::decode_command(&record.body) else { return };
    let Command::Deltas(batches) = &mut stamped.command else { return };
    for (position, batch) in batches.iter_mut().enumerate() {
        batch.session = u128::from(record.pos.index) << 64 | position as u128;
    }
    record.body = entry_codec::encode_command(&stamped).unwrap();
}
