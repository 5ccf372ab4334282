//! The entry point for the writes of a node. Deltas are batched in the ingest queues; other commands go directly to the
//! leader.

use crate::context::Context;
use crate::entry_codec;
use crate::node_status::Histogram;
use crate::types::Reply;
use crate::write::dispatcher::Dispatcher;
use crate::write::early_acks::EarlyAck;
use crate::write::error::{CommittedCommand, ProposeError, SubmitError, SubmitResult, Unavailable};
use crate::write::fair_share::FairShare;
use crate::write::ingest_queue::{IngestLimits, IngestQueues, PendingDelta};
use crate::write::submitter::{CommandSubmitter, submit_with_retry};
use crate::write::timeline::Timeline;
use parking_lot::{RwLock, RwLockReadGuard};
use prefixd_index::command::Command;
use prefixd_index::delta::Delta;
use prefixd_net::failures::Operation;
use std::sync::Arc;
use tokio::time::Instant;

/// Assumed size of a background command in the queue of the proposer.
const BACKGROUND_COMMAND_BYTES: usize = 256;

/// Accepts writes and commits them through the leader.
pub(crate) struct WritePath {
    pub(crate) dispatcher: Arc<Dispatcher>,
    ingest: Arc<FairShare>,
    /// Locked for reading during an early acknowledgment.
    acknowledging_early: RwLock<()>,
    /// The results of [`Self::propose_best_effort`].
    pub(crate) background_commands: Operation,
}

impl WritePath {
    /// Starts the tasks of the write path, which run until the node has stopped.
    pub(crate) fn start(context: Arc<Context>) -> Self {
        let config = &context.config;
        let limits = IngestLimits {
            batch_bytes: config.limits.entry_bytes,
            max_pending_bytes: config.limits.queue_bytes,
            timeout: config.timing.propose_timeout,
        };
        let stopped = context.stopped.clone();
        let published = context.state.published.clone();
        let background_commands = context.failures.operation("commit sweeps, audits and parameters");
        let dispatcher = Dispatcher::start(context);
        let ingest_queues = IngestQueues::start(dispatcher.clone(), limits, &stopped);
        Self {
            dispatcher,
            ingest: FairShare::new(ingest_queues, published, limits.max_pending_bytes),
            acknowledging_early: RwLock::default(),
            background_commands,
        }
    }

    /// Queues deltas in order of submission. The future returns their log index once they are committed, and applied on
    /// this node. If it is dropped, or if this node begins to refuse writes, the deltas that haven't been sent to the
    /// leader are withdrawn.
    pub(crate) fn submit(
        &self,
        deltas: Vec<Delta>,
        timeline: Option<&Timeline>,
    ) -> Result<impl Future<Output = SubmitResult> + Send + 'static + use<>, SubmitError> {
        // Subscribe before the check, so that no refusal is missed in between.
        let refused = self.dispatcher.next_refusal();
        self.dispatcher.check_local()?;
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

    /// Queues the deltas of one replica for a caller that doesn't wait for their commit. Returns the deltas instead if
    /// this node doesn't expect to commit them promptly.
    pub(crate) fn try_submit_early(&self, deltas: Vec<Delta>) -> Result<EarlyAck, Vec<Delta>> {
        if !self.expects_prompt_commit() {
            return Err(deltas);
        }
        self.ingest.try_submit_early(deltas)
    }

    /// Marks an early acknowledgment as in progress until the guard is dropped.
    pub(crate) fn early_ack_guard(&self) -> RwLockReadGuard<'_, ()> {
        self.acknowledging_early.read()
    }

    /// Blocks until no [`Self::early_ack_guard`] is held. A stopping node calls this before it drains the queues, so
    /// that no acknowledged write is queued after the drain.
    pub(crate) fn wait_for_early_ack_guards(&self) {
        drop(self.acknowledging_early.write());
    }

    fn expects_prompt_commit(&self) -> bool {
        let context = &self.dispatcher.context;
        context.leader_silence() < context.config.timing.election_min
            && self.dispatcher.refusal().is_none()
            && context.reachable_leader().is_some()
            && self.dispatcher.check_quorum_disks().is_ok()
    }

    /// The ingest queues, which track the early acknowledgments.
    pub(crate) fn queues(&self) -> &IngestQueues {
        &self.ingest.queues
    }

    /// Commits a command, and waits until it is applied on this node. `deadline` can only shorten the configured
    /// timeout. Unlike deltas, a command is attempted even while this node refuses writes.
    pub(crate) async fn propose(
        &self,
        command: Command,
        deadline: Option<Instant>,
    ) -> Result<CommittedCommand, SubmitError> {
        self.dispatcher.check_local_disk()?;
        let default_deadline = Instant::now() + self.dispatcher.context.config.timing.propose_timeout;
        let deadline = deadline.map_or(default_deadline, |deadline| deadline.min(default_deadline));
        // If the command can't be encoded, the attempt to submit it reports the error.
        let bytes = entry_codec::encode_forward(&command).map_or(0, |encoded| encoded.len());
        let committed = submit_with_retry(&*self.dispatcher, || command.clone(), bytes, deadline).await?;
        if !self.dispatcher.wait_until_applied(committed.index, deadline).await {
            return Err(Unavailable::NotApplied.into());
        }
        Ok(committed)
    }

    /// Proposes a command of a background task, if this node leads. Waits for its reply, and returns `None` if it
    /// wasn't committed in time. The task needs no error: it will try again, here or on the next leader.
    pub(crate) async fn propose_best_effort(&self, command: Command) -> Option<Reply> {
        let timeout = self.dispatcher.context.config.timing.propose_timeout;
        let proposed = self.dispatcher.propose_as_leader(command, BACKGROUND_COMMAND_BYTES);
        match tokio::time::timeout(timeout, proposed).await {
            Ok(Ok(committed)) => {
                self.background_commands.clear();
                return Some(committed.reply);
            }
            Ok(Err(ProposeError::NotLeader(_))) => {}
            Ok(Err(ProposeError::Submit(error))) => self.background_commands.record_error(error),
            Err(_elapsed) => self.background_commands.record_error(format!("no commit within {timeout:?}")),
        }
        None
    }

    /// Bytes of the deltas that wait or are in flight.
    pub(crate) fn pending_bytes(&self) -> usize {
        self.ingest.pending_bytes()
    }

    /// Waits until every submission has an outcome.
    pub(crate) async fn drained(&self) {
        self.ingest.drained().await;
    }

    /// Time from the proposal of log entries until they are applied.
    pub(crate) fn proposal_latency(&self) -> Histogram {
        self.dispatcher.proposer.latency()
    }
}
