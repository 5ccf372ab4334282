//! Ingest queues of a node. All deltas of a replica go through the same queue, which keeps their order. A queue has
//! one batch in flight, identified by (session, sequence). If the answer is lost, the batch is sent again under the
//! same number before any later one. Otherwise a retry could restore entries that were evicted in between.

use crate::retry::Backoff;
use crate::runtime::Runtime;
use crate::write::error::{CommittedCommand, ProposeError, SubmitError};
use prefixd_index::command::{Batch, Command};
use prefixd_index::delta::Delta;
use std::collections::BTreeMap;
use std::future::Future;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Queues per node. Each has an ingest session. With fewer, events of different replicas wait for each other.
const QUEUES: usize = 64;
/// Submissions that may wait in a queue. There is also a limit in bytes.
const QUEUE_SUBMISSIONS: usize = 8_192;
/// Pauses between the attempts to submit a batch.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(250));
/// Part of a commit's duration that a queue waits for as many events as the last batch had.
const LINGER_PART: u32 = 4;
/// Longest such wait.
const MAX_LINGER: Duration = Duration::from_millis(20);
/// Estimated size of a delta without its hashes.
const DELTA_OVERHEAD_BYTES: usize = 64;

/// Sends a command to the leader, wherever it is, once. Waits for a leader for a short time.
pub(crate) trait CommandSubmitter: Runtime {
    /// Makes one attempt.
    fn submit_once(
        &self,
        command: Command,
        bytes: usize,
        until: Instant,
    ) -> impl Future<Output = Result<CommittedCommand, ProposeError>> + Send;
    /// Waits until this node has applied the log up to `index`. Returns false if `until` comes first.
    fn applied(&self, index: u64, until: Instant) -> impl Future<Output = bool> + Send;
}

/// Receives the outcome of a submission.
type Reply = oneshot::Sender<Result<u64, SubmitError>>;

struct Submission {
    deltas: Vec<Delta>,
    bytes: usize,
    reply: Reply,
}

/// Handle to the ingest queues.
#[derive(Clone)]
pub(crate) struct IngestQueues {
    queues: Vec<mpsc::Sender<Submission>>,
    waiting_bytes: Arc<AtomicUsize>,
    limit_bytes: usize,
    /// Submissions that haven't been answered.
    unanswered: watch::Sender<usize>,
}

/// Limits of the ingest queues.
#[derive(Copy, Clone, Debug)]
pub(crate) struct IngestLimits {
    pub(crate) batch_bytes: usize,
    pub(crate) queue_bytes: usize,
    pub(crate) timeout: Duration,
}

impl IngestQueues {
    /// Starts the queues; they run until `ended`. `session` returns a new session id.
    pub(crate) fn start<C: CommandSubmitter>(
        submitter: Arc<C>,
        limits: IngestLimits,
        mut session: impl FnMut() -> u128,
        ended: &CancellationToken,
    ) -> Self {
        let waiting_bytes = Arc::new(AtomicUsize::new(0));
        let unanswered = watch::Sender::new(0);
        let queues = (0..QUEUES)
            .map(|_| {
                let (send, submissions) = mpsc::channel(QUEUE_SUBMISSIONS);
                let queue = IngestQueue {
                    submissions,
                    submitter: submitter.clone(),
                    limits,
                    session: session(),
                    sequence: 0,
                    waiting_bytes: waiting_bytes.clone(),
                    unanswered: unanswered.clone(),
                    held: None,
                    last_events: 0,
                    last_took: Duration::ZERO,
                };
                let ended = ended.clone();
                submitter.spawn(async move {
                    // The queue was either cancelled, or all of its senders were dropped.
                    let _ended = ended.run_until_cancelled(queue.run()).await;
                });
                send
            })
            .collect();
        Self { queues, waiting_bytes, limit_bytes: limits.queue_bytes, unanswered }
    }

    /// Bytes that wait or are in flight.
    pub(crate) fn waiting_bytes(&self) -> usize {
        self.waiting_bytes.load(Ordering::Relaxed)
    }

