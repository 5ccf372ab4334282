//! The leader's side of a write: combines commands into log entries of limited size, and gives each entry a timestamp.
//!
//! Only deltas can share an entry. They wait for each other while another entry is in flight, so an idle cluster
//! commits as fast as its disks allow, and a busy cluster writes large entries. *Engine reports* and *queued reports*,
//! which [`super::linger`] defines, wait even in an idle cluster.

use crate::entry_codec;
use crate::node_status::Histogram;
use crate::runtime::Runtime;
use crate::types::{Proposal, Reply};
use crate::write::error::{CommittedCommand, ProposeError, ProposeResult, QueueFull, Rejected, Unavailable};
use crate::write::in_flight::InFlight;
use crate::write::linger::{
    LEADER_LINGER, LEADER_WINDOW, REPORT_SPACING, SMALL_ENTRY_BYTES, SMALL_ENTRY_SPACING, are_engine_reports,
    recv_until, reporting_replicas, rest_of_window,
};
use crate::write::timeline::LeaderTimes;
use openraft::RaftTypeConfig;
use openraft::error::ClientWriteError;
use openraft::impls::ProgressResponder;
use openraft::raft::ClientWriteResult;
use openraft::storage::RaftStateMachine;
use parking_lot::Mutex;
use prefixd_index::command::{Command, StampedCommand};
use std::collections::{BTreeSet, VecDeque};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

