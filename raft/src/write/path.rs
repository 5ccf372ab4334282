//! The write path of a node, put together.

use crate::context::Context;
use crate::entry_codec;
use crate::node_status::Histogram;
use crate::write::dispatcher::Dispatcher;
use crate::write::early_acks::EarlyAck;
use crate::write::error::{CommittedCommand, SubmitError};
use crate::write::fair_share::FairShare;
use crate::write::ingest_queue::{IngestLimits, IngestQueues, PendingDelta};
use crate::write::submitter::{CommandSubmitter, submit_with_retry};
use crate::write::timeline::Timeline;
use parking_lot::RwLock;
use prefixd_index::command::Command;
use prefixd_index::delta::Delta;
use std::future::Future;
use std::sync::Arc;
use tokio::time::Instant;

/// Size that a background command counts for in the queue of the proposer.
const BACKGROUND_COMMAND_BYTES: usize = 256;

/// Takes in writes and has them committed.
pub(crate) struct WritePath {
    pub(crate) dispatcher: Arc<Dispatcher>,
    ingest: Arc<FairShare>,
    /// Held for reading from the check that the node isn't stopping until a write is queued.
    pub(crate) acknowledging_early: RwLock<()>,
}

impl WritePath {
    /// Starts the tasks of the write path, which run until the node has stopped.
    pub(crate) fn start(context: Arc<Context>) -> Self {
        let config = &context.config;
        let limits = IngestLimits {
            batch_bytes: config.limits.entry_bytes,
            queue_bytes: config.limits.queue_bytes,
            timeout: config.timing.propose_timeout,
            default_ack: config.default_ack,
        };
        let (stopped, published) = (context.stopped.clone(), context.state.published.clone());
        let dispatcher = Dispatcher::start(context);
        let ingest_queues = IngestQueues::start(dispatcher.clone(), limits, rand::random, &stopped);
        Self {
            dispatcher,
            ingest: FairShare::new(ingest_queues, published, limits.queue_bytes),
            acknowledging_early: RwLock::default(),
        }
    }

    /// Queues deltas in order of submission and returns a future of their log index. It resolves once they are committed and
    /// applied on this node. Dropping it withdraws the deltas that haven't been sent to the leader. So does a refusal.
    pub(crate) fn submit(
        &self,
        deltas: Vec<Delta>,
        timeline: Option<&Timeline>,
    ) -> Result<impl Future<Output = Result<u64, SubmitError>> + Send + 'static + use<>, SubmitError> {
        let refused = self.dispatcher.next_refusal();
        if let Some(error) = self.dispatcher.disk_space_error().or_else(|| self.dispatcher.refusal_error()) {
            return Err(error);
        }
        let (mut deltas, withdrawal) = PendingDelta::of_caller(deltas);
        for pending in &mut deltas {
            pending.timeline = timeline.cloned();
        }
        let submitted = self.ingest.submit(deltas);
        Ok(async move {
            let _withdrawal = withdrawal;
            tokio::select! {
                biased;
                outcome = submitted => outcome,
                error = refused => Err(error),
            }
        })
    }

    /// See [`crate::Node::submit_early`].
    pub(crate) fn submit_early(&self, deltas: Vec<Delta>) -> Result<EarlyAck, Vec<Delta>> {
        let context = &self.dispatcher.context;
        let is_in_contact = context.leader_silence() < context.config.timing.election_min;
        let is_refusing = self.dispatcher.refusal_error().is_some();
        if is_refusing
            || !is_in_contact
            || context.reachable_leader().is_none()
            || self.dispatcher.rejection().is_some()
        {
            return Err(deltas);
        }
        self.ingest.submit_early(deltas)
    }

    /// The ingest queues, which track the early acknowledgments.
    pub(crate) fn queues(&self) -> &IngestQueues {
        &self.ingest.queues
    }

    /// Has a command committed, and waits until it is applied on this node. `deadline` can only shorten the configured time
    /// limit.
    pub(crate) async fn propose(
        &self,
        command: Command,
        deadline: Option<Instant>,
    ) -> Result<CommittedCommand, SubmitError> {
        if let Some(error) = self.dispatcher.disk_space_error() {
            return Err(error);
        }
        let limit = Instant::now() + self.dispatcher.context.config.timing.propose_timeout;
        let deadline = deadline.map_or(limit, |deadline| limit.min(deadline));
        let bytes = entry_codec::encode_forward(&command).map_or(0, |bytes| bytes.len());
        let committed = submit_with_retry(&*self.dispatcher, || command.clone(), bytes, deadline).await?;
        match self.dispatcher.applied(committed.index, deadline).await {
            true => Ok(committed),
            false => Err(SubmitError::Unavailable("committed, but not applied on this node in time".into())),
        }
    }

    /// Proposes a command of a background task, if this node leads. Returns true if another one of its kind would have more to
    /// do. Errors are only logged: the task will try again, here or on the next leader.
    pub(crate) async fn propose_in_background(&self, command: Command) -> bool {
        let limit = self.dispatcher.context.config.timing.propose_timeout;
        let proposed = self.dispatcher.propose_as_leader(command, BACKGROUND_COMMAND_BYTES);
        match tokio::time::timeout(limit, proposed).await {
            Ok(Ok(committed)) => committed.reply.wants_sweep,
            Ok(Err(error)) => {
                tracing::debug!(?error, "background command not committed");
                false
            }
            Err(_) => false,
        }
    }

    /// Bytes in the ingest queues.
    pub(crate) fn queue_bytes(&self) -> usize {
        self.ingest.waiting_bytes()
    }

    /// Waits until each submission so far has its result.
    pub(crate) async fn drained(&self) {
        self.ingest.drained().await;
    }

    /// Time from the proposal of log entries until they are applied.
    pub(crate) fn proposal_latency(&self) -> Histogram {
        self.dispatcher.proposer.latency()
    }
}