    /// Waits until all submissions so far have been answered.
    pub(crate) async fn drained(&self) {
        // Can't fail: `self` holds the sender.
        let mut unanswered = self.unanswered.subscribe();
        let _ended = unanswered.wait_for(|unanswered| *unanswered == 0).await;
    }

    /// Queues deltas at once, after those submitted before. The future returns the highest log index that contains
    /// any of them. Dropping it doesn't withdraw the deltas.
    pub(crate) fn submit(
        &self,
        deltas: Vec<Delta>,
    ) -> impl Future<Output = Result<u64, SubmitError>> + Send + 'static + use<> {
        let enqueued = self.enqueue(deltas);
        async move {
            let mut index = 0;
            for receive in enqueued? {
                let stopping = || SubmitError::Unavailable("this node is stopping".into());
                index = index.max(receive.await.unwrap_or_else(|_| Err(stopping()))?);
            }
            Ok(index)
        }
    }

    fn enqueue(&self, deltas: Vec<Delta>) -> Result<Vec<oneshot::Receiver<Result<u64, SubmitError>>>, SubmitError> {
        let mut by_queue: BTreeMap<usize, (Vec<Delta>, usize)> = BTreeMap::new();
        let mut total = 0;
        for delta in deltas {
            let bytes = estimated_bytes(&delta);
            total += bytes;
            let (queue, held) = by_queue.entry(queue_of(&delta)).or_default();
            queue.push(delta);
            *held += bytes;
        }
        if total > self.limit_bytes {
            let limit = self.limit_bytes;
            return Err(SubmitError::Rejected(format!(
                "an update takes {total} bytes, but the queue limit is {limit}"
            )));
        }
        let full = |what| SubmitError::QueueFull(format!("this node's {what}"));
        if self.waiting_bytes.fetch_add(total, Ordering::Relaxed).saturating_add(total) > self.limit_bytes {
            self.waiting_bytes.fetch_sub(total, Ordering::Relaxed);
            return Err(full("queue has reached its limit in bytes"));
        }
        let mut waiting = Vec::with_capacity(by_queue.len());
        let mut refused = None;
        for (queue, (deltas, bytes)) in by_queue {
            let (reply, receive) = oneshot::channel();
            if refused.is_none() {
                self.unanswered.send_modify(|unanswered| *unanswered += 1);
                if self.queues[queue].try_send(Submission { deltas, bytes, reply }).is_ok() {
                    waiting.push(receive);
                    continue;
                }
                self.unanswered.send_modify(|unanswered| *unanswered -= 1);
            }
            self.waiting_bytes.fetch_sub(bytes, Ordering::Relaxed);
            refused = Some(full("queue has reached its limit in submissions"));
        }
        refused.map_or(Ok(waiting), Err)
    }
}

/// Queue of a replica. It may differ between processes.
fn queue_of(delta: &Delta) -> usize {
    let mut hasher = DefaultHasher::new();
    delta.names().hash(&mut hasher);
    usize::try_from(hasher.finish() % QUEUES as u64).unwrap_or(0)
}

/// Estimated size of a delta in the log.
pub(super) fn estimated_bytes(delta: &Delta) -> usize {
    match delta {
        Delta::Update(update) => DELTA_OVERHEAD_BYTES + update.estimated_bytes(),
        Delta::Event(event) => {
            DELTA_OVERHEAD_BYTES + event.replica.len() + event.tenant.len() + event.model.len() + 128
        }
        Delta::Engine(report) => DELTA_OVERHEAD_BYTES + report.estimated_bytes(),
    }
}

/// Submits a command until it is committed or the time is up.
pub(crate) async fn submit_with_retry<C: CommandSubmitter>(
    submitter: &C,
    command: Command,
    bytes: usize,
    until: Instant,
) -> Result<CommittedCommand, SubmitError> {
    let mut backoff = BACKOFF;
    loop {
        let last = match submitter.submit_once(command.clone(), bytes, until).await {
            Ok(done) => return Ok(done),
            Err(ProposeError::Invalid(reason)) => return Err(SubmitError::Rejected(reason)),
            // Another attempt wouldn't help. Report it now, so that the caller can try another node.
            Err(ProposeError::Submit(error @ SubmitError::NoDiskSpace(_))) => return Err(error),
            Err(ProposeError::NotLeader(_)) => SubmitError::Unavailable("no leader accepted it".into()),
            Err(ProposeError::Submit(error)) => error,
        };
        let pause = backoff.pause(submitter.random_fraction());
        if submitter.now() + pause >= until {
            return Err(last);
        }
        submitter.sleep(pause).await;
    }
}