/// Commands that may wait for the task.
const QUEUE_COMMANDS: usize = 4_096;
/// Maximum number of log entries that are proposed but not applied.
const MAX_IN_FLIGHT: usize = 4;
/// An entry is no longer delayed once it has `target_bytes / DELAY_LIMIT_DIVISOR` bytes.
const DELAY_LIMIT_DIVISOR: usize = 4;
/// Upper bounds of the buckets of the latency histogram, in seconds.
const LATENCY_BUCKETS: &[f64] = &[0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// A command, with its estimated size and the channel for its outcome.
struct Request {
    command: Command,
    bytes: usize,
    outcome_tx: oneshot::Sender<ProposeResult>,
}

/// Parts of the node that the task needs.
pub(crate) trait RaftWriter: Runtime {
    /// Commits a log entry, and waits until it is applied here.
    fn write(&self, proposal: Proposal) -> impl Future<Output = ProposeResult> + Send;
    /// Returns the timestamp for a command proposed now, in microseconds of cluster time. After an election this first
    /// reads the clocks of the other voters.
    fn timestamp(&self) -> impl Future<Output = u64> + Send;
}

/// Handle to the proposer task.
#[derive(Clone)]
pub(crate) struct Proposer {
    queue: mpsc::Sender<Request>,
    /// Size of the commands that wait for their outcome, whether queued or in flight.
    unanswered_bytes: Arc<AtomicUsize>,
    max_unanswered_bytes: usize,
    latency: Arc<Mutex<Histogram>>,
}

/// Proposer task; must be run once.
pub(crate) struct ProposerTask {
    pending: PendingEntries,
    queue: mpsc::Receiver<Request>,
    unanswered_bytes: Arc<AtomicUsize>,
    latency: Arc<Mutex<Histogram>>,
    last_report_entry: Option<ReportEntry>,
}

impl Proposer {
    /// Creates the handle and the task. `target_bytes` is the target size of a log entry. Commands are rejected while
    /// more than `max_unanswered_bytes` are queued or in flight.
    pub(crate) fn new(target_bytes: usize, max_unanswered_bytes: usize) -> (Self, ProposerTask) {
        let (sender, queue) = mpsc::channel(QUEUE_COMMANDS);
        let unanswered_bytes = Arc::new(AtomicUsize::new(0));
        let latency = Arc::new(Mutex::new(Histogram::new(LATENCY_BUCKETS)));
        let proposer = Self {
            queue: sender,
            unanswered_bytes: unanswered_bytes.clone(),
            max_unanswered_bytes,
            latency: latency.clone(),
        };
        let pending = PendingEntries { entries: VecDeque::new(), target_bytes };
        (proposer, ProposerTask { pending, queue, unanswered_bytes, latency, last_report_entry: None })
    }

    /// Commits a command of about `bytes` bytes, and waits until it is applied here. Fails unless this node leads.
    pub(crate) async fn propose(&self, command: Command, bytes: usize) -> ProposeResult {
        if self.unanswered_bytes.fetch_add(bytes, Ordering::Relaxed) > self.max_unanswered_bytes {
            self.unanswered_bytes.fetch_sub(bytes, Ordering::Relaxed);
            return Err(QueueFull::ProposerBytes.into());
        }
        let (outcome_tx, outcome_rx) = oneshot::channel();
        if let Err(error) = self.queue.try_send(Request { command, bytes, outcome_tx }) {
            self.unanswered_bytes.fetch_sub(bytes, Ordering::Relaxed);
            return Err(match error {
                TrySendError::Full(_) => QueueFull::ProposerCommands.into(),
                TrySendError::Closed(_) => Unavailable::Stopping.into(),
            });
        }
        outcome_rx.await.unwrap_or_else(|_| Err(Unavailable::Stopping.into()))
    }

    /// Latencies of the successful proposals since the start.
    pub(crate) fn latency(&self) -> Histogram {
        self.latency.lock().clone()
    }
}

/// The commands of one future log entry: either any number of [`Command::Deltas`], or one other command.
struct PendingEntry {
    requests: Vec<Request>,
    bytes: usize,
    has_only_engine_reports: bool,
}

impl PendingEntry {
    fn has_deltas(&self) -> bool {
        self.requests.first().is_some_and(|request| matches!(request.command, Command::Deltas(_)))
    }

    /// Combines the commands into one, and returns it with the channels of their callers; `None` without commands.
    fn into_command(self) -> Option<(Command, Vec<oneshot::Sender<ProposeResult>>)> {
        let mut outcome_txs = Vec::with_capacity(self.requests.len());
        let mut requests = self.requests.into_iter();
        let Request { mut command, outcome_tx, .. } = requests.next()?;
        outcome_txs.push(outcome_tx);
        for next in requests {
            let (Command::Deltas(batches), Command::Deltas(more)) = (&mut command, next.command) else {
                unreachable!("only deltas share an entry");
            };
            batches.extend(more);
            outcome_txs.push(next.outcome_tx);
        }
        Some((command, outcome_txs))
    }
}

/// The entries that aren't proposed yet, oldest first. Only the last entry can grow.
struct PendingEntries {
    entries: VecDeque<PendingEntry>,
    /// Target size of an entry.
    target_bytes: usize,
}

impl PendingEntries {
    /// Adds a command to the last entry if both have deltas and the entry has room. Otherwise starts a new entry.
    fn add(&mut self, request: Request) {
        let bytes = request.bytes;
        let has_only_engine_reports =
            matches!(&request.command, Command::Deltas(batches) if are_engine_reports(batches));
        if matches!(request.command, Command::Deltas(_))
            && let Some(last) = self.entries.back_mut()
            && last.has_deltas()
            && last.bytes.saturating_add(bytes) <= self.target_bytes
        {
            last.bytes += bytes;
            last.has_only_engine_reports &= has_only_engine_reports;
            last.requests.push(request);
        } else {
            self.entries.push_back(PendingEntry { requests: vec![request], bytes, has_only_engine_reports });
        }
    }

    /// Takes the oldest entry if it should be proposed now.
    fn pop_ready(&mut self, in_flight: &InFlight) -> Option<PendingEntry> {
        // While entries are in flight, only an entry that can't grow is worth an additional write on every node.
        let can_grow = self.entries.len() == 1 && self.entries[0].bytes < self.target_bytes;
        let is_ready = in_flight.count() == 0 || (in_flight.has_room() && !can_grow);
        if is_ready { self.entries.pop_front() } else { None }
    }

    /// Returns the only pending entry, if it may be delayed for more deltas.
    fn delayable(&self) -> Option<&PendingEntry> {
        let entry = self.entries.front()?;
        let is_below_limit = entry.bytes < self.target_bytes / DELAY_LIMIT_DIVISOR;
        (self.entries.len() == 1 && entry.has_deltas() && is_below_limit).then_some(entry)
    }

    fn may_wait_for_engine_reports(&self) -> bool {
        self.delayable().is_some_and(|entry| entry.has_only_engine_reports)
    }

    fn may_wait_for_late_replicas(&self) -> bool {
        self.delayable().is_some_and(|entry| entry.has_only_engine_reports && entry.bytes < SMALL_ENTRY_BYTES)
    }

    fn reporting_replicas(&self) -> impl Iterator<Item = &str> {
        let requests = self.entries.iter().flat_map(|entry| &entry.requests);
        requests.flat_map(|request| reporting_replicas(&request.command))
    }
}

/// A log entry that has waited for engine reports.
struct ReportEntry {
    proposed_at: Instant,
    replicas: BTreeSet<String>,
}

impl ReportEntry {
    /// Time until `spacing` has passed since the entry was proposed.
    fn time_left(&self, spacing: Duration, now: Instant) -> Duration {
        (self.proposed_at + spacing).saturating_duration_since(now)
    }
}

impl ProposerTask {
    /// Runs until the last handle is dropped.
    pub(crate) async fn run(mut self, writer: Arc<impl RaftWriter>) {
        let mut in_flight = InFlight::new(MAX_IN_FLIGHT);
        while in_flight.wait(&mut self.queue, |request| self.pending.add(request)).await.is_continue() {
            if in_flight.count() == 0 {
                self.wait_for_queued_reports(&*writer).await;
                self.wait_for_engine_reports(&*writer).await;
            }
            while let Some(mut entry) = self.pending.pop_ready(&in_flight) {
                let stamp_us = writer.timestamp().await;
                // Callers may have given up during the wait for the timestamp.
                self.drop_abandoned(&mut entry);
                let bytes = entry.bytes;
                if let Some(writing) = self.prepare_write(&writer, entry, stamp_us) {
                    let guard = in_flight.begin(bytes);
                    writer.spawn(async move {
                        writing.await;
                        drop(guard);
                    });
                }
            }
        }
    }

    /// Delays the pending entry during the window in which the nodes send their queued reports.
    async fn wait_for_queued_reports(&mut self, runtime: &impl Runtime) {
        if self.pending.delayable().is_some()
            && let Some(delay) = rest_of_window(runtime, LEADER_WINDOW)
        {
            self.collect_while(runtime, delay, |pending| pending.delayable().is_some()).await;
        }
    }

    /// Delays an entry of engine reports until [`REPORT_SPACING`] after the previous such entry.
    async fn wait_for_engine_reports(&mut self, runtime: &impl Runtime) {
        if !self.pending.may_wait_for_engine_reports() {
            return;
        }
        let delay = match &self.last_report_entry {
            Some(previous) => previous.time_left(REPORT_SPACING, runtime.now()).max(LEADER_LINGER),
            None => LEADER_LINGER,
        };
        self.collect_while(runtime, delay, PendingEntries::may_wait_for_engine_reports).await;
        if let Some(previous) = self.last_report_entry.take() {
            self.wait_for_late_replicas(runtime, previous).await;
        }
        let replicas = self.pending.reporting_replicas().map(str::to_owned).collect();
        self.last_report_entry = Some(ReportEntry { proposed_at: runtime.now(), replicas });
    }

    /// Delays a small entry further, for the replicas of the `previous` entry that haven't reported again. The other
    /// replicas have nothing to add, because each has only one report in flight.
    async fn wait_for_late_replicas(&mut self, runtime: &impl Runtime, previous: ReportEntry) {
        let delay = previous.time_left(SMALL_ENTRY_SPACING, runtime.now());
        let mut late = previous.replicas;
        for replica in self.pending.reporting_replicas() {
            late.remove(replica);
        }
        if delay.is_zero() || late.is_empty() || !self.pending.may_wait_for_late_replicas() {
            return;
        }
        let mut timer = pin!(runtime.sleep(delay));
        while let Some(request) = recv_until(&mut self.queue, &mut timer).await {
            for replica in reporting_replicas(&request.command) {
                late.remove(replica);
            }
            self.pending.add(request);
            if late.is_empty() || !self.pending.may_wait_for_late_replicas() {
                break;
            }
        }
    }

    /// Adds the commands that arrive within `delay`, as long as `may_wait` holds.
    async fn collect_while(&mut self, runtime: &impl Runtime, delay: Duration, may_wait: fn(&PendingEntries) -> bool) {
        let mut timer = pin!(runtime.sleep(delay));
        while may_wait(&self.pending)
            && let Some(request) = recv_until(&mut self.queue, &mut timer).await
        {
            self.pending.add(request);
        }
    }

    /// Drops the requests whose callers have given up. The callers were told that they failed, so a leader that was
    /// isolated for long must not commit them later.
    fn drop_abandoned(&self, entry: &mut PendingEntry) {
        let abandoned = entry.requests.extract_if(.., |request| request.outcome_tx.is_closed());
        let bytes: usize = abandoned.map(|request| request.bytes).sum();
        self.unanswered_bytes.fetch_sub(bytes, Ordering::Relaxed);
        entry.bytes -= bytes;
    }

    /// Returns a future that writes an entry to the log and answers its callers, or `None` if the entry is empty.
    fn prepare_write<W: RaftWriter>(
        &self,
        writer: &Arc<W>,
        entry: PendingEntry,
        stamp_us: u64,
    ) -> Option<impl Future<Output = ()> + Send + use<W>> {
        let bytes = entry.bytes;
        let (command, outcome_txs) = entry.into_command()?;
        let encoded = entry_codec::encode_command(&StampedCommand { stamp_us, command }).map(Proposal);
        let unanswered_bytes = self.unanswered_bytes.clone();
        let latency = self.latency.clone();
        let writer = writer.clone();
        Some(async move {
            let outcome = match encoded {
                Err(error) => Err(Rejected::Codec(error).into()),
                Ok(proposal) => write_timed(&*writer, proposal, &latency).await,
            };
            unanswered_bytes.fetch_sub(bytes, Ordering::Relaxed);
            for outcome_tx in outcome_txs {
                // The caller may have given up.
                _ = outcome_tx.send(outcome.clone());
            }
        })
    }
}

/// Writes a proposal, and records its latency if it succeeds.
async fn write_timed(writer: &impl RaftWriter, proposal: Proposal, latency: &Mutex<Histogram>) -> ProposeResult {
    let began = writer.now();
    let committed = writer.write(proposal).await?;
    let elapsed = writer.now().saturating_duration_since(began);
    latency.lock().observe(elapsed.as_secs_f64());
    Ok(committed)
}

/// Writes a proposal through Raft.
pub(crate) async fn write<C, M>(raft: &openraft::Raft<C, M>, proposal: Proposal) -> ProposeResult
where
    C: RaftTypeConfig<D = Proposal, R = Reply, NodeId = u64>,
    C: RaftTypeConfig<Responder<ClientWriteResult<C>> = ProgressResponder<C, ClientWriteResult<C>>>,
    M: RaftStateMachine<C>,
{
    let (responder, committed, applied) = ProgressResponder::new();
    let proposed_at = Instant::now();
    raft.client_write_ff(proposal, Some(responder)).await.map_err(|fatal| Unavailable::Raft(Arc::new(fatal)))?;
    // If the entry isn't committed, `applied` has the reason.
    _ = committed.await;
    let committed_at = Instant::now();
    match applied.await {
        Ok(Ok(response)) => {
            let times = LeaderTimes { commit: committed_at - proposed_at, apply: committed_at.elapsed() };
            Ok(CommittedCommand { index: response.log_id.index(), reply: response.data, times })
        }
        Ok(Err(ClientWriteError::ForwardToLeader(to))) => Err(ProposeError::NotLeader(to.leader_id)),
        Ok(Err(other)) => Err(Unavailable::Raft(Arc::new(other)).into()),
        Err(_) => Err(Unavailable::RaftStopped.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prefixd_index::command::Batch;
    use prefixd_index::delta::{Delta, EngineDelta};

    /// Leader that commits at once, and counts its log entries.
    #[derive(Default)]
    struct Leader {
        entries: AtomicUsize,
    }

    impl Runtime for Leader {}

    impl RaftWriter for Leader {
        async fn write(&self, _proposal: Proposal) -> ProposeResult {
            self.entries.fetch_add(1, Ordering::Relaxed);
            Ok(CommittedCommand { index: 1, ..CommittedCommand::default() })
        }

        async fn timestamp(&self) -> u64 {
            1
        }
    }

    fn engine_command(engine: u32) -> Command {
        let update = crate::suite::empty_update(&format!("engine-{engine}"));
        let removed = Vec::new();
        let delta =
            EngineDelta { epoch: 1, sequence: 1, period_us: 0, is_cleared: false, removed, update, is_leaving: false };
        Command::Deltas(vec![Batch { session: 1, sequence: 1, deltas: vec![Delta::Engine(Box::new(delta))] }])
    }

    /// Lets engines send small reports for ten seconds, each at most once an `interval`. Returns the number of entries.
    async fn entries_in_ten_seconds(engines: u32, interval: Duration) -> usize {
        let leader = Arc::new(Leader::default());
        let (proposer, task) = Proposer::new(1 << 20, 1 << 20);
        tokio::spawn(task.run(leader.clone()));
        for engine in 0..engines {
            let proposer = proposer.clone();
            tokio::spawn(async move {
                let mut ticks = tokio::time::interval_at(Instant::now() + interval * engine / engines, interval);
                loop {
                    ticks.tick().await;
                    assert!(proposer.propose(engine_command(engine), 100).await.is_ok());
                }
            });
        }
        tokio::time::sleep(Duration::from_secs(10)).await;
        leader.entries.load(Ordering::Relaxed)
    }

    #[tokio::test(start_paused = true)]
    async fn small_reports_of_many_engines_share_entries() {
        let entries = entries_in_ten_seconds(10, Duration::from_millis(100)).await;
        // One entry per `SMALL_ENTRY_SPACING` would make 125.
        assert!((100..=130).contains(&entries), "{entries} entries for 1,000 reports");
    }

    #[tokio::test(start_paused = true)]
    async fn engines_that_wait_for_each_report_are_not_held_for_others() {
        for engines in [1, 3] {
            let entries = entries_in_ten_seconds(engines, Duration::from_millis(1)).await;
            // One entry per `REPORT_SPACING` would make 400.
            assert!(entries > 380, "{entries} entries of {engines} engines");
        }
    }

    #[test]
    fn small_entries_wait_for_those_in_flight() {
        let is_ready = |bytes, in_flight: &InFlight| {
            let entry = PendingEntry { requests: Vec::new(), bytes, has_only_engine_reports: false };
            PendingEntries { entries: [entry].into(), target_bytes: 10_000 }.pop_ready(in_flight).is_some()
        };
        let mut in_flight = InFlight::new(MAX_IN_FLIGHT);
        assert!(is_ready(1, &in_flight), "an idle cluster sends at once");
        let _guards: Vec<_> = (1..MAX_IN_FLIGHT).map(|_| in_flight.begin(1)).collect();
        assert!(!is_ready(9_999, &in_flight));
        assert!(is_ready(10_000, &in_flight));
        let _last = in_flight.begin(1);
        assert!(!is_ready(10_000, &in_flight), "the limit holds for full entries too");
    }
}
