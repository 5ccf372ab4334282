//! Sends a command to the leader: to the local proposer if this node leads, else over the network.

use crate::config::DefaultAck;
use crate::context::Context;
use crate::entry_codec;
use crate::runtime::{Runtime, wall_us};
use crate::transport::channels::{Purpose, describe_error};
use crate::types::{Proposal, Reply, TypeConfig};
use crate::write::error::{CommittedCommand, ProposeError, ProposeResult, SubmitError};
use crate::write::forwarding::{ForwardQueue, LeaderForwarder};
use crate::write::proposer::{self, Proposer, RaftWriter};
use crate::write::refusal::Refusal;
use crate::write::submitter::CommandSubmitter;
use crate::write::timeline::LeaderTimes;
use crate::write::timestamps::Timestamps;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::alias::WatchReceiverOf;
use prefixd_index::command::Command;
use prefixd_proto::node as wire;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// Time that one attempt waits for a leader to be elected.
const LEADER_WAIT: Duration = Duration::from_millis(200);

/// Sends commands to the leader.
pub(crate) struct Dispatcher {
    pub(crate) context: Arc<Context>,
    pub(crate) proposer: Proposer,
    forward_queue: ForwardQueue,
    timestamps: Timestamps,
    refusal: watch::Sender<Option<Refusal>>,
}

impl Dispatcher {
    /// Starts the proposer and the forwarding task, which run until the node has stopped.
    pub(crate) fn start(context: Arc<Context>) -> Arc<Self> {
        let limits = &context.config.limits;
        let (proposer, proposer_task) = Proposer::new(limits.entry_bytes, limits.queue_bytes);
        let (forward_queue, forward_task) = ForwardQueue::new(limits.entry_bytes);
        let stopped = context.stopped.clone();
        let dispatcher = Arc::new(Self {
            context,
            proposer,
            forward_queue,
            timestamps: Timestamps::default(),
            refusal: watch::Sender::new(None),
        });
        // The tasks hold the router, which holds their queues: without `stopped` they would never end.
        let (ended, task) = (stopped.clone(), proposer_task.run(dispatcher.clone()));
        tokio::spawn(async move { ended.run_until_cancelled(task).await });
        let task = forward_task.run(dispatcher.clone());
        tokio::spawn(async move { stopped.run_until_cancelled(task).await });
        dispatcher
    }

    /// Sets why this node refuses writes, and logs a change.
    pub(crate) fn set_refusal(&self, refusal: Option<Refusal>) {
        if !self.refusal.send_if_modified(|current| std::mem::replace(current, refusal) != refusal) {
            return;
        }
        match refusal {
            Some(reason) => tracing::warn!(%reason, "refusing writes"),
            None => tracing::info!("no longer refusing writes"),
        }
    }

    /// Error for writes while this node refuses them.
    pub(crate) fn refusal_error(&self) -> Option<SubmitError> {
        let refusal = (*self.refusal.borrow())?;
        Some(SubmitError::Unavailable(refusal.to_string()))
    }

    /// Returns a future that resolves when this node next begins to refuse writes.
    pub(crate) fn next_refusal(&self) -> impl Future<Output = SubmitError> + Send + 'static + use<> {
        let mut refusals = self.refusal.subscribe();
        async move {
            while refusals.changed().await.is_ok() {
                let refusal = *refusals.borrow_and_update();
                if let Some(refusal) = refusal {
                    return SubmitError::Unavailable(refusal.to_string());
                }
            }
            std::future::pending().await
        }
    }
}

impl Runtime for Dispatcher {
    fn queued_reports_clock_us(&self) -> Option<u64> {
        // Cluster time lags by the delay with which a node applies entries, so the wall clocks agree better.
        (self.context.config.default_ack == DefaultAck::Queued).then(wall_us)
    }
}

impl RaftWriter for Dispatcher {
    async fn write(&self, proposal: Proposal) -> ProposeResult {
        match self.context.raft() {
            Some((_, raft)) => proposer::write(&raft, proposal).await,
            None => Err(ProposeError::NotLeader(None)),
        }
    }

    async fn timestamp(&self) -> u64 {
        self.timestamps.next(self).await
    }
}