struct IngestQueue<C> {
    submissions: mpsc::Receiver<Submission>,
    submitter: Arc<C>,
    limits: IngestLimits,
    session: u128,
    sequence: u64,
    waiting_bytes: Arc<AtomicUsize>,
    unanswered: watch::Sender<usize>,
    /// Submission that was taken from the queue but didn't fit into the last batch.
    held: Option<Submission>,
    /// Submissions in the last batch if all were single events, else 0.
    last_events: usize,
    /// Time that the last batch took to be committed.
    last_took: Duration,
}

impl<C: CommandSubmitter> IngestQueue<C> {
    async fn run(mut self) {
        while let Some(first) = self.next().await {
            let (deltas, bytes, replies) = self.gather(first).await;
            self.sequence += 1;
            let batch = Batch { session: self.session, sequence: self.sequence, deltas };
            let began = self.submitter.now();
            let until = began + self.limits.timeout;
            let outcome = submit_with_retry(&*self.submitter, Command::Deltas(vec![batch]), bytes, until)
                .await
                .map(|done| done.index);
            self.last_took = self.submitter.now().saturating_duration_since(began);
            self.waiting_bytes.fetch_sub(bytes, Ordering::Relaxed);
            self.answer(outcome, until, replies);
        }
    }

    async fn next(&mut self) -> Option<Submission> {
        match self.held.take() {
            Some(held) => Some(held),
            None => self.submissions.recv().await,
        }
    }

    /// Joins waiting submissions into one batch, including those whose caller has given up: accepted deltas are
    /// always applied. Callers that send event after event send the next ones when the last are answered, almost at once: the
    /// first of them waits shortly for the others, so that they don't take two log entries each time.
    async fn gather(&mut self, first: Submission) -> (Vec<Delta>, usize, Vec<Reply>) {
        let (mut deltas, mut bytes, mut replies) = (first.deltas, first.bytes, vec![first.reply]);
        let linger = (self.last_took / LINGER_PART).min(MAX_LINGER);
        let linger_until = self.submitter.now() + linger;
        while bytes < self.limits.batch_bytes {
            let next = match self.submissions.try_recv() {
                Ok(next) => next,
                Err(_) if replies.len() < self.last_events => {
                    let left = linger_until.saturating_duration_since(self.submitter.now());
                    tokio::select! {
                        biased;
                        Some(next) = self.submissions.recv() => next,
                        () = self.submitter.sleep(left) => break,
                    }
                }
                Err(_) => break,
            };
            if bytes + next.bytes > self.limits.batch_bytes {
                self.held = Some(next);
                break;
            }
            bytes += next.bytes;
            deltas.extend(next.deltas);
            replies.push(next.reply);
        }
        let is_events = deltas.len() == replies.len() && deltas.iter().all(|delta| matches!(delta, Delta::Event(_)));
        self.last_events = if is_events { replies.len() } else { 0 };
        (deltas, bytes, replies)
    }

    /// Answers the callers once this node has applied the batch. The queue continues meanwhile.
    fn answer(&self, outcome: Result<u64, SubmitError>, until: Instant, replies: Vec<Reply>) {
        let submitter = self.submitter.clone();
        let unanswered = self.unanswered.clone();
        self.submitter.spawn(async move {
            let outcome = match outcome {
                Ok(index) if !submitter.applied(index, until).await => {
                    Err(SubmitError::Unavailable("committed, but not applied on this node in time".into()))
                }
                other => other,
            };
            let answered = replies.len();
            for reply in replies {
                // The caller may have given up.
                let _gone = reply.send(outcome.clone());
            }
            unanswered.send_modify(|unanswered| *unanswered -= answered);
        });
    }
}

#[cfg(test)]
mod tests;
