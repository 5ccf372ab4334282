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
const IN_FLIGHT: usize = 4;

/// Sends one command to another node, once.
pub(crate) trait LeaderForwarder: Runtime {
    /// Makes one call. Gives up at `until`, or as soon as another node is the leader.
    fn forward(&self, leader: u64, command: Command, until: Instant) -> impl Future<Output = ProposeResult> + Send;
}

struct Item {
    leader: u64,
    batches: Vec<Batch>,
    bytes: usize,
    until: Instant,
    reply: oneshot::Sender<ProposeResult>,
}

/// Handle to the forwarding task.
#[derive(Clone)]
pub(crate) struct ForwardQueue {
    queue: mpsc::Sender<Item>,
}

/// Forwarding task; must be run once.
pub(crate) struct ForwardTask {
    queue: mpsc::Receiver<Item>,
    call_bytes: usize,
}

impl ForwardQueue {
    /// Creates the task and its handle. One call carries about `call_bytes`.
    pub(crate) fn new(call_bytes: usize) -> (Self, ForwardTask) {
        let (send, queue) = mpsc::channel(QUEUE_BATCHES);
        (Self { queue: send }, ForwardTask { queue, call_bytes })
    }

    /// Has batches committed by the leader, and waits for the outcome.
    pub(crate) async fn send(&self, leader: u64, batches: Vec<Batch>, bytes: usize, until: Instant) -> ProposeResult {
        let unavailable = |why: &str| ProposeError::Submit(SubmitError::Unavailable(why.into()));
        let (reply, receive) = oneshot::channel();
        let outcome = async {
            let item = Item { leader, batches, bytes, until, reply };
            let stopping = || unavailable("this node is stopping");
            self.queue.send(item).await.map_err(|_| stopping())?;
            receive.await.unwrap_or_else(|_| Err(stopping()))
        };
        let late = || unavailable("the leader did not answer in time");
        tokio::time::timeout_at(until, outcome).await.unwrap_or_else(|_| Err(late()))
    }
}

impl ForwardTask {
    /// Runs until the last handle is dropped.
    pub(crate) async fn run<R: LeaderForwarder>(mut self, forwarder: Arc<R>) {
        let mut waiting: VecDeque<Item> = VecDeque::new();
        let mut in_flight = InFlight::new(IN_FLIGHT);
        while in_flight.wait(&mut self.queue, |item| waiting.push_back(item)).await {
            let are_reports = !waiting.is_empty() && waiting.iter().all(|item| are_engine_reports(&item.batches));
            let time = rest_of_window(&*forwarder, FOLLOWER_WINDOW).or(are_reports.then_some(FOLLOWER_LINGER));
            if in_flight.count() == 0
                && let Some(time) = time
            {
                let take = |item| {
                    waiting.push_back(item);
                    true
                };
                linger(&*forwarder, time, &mut self.queue, take).await;
            }
            while in_flight.has_room()
                && in_flight.is_large_enough(waiting.iter().map(|item| item.bytes).sum())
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
fn take(waiting: &mut VecDeque<Item>, call_bytes: usize) -> Option<Call> {
    let mut call: Option<Call> = None;
    while let Some(item) = waiting.front() {
        let fits = call
            .as_ref()
            .is_none_or(|call| call.leader == item.leader && call.bytes.saturating_add(item.bytes) <= call_bytes);
        if !fits {
            break;
        }
        let Some(item) = waiting.pop_front() else { break };
        if item.reply.is_closed() {
            continue;
        }
        let call = call.get_or_insert_with(|| Call::to(item.leader, item.until));
        call.bytes = call.bytes.saturating_add(item.bytes);
        call.until = call.until.max(item.until);
        call.batches.extend(item.batches);
        call.replies.push(item.reply);
    }
    call
}

struct Call {
    leader: u64,
    until: Instant,
    batches: Vec<Batch>,
    bytes: usize,
    replies: Vec<oneshot::Sender<ProposeResult>>,
}

impl Call {
    fn to(leader: u64, until: Instant) -> Self {
        Self { leader, until, batches: Vec::new(), bytes: 0, replies: Vec::new() }
    }

    async fn send_to(self, forwarder: &impl LeaderForwarder) {
        let outcome = forwarder.forward(self.leader, Command::Deltas(self.batches), self.until).await;
        for reply in self.replies {
            // The caller may have given up.
            let _gone = reply.send(outcome.clone());
        }
    }
}

#[cfg(test)]
mod tests;