impl CommandSubmitter for Dispatcher {
    async fn submit_once(&self, command: Command, bytes: usize, deadline: Instant) -> ProposeResult {
        let Some((me, raft)) = self.context.raft() else {
            return Err(unavailable(self.context.no_raft_reason()));
        };
        let mut watched = raft.metrics();
        let known = watched.borrow_watched().current_leader;
        let leader = match known {
            Some(leader) => leader,
            None => {
                // After a change or the timeout, the metrics are read again.
                let _changed =
                    tokio::time::timeout_at(deadline.min(Instant::now() + LEADER_WAIT), watched.changed()).await;
                watched.borrow_watched().current_leader.ok_or(ProposeError::NotLeader(None))?
            }
        };
        if leader != me.node_id {
            let Command::Deltas(batches) = command else { return self.forward(leader, command, deadline).await };
            // Refused callers continue on another node, so their deltas must not reach the leader later.
            return tokio::select! {
                result = self.forward_queue.send(leader, batches, bytes, deadline) => result,
                error = self.next_refusal() => Err(ProposeError::Submit(error)),
            };
        }
        let proposed = tokio::time::timeout_at(deadline, self.propose_as_leader(command, bytes)).await;
        proposed.unwrap_or_else(|_| Err(unavailable("not committed by a quorum in time")))
    }

    async fn applied(&self, index: u64, deadline: Instant) -> bool {
        let mut applied = self.context.state.published.applied();
        let reached = tokio::time::timeout_at(deadline, applied.wait_for(|at| *at >= index)).await;
        matches!(reached, Ok(Ok(_)))
    }

    fn next_leader(&self) -> impl Future<Output = ()> + Send {
        let watched = self.context.raft().map(|(_, raft)| raft.server_metrics());
        let leader = watched.as_ref().and_then(|watched| watched.borrow_watched().current_leader);
        async move {
            if let Some(watched) = watched
                && another_leader(watched, leader).await
            {
                return;
            }
            std::future::pending().await
        }
    }
}

impl LeaderForwarder for Dispatcher {
    async fn forward(&self, leader: u64, command: Command, deadline: Instant) -> ProposeResult {
        let Some((me, raft)) = self.context.raft() else { return Err(ProposeError::NotLeader(None)) };
        let addr = self.context.addr_of(&raft.metrics().borrow_watched(), leader);
        let addr = addr.ok_or(ProposeError::NotLeader(None))?;
        // The full metrics change with each entry and would wake each pending call.
        let leader_changed = another_leader(raft.server_metrics(), Some(leader));
        let command = entry_codec::encode_forward(&command).map_err(|e| ProposeError::Invalid(e.to_string()))?;
        let client = self.context.dialer.node_client(&addr, Purpose::Requests);
        let mut client = client.map_err(|why| unavailable(format!("{addr} {why}")))?;
        let mut request =
            tonic::Request::new(wire::ForwardRequest { header: Some(me.header(leader)), command: command.into() });
        request.set_timeout(deadline.saturating_duration_since(Instant::now()));
        let response = tokio::select! {
            response = client.forward(request) => response,
            _ = leader_changed => return Err(ProposeError::NotLeader(None)),
            error = self.next_refusal() => return Err(ProposeError::Submit(error)),
            () = tokio::time::sleep_until(deadline) => return Err(unavailable("the leader did not answer in time")),
        };
        let response = response.map_err(|error| {
            self.context.election.report_broken_connection();
            unavailable(format!("call to the last known leader at {addr}: {}", describe_error(&error)))
        })?;
        let response = response.into_inner();
        use wire::forward_response::Outcome;
        match response.outcome() {
            Outcome::Committed => Ok(CommittedCommand {
                index: response.index,
                reply: Reply { removed: response.removed, wants_sweep: response.wants_sweep },
                times: LeaderTimes {
                    commit: Duration::from_micros(response.commit_us),
                    apply: Duration::from_micros(response.apply_us),
                },
            }),
            Outcome::NotLeader | Outcome::Unspecified => Err(ProposeError::NotLeader(response.leader)),
            Outcome::QueueFull => Err(ProposeError::Submit(SubmitError::QueueFull(response.reason))),
            Outcome::Unavailable => Err(unavailable(response.reason)),
            Outcome::NoDiskSpace => Err(ProposeError::Submit(SubmitError::NoDiskSpace(response.reason))),
            Outcome::Refused => Err(ProposeError::Invalid(response.reason)),
        }
    }
}

/// Waits until another node than `leader` leads. Returns false if Raft ends first.
async fn another_leader(
    mut watched: WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>,
    leader: Option<u64>,
) -> bool {
    loop {
        let current = watched.borrow_watched().current_leader;
        if current.is_some() && current != leader {
            return true;
        }
        if watched.changed().await.is_err() {
            return false;
        }
    }
}

fn unavailable(why: impl Into<String>) -> ProposeError {
    ProposeError::Submit(SubmitError::Unavailable(why.into()))
}
