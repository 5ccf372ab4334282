//! Combines commands into groups of limited size: calls to the leader on a follower, and log entries on the leader.
//!
//! Only deltas can share a group. They wait for each other while another group is in flight, so an idle cluster commits
//! as fast as its disks allow, and a busy cluster writes large entries. [`super::linger`] decides which deltas wait
//! even in an idle cluster.

use crate::runtime::Runtime;
use crate::write::error::ProposeResult;
use crate::write::linger::{Content, Linger, PreviousReports, Role};
use prefixd_index::command::Command;
use std::collections::VecDeque;
use tokio::sync::{mpsc, oneshot};

/// Maximum number of groups that are sent but not answered.
pub(super) const MAX_IN_FLIGHT: usize = 4;
/// A group no longer lingers once it has `target_bytes / LINGER_LIMIT_DIVISOR` bytes.
const LINGER_LIMIT_DIVISOR: usize = 4;

/// A command, with its estimated size and the channel for its outcome.
pub(super) struct Request<D> {
    pub(super) command: Command,
    pub(super) bytes: usize,
    /// Where a follower sends the command. The batcher doesn't read it.
    pub(super) destination: D,
    pub(super) outcome_tx: oneshot::Sender<ProposeResult>,
}

/// Either any number of [`Command::Deltas`], or one other command.
struct Group<D> {
    requests: Vec<Request<D>>,
    content: Content,
    has_deltas: bool,
}

/// A group that counts as in flight until it is dropped, which covers panics and cancellation.
pub(super) struct InFlight<D> {
    pub(super) requests: Vec<Request<D>>,
    pub(super) bytes: usize,
    ended_tx: mpsc::Sender<usize>,
}

impl<D> InFlight<D> {
    /// Moves the commands into one; `None` if no caller waits. Callers that have given up were told that they failed,
    /// so their requests are dropped: a node that was isolated for long must not commit them later.
    pub(super) fn take_command(&mut self) -> Option<Command> {
        self.requests.retain(|request| !request.outcome_tx.is_closed());
        let (first, others) = self.requests.split_first_mut()?;
        let mut command = std::mem::replace(&mut first.command, Command::Deltas(Vec::new()));
        for next in others {
            let (Command::Deltas(batches), Command::Deltas(more)) = (&mut command, &mut next.command) else {
                unreachable!("only deltas share a group");
            };
            batches.append(more);
        }
        Some(command)
    }

    pub(super) fn answer(mut self, outcome: &ProposeResult) {
        for request in self.requests.drain(..) {
            // The caller may have given up.
            _ = request.outcome_tx.send(outcome.clone());
        }
    }
}

impl<D> Drop for InFlight<D> {
    fn drop(&mut self) {
        // Can't fail while the batcher exists: the channel has room for all groups in flight.
        _ = self.ended_tx.try_send(self.bytes);
    }
}

/// Receives requests, and returns them in groups.
pub(super) struct Batcher<D> {
    role: Role,
    queue: mpsc::Receiver<Request<D>>,
    target_bytes: usize,
    /// The groups that aren't sent yet, oldest first. Only the last group can grow.
    pending: VecDeque<Group<D>>,
    previous: Option<PreviousReports>,
    in_flight: usize,
    in_flight_bytes: usize,
    /// Each [`InFlight`] sends its size here when it is dropped.
    ended_tx: mpsc::Sender<usize>,
    ended_rx: mpsc::Receiver<usize>,
}

impl<D> Batcher<D> {
    /// Creates a batcher. Only a group of a single request can exceed `target_bytes`.
    pub(super) fn new(role: Role, queue: mpsc::Receiver<Request<D>>, target_bytes: usize) -> Self {
        let (ended_tx, ended_rx) = mpsc::channel(MAX_IN_FLIGHT);
        let pending = VecDeque::new();
        Self {
            role,
            queue,
            target_bytes,
            pending,
            previous: None,
            in_flight: 0,
            in_flight_bytes: 0,
            ended_tx,
            ended_rx,
        }
    }

    /// Waits until a group should be sent. Returns `None` once the queue is closed.
    pub(super) async fn next(&mut self, runtime: &impl Runtime) -> Option<InFlight<D>> {
        while !self.is_ready() {
            tokio::select! {
                biased;
                Some(bytes) = self.ended_rx.recv() => {
                    self.in_flight -= 1;
                    self.in_flight_bytes -= bytes;
                }
                request = self.queue.recv() => self.add(request?),
            }
        }
        self.add_queued();
        if self.in_flight == 0 {
            self.linger(runtime).await;
        }
        let Group { requests, content, .. } = self.pending.pop_front()?;
        self.in_flight += 1;
        self.in_flight_bytes += content.bytes;
        Some(InFlight { requests, bytes: content.bytes, ended_tx: self.ended_tx.clone() })
    }

