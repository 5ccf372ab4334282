//! Forwards ingest batches to the leader on another node. Batches that wait while a call is in flight are sent
//! together in the next one. Each ingest queue has at most one batch here, which bounds the memory. If a batch is
//! sent twice, the leader recognises it by its (session, sequence).

use crate::runtime::Runtime;
use crate::write::error::{ProposeError, ProposeResult, SubmitError};
use crate::write::in_flight::InFlight;
use crate::write::linger::{FOLLOWER_LINGER, FOLLOWER_WINDOW, are_engine_reports, linger, rest_of_window};
use prefixd_index::command::{Batch, Command};
use std::collections::VecDeque;
use std::future::Future;
use std::sync::Arc;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

/// Batches that may wait for the task.
const QUEUE_BATCHES: usize = 64;
/// Most calls in flight.
const MAX_IN_FLIGHT: usize = 4;

/// Sends one command to another node, once.
pub(crate) trait LeaderForwarder: Runtime {
    /// Makes one call. Gives up at `deadline`, or as soon as another node is the leader.
    fn forward(&self, leader: u64, command: Command, deadline: Instant) -> impl Future<Output = ProposeResult> + Send;
}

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
    call_bytes: usize,
}

impl ForwardQueue {
    /// Creates the task and its handle. One call carries about `call_bytes`.
    pub(crate) fn new(call_bytes: usize) -> (Self, ForwardTask) {
        let (send, queue) = mpsc::channel(QUEUE_BATCHES);
        (Self { queue: send }, ForwardTask { queue, call_bytes })
    }

    /// Has batches committed by the leader, and waits for the outcome.
    pub(crate) async fn send(
        &self,
        leader: u64,
        batches: Vec<Batch>,
        bytes: usize,
        deadline: Instant,
    ) -> ProposeResult {
        let unavailable = |why: &str| ProposeError::Submit(SubmitError::Unavailable(why.into()));
        let (reply, receive) = oneshot::channel();
        let outcome = async {
            let request = Request { leader, batches, bytes, deadline, reply };
            let stopping = || unavailable("this node is stopping");
            self.queue.send(request).await.map_err(|_| stopping())?;
            receive.await.unwrap_or_else(|_| Err(stopping()))
        };
        let late = || unavailable("the leader did not answer in time");
        tokio::time::timeout_at(deadline, outcome).await.unwrap_or_else(|_| Err(late()))
    }
}

impl ForwardTask {
    /// Runs until the last handle is dropped.
    pub(crate) async fn run<R: LeaderForwarder>(mut self, forwarder: Arc<R>) {
        let mut waiting: VecDeque<Request> = VecDeque::new();
        let mut in_flight = InFlight::new(MAX_IN_FLIGHT);
        while in_flight.wait(&mut self.queue, |request| waiting.push_back(request)).await {
            let are_reports = !waiting.is_empty() && waiting.iter().all(|request| are_engine_reports(&request.batches));
            let time = rest_of_window(&*forwarder, FOLLOWER_WINDOW).or(are_reports.then_some(FOLLOWER_LINGER));
            if in_flight.count() == 0
                && let Some(time) = time
            {
                let take = |request| {
                    waiting.push_back(request);
                    true
                };
                linger(&*forwarder, time, &mut self.queue, take).await;
            }
            while in_flight.has_room()
                && in_flight.is_large_enough(waiting.iter().map(|request| request.bytes).sum())
                && let Some(call) = take(&mut waiting, self.call_bytes)
            {
                let (guard, to) = (in_flight.begin(call.bytes), forwarder.clone());
                forwarder.spawn(async move {
                    call.send_to(&*to).await;
                    drop(guard);
                });
            }
        }
    }
}

/// Takes the next call's batches from the queue: the first ones for the same leader, up to `call_bytes`. Batches
/// whose caller has given up are dropped.
fn take(waiting: &mut VecDeque<Request>, call_bytes: usize) -> Option<Call> {
    let mut call: Option<Call> = None;
    while let Some(request) = waiting.front() {
        let fits = call
            .as_ref()
            .is_none_or(|call| call.leader == request.leader && call.bytes.saturating_add(request.bytes) <= call_bytes);
        if !fits {
            break;
        }
        let Some(request) = waiting.pop_front() else { break };
        if request.reply.is_closed() {
            continue;
        }
        let call = call.get_or_insert_with(|| Call::to(request.leader, request.deadline));
        call.bytes = call.bytes.saturating_add(request.bytes);
        call.deadline = call.deadline.max(request.deadline);
        call.batches.extend(request.batches);
        call.replies.push(request.reply);
    }
    call
}

struct Call {
    leader: u64,
    deadline: Instant,
    batches: Vec<Batch>,
    bytes: usize,
    replies: Vec<oneshot::Sender<ProposeResult>>,
}

impl Call {
    fn to(leader: u64, deadline: Instant) -> Self {
        Self { leader, deadline, batches: Vec::new(), bytes: 0, replies: Vec::new() }
    }

    async fn send_to(self, forwarder: &impl LeaderForwarder) {
        let outcome = forwarder.forward(self.leader, Command::Deltas(self.batches), self.deadline).await;
        for reply in self.replies {
            // The caller may have given up.
            let _gone = reply.send(outcome.clone());
        }
    }
}

#[cfg(test)]
mod tests;
