//! Forwards ingest batches to the leader on another node. Batches that wait while a call is in flight are sent
//! together in the next one. Each ingest queue has at most one batch here, which bounds the memory. If a batch is
//! sent twice, the leader recognises it by its (session, sequence).

use crate::runtime::Runtime;
use crate::write::error::{ProposeResult, Unavailable};
use crate::write::in_flight::InFlight;
use crate::write::linger::{FOLLOWER_LINGER, FOLLOWER_WINDOW, are_engine_reports, recv_until, rest_of_window};
use prefixd_index::command::{Batch, Command};
use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

/// Requests that may wait for the task.
const QUEUE_REQUESTS: usize = 64;
/// Maximum number of unanswered calls to the leader.
const MAX_IN_FLIGHT: usize = 4;

/// Sends one command to another node, once.
pub(crate) trait LeaderForwarder: Runtime {
    /// Makes one call. Gives up at `deadline`, or as soon as another node is the leader.
    fn forward(&self, leader: u64, command: Command, deadline: Instant) -> impl Future<Output = ProposeResult> + Send;
}

/// Batches that one caller wants forwarded.
struct Request {
    leader: u64,
    batches: Vec<Batch>,
    bytes: usize,
    deadline: Instant,
    reply: oneshot::Sender<ProposeResult>,
}

/// Handle to the forwarding task.
#[derive(Clone)]
pub(crate) struct ForwardQueue {
    queue: mpsc::Sender<Request>,
}

/// Forwarding task; must be run once.
pub(crate) struct ForwardTask {
    queue: mpsc::Receiver<Request>,
    max_call_bytes: usize,
}

impl ForwardQueue {
    /// Creates the task and its handle. Requests are combined into calls of up to `max_call_bytes`.
    pub(crate) fn new(max_call_bytes: usize) -> (Self, ForwardTask) {
        let (sender, queue) = mpsc::channel(QUEUE_REQUESTS);
        (Self { queue: sender }, ForwardTask { queue, max_call_bytes })
    }

    /// Sends batches of about `bytes` bytes to the leader, and waits for the outcome.
    pub(crate) async fn send(
        &self,
        leader: u64,
        batches: Vec<Batch>,
        bytes: usize,
        deadline: Instant,
    ) -> ProposeResult {
        let (reply, reply_rx) = oneshot::channel();
        let round_trip = async {
            let request = Request { leader, batches, bytes, deadline, reply };
            self.queue.send(request).await.map_err(|_| Unavailable::Stopping)?;
            reply_rx.await.unwrap_or_else(|_| Err(Unavailable::Stopping.into()))
        };
        tokio::time::timeout_at(deadline, round_trip).await.unwrap_or_else(|_| Err(Unavailable::LeaderTimeout.into()))
    }
}

impl ForwardTask {
    /// Runs until the last handle is dropped.
    pub(crate) async fn run<R: LeaderForwarder>(mut self, forwarder: Arc<R>) {
        let mut waiting: VecDeque<Request> = VecDeque::new();
        let mut in_flight = InFlight::new(MAX_IN_FLIGHT);
        while in_flight.wait(&mut self.queue, |request| waiting.push_back(request)).await.is_continue() {
            if in_flight.count() == 0 {
                self.linger(&*forwarder, &mut waiting).await;
            }
            while in_flight.has_room()
                && in_flight.is_large_enough(waiting.iter().map(|request| request.bytes).sum())
                && let Some(call) = next_call(&mut waiting, self.max_call_bytes)
            {
                let guard = in_flight.begin(call.bytes);
                let task_forwarder = forwarder.clone();
                forwarder.spawn(async move {
                    call.send(&*task_forwarder).await;
                    drop(guard);
                });
            }
        }
    }

    /// Collects further requests for the [`linger_time`], so that they share a call.
    async fn linger(&mut self, runtime: &impl Runtime, waiting: &mut VecDeque<Request>) {
        let Some(delay) = linger_time(runtime, waiting) else { return };
        let mut timer = pin!(runtime.sleep(delay));
        while let Some(request) = recv_until(&mut self.queue, &mut timer).await {
            waiting.push_back(request);
        }
    }
}

/// Returns how long an idle task waits for more requests; `None` to send at once.
fn linger_time(runtime: &impl Runtime, waiting: &VecDeque<Request>) -> Option<Duration> {
    if let Some(rest) = rest_of_window(runtime, FOLLOWER_WINDOW) {
        return Some(rest);
    }
    let has_only_engine_reports =
        !waiting.is_empty() && waiting.iter().all(|request| are_engine_reports(&request.batches));
    has_only_engine_reports.then_some(FOLLOWER_LINGER)
}

/// Combines the oldest requests for the same leader into a call. Only a single request can exceed `max_call_bytes`.
/// Requests whose caller has given up are dropped.
fn next_call(waiting: &mut VecDeque<Request>, max_call_bytes: usize) -> Option<Call> {
    let mut first = waiting.pop_front()?;
    while first.reply.is_closed() {
        first = waiting.pop_front()?;
    }
    let mut call = Call::new(first);
    while let Some(request) = waiting.pop_front_if(|request| call.can_take(request, max_call_bytes)) {
        if !request.reply.is_closed() {
            call.add(request);
        }
    }
    Some(call)
}

/// Requests that are combined into one call to the leader.
struct Call {
    leader: u64,
    /// The latest deadline of the requests. [`ForwardQueue::send`] enforces the earlier ones.
    deadline: Instant,
    batches: Vec<Batch>,
    bytes: usize,
    replies: Vec<oneshot::Sender<ProposeResult>>,
}

impl Call {
    fn new(first: Request) -> Self {
        let Request { leader, batches, bytes, deadline, reply } = first;
        Self { leader, deadline, batches, bytes, replies: vec![reply] }
    }

    fn add(&mut self, request: Request) {
        self.bytes = self.bytes.saturating_add(request.bytes);
        self.deadline = self.deadline.max(request.deadline);
        self.batches.extend(request.batches);
        self.replies.push(request.reply);
    }

    fn can_take(&self, request: &Request, max_bytes: usize) -> bool {
        self.leader == request.leader && self.bytes.saturating_add(request.bytes) <= max_bytes
    }

    async fn send(self, forwarder: &impl LeaderForwarder) {
        let outcome = forwarder.forward(self.leader, Command::Deltas(self.batches), self.deadline).await;
        for reply in self.replies {
            // The caller may have given up.
            _ = reply.send(outcome.clone());
        }
    }
}

#[cfg(test)]
mod tests;