    fn add_queued(&mut self) {
        while let Ok(request) = self.queue.try_recv() {
            self.add(request);
        }
    }

    /// Adds a request to the last group if both have deltas and the group has room. Otherwise starts a new group.
    fn add(&mut self, request: Request<D>) {
        let has_deltas = matches!(request.command, Command::Deltas(_));
        let last = self.pending.pop_back_if(|last| {
            has_deltas && last.has_deltas && last.content.bytes.saturating_add(request.bytes) <= self.target_bytes
        });
        let mut group = last.unwrap_or(Group { requests: Vec::new(), content: Content::default(), has_deltas });
        group.content.add(&request.command, request.bytes);
        group.requests.push(request);
        self.pending.push_back(group);
    }

    /// True if the oldest group needn't wait for the groups in flight.
    fn is_ready(&self) -> bool {
        let Some(oldest) = self.pending.front() else { return false };
        let is_large_enough = match self.role {
            // Under load, many small calls cost more than the wait.
            Role::Follower => {
                let pending_bytes: usize = self.pending.iter().map(|group| group.content.bytes).sum();
                pending_bytes.saturating_mul(2) >= self.in_flight_bytes
            }
            // Only an entry that can't grow is worth an additional write on every node.
            Role::Leader => self.pending.len() > 1 || oldest.content.bytes >= self.target_bytes,
        };
        self.in_flight == 0 || (self.in_flight < MAX_IN_FLIGHT && is_large_enough)
    }

    /// Returns the content of the only pending group, if the group may wait for more deltas.
    fn lingering(&self) -> Option<&Content> {
        let group = self.pending.front()?;
        let is_below_limit = group.content.bytes < self.target_bytes / LINGER_LIMIT_DIVISOR;
        (self.pending.len() == 1 && group.has_deltas && is_below_limit).then_some(&group.content)
    }

    /// Adds the requests that arrive until [`Linger::end`].
    async fn linger(&mut self, runtime: &impl Runtime) {
        let waits_for_engines = self.lingering().is_some_and(Content::has_only_engine_reports);
        let linger = Linger::begin(self.role, runtime);
        while let Some(content) = self.lingering() {
            let time_left = linger.end(content, self.previous.as_ref()).saturating_duration_since(runtime.now());
            if time_left.is_zero() {
                break;
            }
            tokio::select! {
                biased;
                Some(request) = self.queue.recv() => self.add(request),
                () = runtime.sleep(time_left) => break,
            }
            self.add_queued();
        }
        if waits_for_engines && let Some(group) = self.pending.front_mut() {
            let replicas = std::mem::take(&mut group.content.replicas);
            self.previous = Some(PreviousReports { sent_at: runtime.now(), replicas });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::time::Duration;
    use tokio::time::Instant;

    /// A node with a fixed reading of the clock by which it schedules queued reports.
    struct Clock(Option<u64>);

    impl Runtime for Clock {
        fn send_schedule_clock_us(&self) -> Option<u64> {
            self.0
        }
    }

    fn request(bytes: usize) -> Request<()> {
        Request { command: Command::Deltas(Vec::new()), bytes, destination: (), outcome_tx: oneshot::channel().0 }
    }

    #[tokio::test]
    async fn small_entries_wait_for_those_in_flight() {
        let (_sender, queue) = mpsc::channel(1);
        let mut batcher = Batcher::new(Role::Leader, queue, 10_000);
        let mut send = |bytes| {
            batcher.add(request(bytes));
            batcher.next(&Clock(None)).now_or_never().flatten()
        };
        let first = send(1);
        assert!(first.is_some(), "an idle cluster sends at once");
        assert!(send(9_999).is_none());
        let full = [send(1), send(10_000), send(10_000)];
        assert!(full.iter().all(Option::is_some));
        assert!(send(10_000).is_none(), "the limit holds for full entries too");
        drop(first);
        assert!(send(1).is_some(), "an entry that is dropped without an answer frees its place");
    }

    #[tokio::test(start_paused = true)]
    async fn the_leader_holds_deltas_while_queued_reports_arrive() {
        for (clock_ms, wait_ms) in [(95, 0), (96, 29), (100, 25), (124, 1), (126, 0)] {
            let (_sender, queue) = mpsc::channel(1);
            let mut batcher = Batcher::new(Role::Leader, queue, 10_000);
            batcher.add(request(1));
            let began = Instant::now();
            assert!(batcher.next(&Clock(Some(clock_ms * 1_000))).await.is_some());
            assert_eq!(began.elapsed(), Duration::from_millis(wait_ms), "at {clock_ms} ms");
        }
    }
}
