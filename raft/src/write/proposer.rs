//! The leader's side of a write: combines commands into log entries of limited size, and gives each entry a timestamp.
//!
//! Only deltas can share an entry. They wait for each other while another entry is in flight, so an idle cluster
//! commits as fast as its disks allow, and a busy cluster writes large entries. Some reports also [wait](super::linger)
//! in an idle cluster.

use crate::entry_codec;
use crate::node_status::Histogram;
use crate::runtime::Runtime;
use crate::types::{Proposal, Reply};
use crate::write::error::{CommittedCommand, ProposeError, ProposeResult, QueueFull, Rejected, Unavailable};
use crate::write::in_flight::InFlight;
use crate::write::linger::{
    LEADER_LINGER, LEADER_WINDOW, REPORT_SPACING, SMALL_ENTRY_BYTES, SMALL_ENTRY_SPACING, are_engine_reports, linger,
    reporting_replicas, rest_of_window,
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
/// Upper bounds of the buckets of the latency histogram, in seconds.
const LATENCY_BUCKETS: &[f64] = &[0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

struct QueuedCommand {
    command: Command,
    bytes: usize,
    reply: oneshot::Sender<ProposeResult>,
}

/// Parts of the node that the task needs.
pub(crate) trait RaftWriter: Runtime {
    /// Commits a log entry, and waits until it is applied here.
    fn write(&self, proposal: Proposal) -> impl Future<Output = ProposeResult> + Send;
    /// Returns the timestamp for a command proposed now. After an election this first reads the clocks of the other
    /// voters.
    fn timestamp(&self) -> impl Future<Output = u64> + Send;
}

/// Handle to the proposer task.
#[derive(Clone)]
pub(crate) struct Proposer {
    queue: mpsc::Sender<QueuedCommand>,
    waiting_bytes: Arc<AtomicUsize>,
    limit_bytes: usize,
    latency: Arc<Mutex<Histogram>>,
}

/// Proposer task; must be run once.
pub(crate) struct ProposerTask {
    queue: mpsc::Receiver<QueuedCommand>,
    waiting_bytes: Arc<AtomicUsize>,
    latency: Arc<Mutex<Histogram>>,
    entry_bytes: usize,
}

impl Proposer {
    /// Creates the handle and the task. `entry_bytes` is the target size of a log entry. Commands are rejected while
    /// more than `limit_bytes` are queued or in flight.
    pub(crate) fn new(entry_bytes: usize, limit_bytes: usize) -> (Self, ProposerTask) {
        let (send, queue) = mpsc::channel(QUEUE_COMMANDS);
        let waiting_bytes = Arc::new(AtomicUsize::new(0));
        let latency = Arc::new(Mutex::new(Histogram::new(LATENCY_BUCKETS)));
        let proposer =
            Self { queue: send, waiting_bytes: waiting_bytes.clone(), limit_bytes, latency: latency.clone() };
        (proposer, ProposerTask { queue, waiting_bytes, latency, entry_bytes })
    }

    /// Commits a command of about `bytes` bytes, and waits until it is applied here. Fails unless this node leads.
    pub(crate) async fn propose(&self, command: Command, bytes: usize) -> ProposeResult {
        if self.waiting_bytes.fetch_add(bytes, Ordering::Relaxed) > self.limit_bytes {
            self.waiting_bytes.fetch_sub(bytes, Ordering::Relaxed);
            return Err(QueueFull::ProposerBytes.into());
        }
        let (reply, receive) = oneshot::channel();
        if let Err(error) = self.queue.try_send(QueuedCommand { command, bytes, reply }) {
            self.waiting_bytes.fetch_sub(bytes, Ordering::Relaxed);
            return Err(match error {
                TrySendError::Full(_) => QueueFull::ProposerCommands.into(),
                TrySendError::Closed(_) => Unavailable::Stopping.into(),
            });
        }
        receive.await.unwrap_or_else(|_| Err(Unavailable::Stopping.into()))
    }

    /// Latencies of all proposals since the start.
    pub(crate) fn latency(&self) -> Histogram {
        self.latency.lock().clone()
    }
}

/// Commands that will share a log entry, with their callers.
struct PendingEntry {
    commands: Vec<QueuedCommand>,
    bytes: usize,
    has_only_engine_reports: bool,
}

impl PendingEntry {
    fn has_deltas(&self) -> bool {
        self.commands.first().is_some_and(|queued| matches!(queued.command, Command::Deltas(_)))
    }

    fn reporting_replicas(&self) -> impl Iterator<Item = &str> {
        self.commands.iter().flat_map(|queued| reporting_replicas(&queued.command))
    }

    /// Combines the commands into one, and returns it with the channels of their callers; `None` without commands.
    fn into_command(self) -> Option<(Command, Vec<oneshot::Sender<ProposeResult>>)> {
        let mut replies = Vec::with_capacity(self.commands.len());
        let mut combined: Option<Command> = None;
        for mut queued in self.commands {
            match (&mut combined, &mut queued.command) {
                (Some(Command::Deltas(batches)), Command::Deltas(more)) => batches.append(more),
                _ => combined = Some(queued.command),
            }
            replies.push(queued.reply);
        }
        combined.map(|command| (command, replies))
    }
}

/// The last log entry that has waited for reports of engines.
#[derive(Default)]
struct LastReports {
    sent_at: Option<Instant>,
    replicas: BTreeSet<String>,
}

impl LastReports {
    /// Time until `spacing` has passed since the entry was sent.
    fn time_left(&self, runtime: &impl Runtime, spacing: Duration) -> Duration {
        let Some(sent_at) = self.sent_at else { return Duration::ZERO };
        spacing.saturating_sub(runtime.now().saturating_duration_since(sent_at))
    }
}

impl ProposerTask {
    /// Runs until the last handle is dropped.
    pub(crate) async fn run(mut self, node: Arc<impl RaftWriter>) {
        let mut pending: VecDeque<PendingEntry> = VecDeque::new();
        let mut in_flight = InFlight::new(MAX_IN_FLIGHT);
        let mut last_reports = LastReports::default();
        while in_flight.wait(&mut self.queue, |queued| add_command(&mut pending, queued, self.entry_bytes)).await {
            if in_flight.count() == 0 {
                self.wait_for_queued_reports(&*node, &mut pending).await;
                self.wait_for_engine_reports(&*node, &mut pending, &mut last_reports).await;
            }
            while self.may_send(&pending, &in_flight) {
                let Some(entry) = pending.pop_front() else { break };
                let bytes = entry.bytes;
                let stamp_us = node.timestamp().await;
                if let Some(writing) = self.prepare_write(&node, entry, stamp_us) {
                    let guard = in_flight.begin(bytes);
                    node.spawn(async move {
                        writing.await;
                        drop(guard);
                    });
                }
            }
        }
    }

    /// Size from which an entry is sent without waiting for more reports.
    fn large_entry_bytes(&self) -> usize {
        self.entry_bytes / 4
    }

    /// Adds the deltas that arrive while the nodes send their queued reports, until the entry is large.
    async fn wait_for_queued_reports(&mut self, runtime: &impl Runtime, pending: &mut VecDeque<PendingEntry>) {
        let entry_bytes = self.entry_bytes;
        let large_entry_bytes = self.large_entry_bytes();
        let has_room = |pending: &VecDeque<PendingEntry>| {
            pending.len() == 1 && pending[0].has_deltas() && pending[0].bytes < large_entry_bytes
        };
        if has_room(pending)
            && let Some(time) = rest_of_window(runtime, LEADER_WINDOW)
        {
            let take = |queued| {
                add_command(pending, queued, entry_bytes);
                has_room(pending)
            };
            linger(runtime, time, &mut self.queue, take).await;
        }
    }

    /// Adds the commands that arrive until the next entry with reports of engines is due. Returns at once if anything
    /// else waits.
    async fn wait_for_engine_reports(
        &mut self,
        runtime: &impl Runtime,
        pending: &mut VecDeque<PendingEntry>,
        last: &mut LastReports,
    ) {
        let entry_bytes = self.entry_bytes;
        let large_entry_bytes = self.large_entry_bytes();
        if !is_one_report_entry_below(pending, large_entry_bytes) {
            return;
        }
        let time = last.time_left(runtime, REPORT_SPACING).max(LEADER_LINGER);
        let take = |queued| {
            add_command(pending, queued, entry_bytes);
            is_one_report_entry_below(pending, large_entry_bytes)
        };
        linger(runtime, time, &mut self.queue, take).await;

        // A small entry waits longer, but only for the replicas of the previous entry. A producer has one report in
        // flight, so nothing more can be expected once all of them have reported again.
        let mut awaited = std::mem::take(&mut last.replicas);
        for replica in pending.iter().flat_map(PendingEntry::reporting_replicas) {
            awaited.remove(replica);
        }
        let small_entry_bytes = SMALL_ENTRY_BYTES.min(large_entry_bytes);
        let time = last.time_left(runtime, SMALL_ENTRY_SPACING);
        if !time.is_zero() && !awaited.is_empty() && is_one_report_entry_below(pending, small_entry_bytes) {
            let take = |queued: QueuedCommand| {
                for replica in reporting_replicas(&queued.command) {
                    awaited.remove(replica);
                }
                add_command(pending, queued, entry_bytes);
                !awaited.is_empty() && is_one_report_entry_below(pending, small_entry_bytes)
            };
            linger(runtime, time, &mut self.queue, take).await;
        }

        last.sent_at = Some(runtime.now());
        last.replicas = pending.iter().flat_map(PendingEntry::reporting_replicas).map(str::to_owned).collect();
    }

    /// True if the oldest pending entry should be proposed now.
    fn may_send(&self, pending: &VecDeque<PendingEntry>, in_flight: &InFlight) -> bool {
        match pending.front() {
            None => false,
            Some(_) if in_flight.count() == 0 => true,
            // Only an entry that can't grow any further is worth an additional write on every node.
            Some(first) => in_flight.has_room() && (pending.len() > 1 || first.bytes >= self.entry_bytes),
        }
    }

    /// Returns a future that writes an entry to the log. Commands whose caller has given up are dropped: the caller
    /// was told that it failed, and a leader that was isolated for long must not commit them later.
    fn prepare_write<N: RaftWriter>(
        &self,
        node: &Arc<N>,
        mut entry: PendingEntry,
        stamp_us: u64,
    ) -> Option<impl Future<Output = ()> + Send + use<N>> {
        let abandoned_bytes =
            entry.commands.extract_if(.., |queued| queued.reply.is_closed()).map(|queued| queued.bytes).sum();
        self.waiting_bytes.fetch_sub(abandoned_bytes, Ordering::Relaxed);
        let bytes = entry.bytes - abandoned_bytes;
        let (command, replies) = entry.into_command()?;
        let encoded = entry_codec::encode_command(&StampedCommand { stamp_us, command }).map(Proposal);
        let waiting_bytes = self.waiting_bytes.clone();
        let latency = self.latency.clone();
        let node = node.clone();
        Some(async move {
            let began = node.now();
            let outcome = match encoded {
                Err(error) => Err(Rejected::Codec(error).into()),
                Ok(proposal) => node.write(proposal).await,
            };
            if outcome.is_ok() {
                let took = node.now().saturating_duration_since(began);
                latency.lock().observe(took.as_secs_f64());
            }
            waiting_bytes.fetch_sub(bytes, Ordering::Relaxed);
            for reply in replies {
                // The caller may have given up.
                _ = reply.send(outcome.clone());
            }
        })
    }
}

/// True if exactly one entry is pending, and it has only reports of engines and is smaller than `max_bytes`.
fn is_one_report_entry_below(pending: &VecDeque<PendingEntry>, max_bytes: usize) -> bool {
    pending.len() == 1 && pending[0].has_only_engine_reports && pending[0].bytes < max_bytes
}

/// Adds a command to the last entry if both have deltas and the entry has room. Otherwise starts a new entry.
fn add_command(pending: &mut VecDeque<PendingEntry>, queued: QueuedCommand, entry_bytes: usize) {
    let bytes = queued.bytes;
    let has_only_engine_reports = matches!(&queued.command, Command::Deltas(batches) if are_engine_reports(batches));
    if matches!(queued.command, Command::Deltas(_))
        && let Some(last) = pending.back_mut()
        && last.has_deltas()
        && last.bytes.saturating_add(bytes) <= entry_bytes
    {
        last.bytes += bytes;
        last.has_only_engine_reports &= has_only_engine_reports;
        last.commands.push(queued);
        return;
    }
    pending.push_back(PendingEntry { commands: vec![queued], bytes, has_only_engine_reports });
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

    fn report(engine: u32) -> Command {
        let update = crate::suite::empty_update(&format!("engine-{engine}"));
        let removed = Vec::new();
        let report =
            EngineDelta { epoch: 1, sequence: 1, period_us: 0, is_cleared: false, removed, update, is_leaving: false };
        Command::Deltas(vec![Batch { session: 1, sequence: 1, deltas: vec![Delta::Engine(Box::new(report))] }])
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
                    assert!(proposer.propose(report(engine), 100).await.is_ok());
                }
            });
        }
        tokio::time::sleep(Duration::from_secs(10)).await;
        leader.entries.load(Ordering::Relaxed)
    }

    #[tokio::test(start_paused = true)]
    async fn small_reports_of_many_engines_share_entries() {
        let entries = entries_in_ten_seconds(10, Duration::from_millis(100)).await;
        assert!((100..=130).contains(&entries), "{entries} entries for 1,000 reports");
    }

    #[tokio::test(start_paused = true)]
    async fn producers_that_wait_for_each_report_are_not_held_for_others() {
        for engines in [1, 3] {
            let entries = entries_in_ten_seconds(engines, Duration::from_millis(1)).await;
            assert!(entries > 380, "{entries} entries of {engines} engines");
        }
    }

    #[test]
    fn small_entries_wait_for_those_in_flight() {
        let (_proposer, task) = Proposer::new(10_000, 100_000);
        let entry =
            |bytes| VecDeque::from([PendingEntry { commands: Vec::new(), bytes, has_only_engine_reports: false }]);
        let mut in_flight = InFlight::new(MAX_IN_FLIGHT);
        assert!(task.may_send(&entry(1), &in_flight), "an idle cluster sends at once");
        let _guards: Vec<_> = (1..MAX_IN_FLIGHT).map(|_| in_flight.begin(1)).collect();
        assert!(!task.may_send(&entry(9_999), &in_flight));
        assert!(task.may_send(&entry(10_000), &in_flight));
        let _last = in_flight.begin(1);
        assert!(!task.may_send(&entry(10_000), &in_flight), "the limit holds for full entries too");
    }
}
