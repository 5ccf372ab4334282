//! The public [`Node`]: its components, and its methods for writes, lookups and status. The files of this folder add
//! the methods for its start, its stop and its other services.
//!
//! A *delta* is a change to a replica's cache, as it is logged. An *early acknowledgment* confirms a write before it is
//! committed. A *finding* describes a problem and its fix to an operator.

pub(crate) mod admin_extension;
pub(crate) mod admin_server;
mod admin_status;
mod apply_backlog;
pub(crate) mod background;
mod block_sizes;
mod compaction;
pub(crate) mod elections;
pub(crate) mod index_cap;
mod join_cluster;
mod leader_tasks;
mod listing;
pub(crate) mod live_channel;
pub(crate) mod peer_server;
pub(crate) mod recovery;
mod rejoin;
mod replica_table;
mod report_warnings;
pub(crate) mod silent_engines;
pub(crate) mod start;
pub(crate) mod start_check;
pub(crate) mod stop;

use crate::config::Peer;
use crate::consensus::instance::RunningRaft;
use crate::context::Context;
use crate::context::fatal_error::FatalError;
use crate::disk::storage::Storage;
use crate::health::state::Health;
use crate::membership::state::MembershipState;
use crate::node_status::{NodeStatus, WriteMetrics};
use crate::recovery::backup::online::Restores;
use crate::recovery::backup::take::Backups;
use crate::runtime::wall_us;
use crate::state::change_history::HistoryPage;
use crate::state::cluster_clock;
use crate::state::published::{Published, StateDigest};
use crate::write::early_acks::EarlyAck;
use crate::write::error::{CommittedCommand, SubmitError, Unavailable};
use crate::write::path::WritePath;
use crate::write::timeline::Timeline;
use admin_extension::AdminExtension;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use prefixd_index::command::Command;
use prefixd_index::delta::Delta;
use prefixd_index::{Totals, View};
use prefixd_net::failures::Failures;
use prefixd_proto::admin::ExplainRouteResponse;
use prefixd_proto::finding::Finding;
use prefixd_proto::inferencecache::LookupRouteRequest;
use prefixd_proto::node::CallOutcomes;
use prefixd_proto::{explanations, lookups};
use std::collections::BTreeSet;
use std::future::Future;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// A running node. Clones share it. It runs until [`Node::stop`], or until the process ends.
#[derive(Clone)]
pub struct Node {
    pub(crate) inner: Arc<Inner>,
}

/// The components of a node, each of which depends only on those above it, and the application's callbacks.
pub(crate) struct Inner {
    pub(crate) context: Arc<Context>,
    pub(crate) membership: Arc<MembershipState>,
    pub(crate) write: Arc<WritePath>,
    pub(crate) backups: Backups,
    pub(crate) restores: Restores,
    pub(crate) storage: Arc<Storage>,
    pub(crate) health: Arc<Health>,
    /// See [`Node::watch_leadership`].
    pub(crate) leadership: watch::Sender<bool>,
    /// The names of the lost voters, while a recovery is requested. See [`Node::recovery_requested`].
    pub(crate) recovery_request: watch::Sender<Option<Vec<String>>>,
    /// See [`Node::set_finding_source`].
    pub(crate) finding_source: OnceLock<FindingSource>,
    /// Unset during the start, and `None` if the process has no extension. See [`Node::set_admin_extension`].
    pub(crate) admin_extension: OnceLock<Option<Weak<dyn AdminExtension>>>,
    /// See [`Node::set_subscription_handler`].
    pub(crate) subscription_handler: OnceLock<SubscriptionHandler>,
    /// See [`Node::add_call_handler`].
    pub(crate) call_handlers: parking_lot::Mutex<Vec<CallHandler>>,
    /// See [`Node::set_activity_handler`].
    pub(crate) activity_handler: OnceLock<ActivityHandler>,
    /// Earliest time for the next page of any listing. See [`Node::list`].
    pub(crate) next_page_at: tokio::sync::Mutex<Instant>,
}

/// Messages to or from another member. The stream ends when the connection fails.
type Messages = BoxStream<'static, Bytes>;

/// Answers a call of another member, or returns `None` for an unknown call.
pub(crate) type CallHandler = Box<dyn Fn(Bytes) -> Option<Messages> + Send + Sync>;

/// Encodes the recent traffic of a node, or returns `None` to refuse the call.
pub(crate) type ActivityHandler = Box<dyn Fn(Node) -> BoxFuture<'static, Option<Bytes>> + Send + Sync>;

/// Maps a subscriber's messages to this node's messages, or returns `None` to refuse the subscriber.
pub(crate) type SubscriptionHandler = Box<dyn Fn(Messages) -> Option<Messages> + Send + Sync>;

/// Returns the current findings of the components around the Raft node.
pub(crate) type FindingSource = Box<dyn Fn() -> Vec<Finding> + Send + Sync>;

impl Node {
    /// Sets the handler of the admin calls that this crate doesn't implement, or declares with `None` that there is no
    /// handler. Only the first call has an effect.
    pub fn set_admin_extension(&self, extension: Option<Weak<dyn AdminExtension>>) {
        _ = self.inner.admin_extension.set(extension);
    }

    /// Sets a function that adds findings to the node's status. Only the first call has an effect.
    pub fn set_finding_source(&self, source: impl Fn() -> Vec<Finding> + Send + Sync + 'static) {
        _ = self.inner.finding_source.set(Box::new(source));
    }

    /// The record of background work. Each operation in it that keeps failing is a finding of this node.
    pub fn failures(&self) -> &Failures {
        &self.inner.context.failures
    }

    /// Replaces [`NodeConfig::members`](crate::config::NodeConfig::members).
    pub fn set_wanted_members(&self, members: &[Peer]) {
        *self.inner.context.wanted_members.lock() = members.to_vec();
    }

    /// Returns the [start ids](NodeStatus::start_id) of the other members that are ready.
    pub fn ready_peer_start_ids(&self) -> BTreeSet<u64> {
        let statuses = self.inner.context.member_statuses().into_values().flatten();
        statuses.filter(|status| status.ready).map(|status| status.start_id).collect()
    }

    /// Waits until the statuses of the peers have next been updated.
    pub async fn peer_statuses_updated(&self) {
        self.inner.context.peers.poll_ended.notified().await;
    }

    /// Sets the results of the clients' recent calls, from which this node and its peers make findings.
    pub fn set_call_outcomes(&self, calls: Vec<CallOutcomes>) {
        self.inner.health.outcomes.lock().calls = calls;
    }

    /// Queues deltas and returns a future of their log index. It resolves once they are committed and applied on this
    /// node. The deltas of a replica are applied in the order of the calls. Dropping the future withdraws the deltas
    /// that haven't been sent to the leader.
    ///
    /// # Errors
    /// The queue is full, or the deltas were refused or not committed in time. In the last case they may still be
    /// applied.
    pub fn submit(
        &self,
        deltas: Vec<Delta>,
    ) -> impl Future<Output = Result<u64, SubmitError>> + Send + 'static + use<> {
        self.submit_with_timeline(deltas, None)
    }

    /// Like [`Node::submit`], and records the progress of the deltas.
    ///
    /// # Errors
    /// Those of [`Node::submit`].
    pub fn submit_with_timeline(
        &self,
        deltas: Vec<Delta>,
        timeline: Option<&Timeline>,
    ) -> impl Future<Output = Result<u64, SubmitError>> + Send + 'static + use<> {
        let submitted = match self.check_not_removed() {
            Err(error) => Err(error),
            Ok(()) if self.is_stopping() => Err(Unavailable::Stopping.into()),
            Ok(()) => self.inner.write.submit(deltas, timeline),
        };
        async move { submitted?.await }
    }

    /// Queues writes of one replica, in order with [`Node::submit`], for a caller that doesn't wait for their commit.
    /// They are lost if the process crashes, or if they aren't committed within the time limit of a write.
    ///
    /// # Errors
    /// Returns the deltas if this node doesn't expect to commit them promptly, or has too many such writes. The caller
    /// then passes them to [`Node::submit`].
    pub fn submit_early(&self, deltas: Vec<Delta>) -> Result<EarlyAck, Vec<Delta>> {
        if self.check_not_removed().is_err() {
            return Err(deltas);
        }
        // `Node::stop` takes this lock before it drains the queues, so it can't miss a write that is accepted here.
        let _acknowledging_early = self.inner.write.early_ack_guard();
        if self.is_stopping() {
            return Err(deltas);
        }
        self.inner.write.try_submit_early(deltas)
    }

    /// The early acknowledgment that covers all writes so far.
    pub fn last_early_ack(&self) -> EarlyAck {
        self.inner.write.queues().early_acks().last()
    }

    /// True if this node has applied or given up all writes up to an early acknowledgment.
    pub fn is_settled(&self, ack: EarlyAck) -> bool {
        self.inner.write.queues().early_acks().is_settled(ack)
    }

    /// Sends the queued writes at once, and waits until [`Node::is_settled`] is true, or the node has stopped.
    pub async fn flush(&self, ack: EarlyAck) {
        self.inner.context.stopped.run_until_cancelled(self.inner.write.queues().flush(ack)).await;
    }

    /// Largest estimated size in bytes at which an update can share a log entry with other updates.
    pub fn max_update_bytes(&self) -> usize {
        self.inner.context.config.limits.entry_bytes
    }

    /// Commits a command through the leader. Returns its log index once it is applied on this node.
    ///
    /// # Errors
    /// The command was refused, or not committed in time. In the second case it may still be applied.
    pub async fn propose(&self, command: Command) -> Result<u64, SubmitError> {
        self.check_not_removed()?;
        let dispatcher = &self.inner.write.dispatcher;
        // Subscribe before the check, so that a refusal that begins in between is not missed.
        let refused = dispatcher.next_refusal();
        dispatcher.check_local()?;
        tokio::select! {
            biased;
            committed = self.inner.write.propose(command, None) => Ok(committed?.index),
            error = refused => Err(error),
        }
    }

    /// Like [`Node::propose`], but for an operator: keeps trying until `deadline`, even while this node refuses other
    /// writes. The configured timeout of a write always applies, and is the only limit with `None`.
    pub(crate) async fn propose_until(
        &self,
        command: Command,
        deadline: Option<Instant>,
    ) -> Result<CommittedCommand, SubmitError> {
        self.check_not_removed()?;
        self.inner.write.propose(command, deadline).await
    }

    /// Rejects a write if this node was removed from its cluster, or has left it because of its disk.
    fn check_not_removed(&self) -> Result<(), SubmitError> {
        let disk_problem = self.inner.context.untrusted_disk.get().map(|disk| disk.reason.clone());
        match disk_problem.or_else(|| self.inner.membership.removal_reason()) {
            Some(reason) => Err(Unavailable::NotReplicating { status: reason }.into()),
            None => Ok(()),
        }
    }

    /// Returns a handle for lookups, which sees entries as they are applied. Cheap. Don't keep the handle, because the
    /// installation of a snapshot replaces the index.
    pub fn view(&self) -> Arc<View> {
        self.published().view.load_full()
    }

    /// Explains how this node answers a lookup. Blocks for up to about 100 ms if thousands of replicas match.
    pub fn explain(&self, lookup: &LookupRouteRequest) -> ExplainRouteResponse {
        let config = &self.inner.context.config;
        let media = lookups::media(lookup);
        let request = lookups::request(lookup, &lookup.block_hashes, &media, config.max_token_ids);
        explanations::response(self.view().explain_by_name(&request, self.now_us(), &config.rank))
    }

    /// Cluster time in microseconds since the Unix epoch. Never runs backwards on a node. Cheap.
    pub fn now_us(&self) -> u64 {
        self.published().now_us()
    }

    /// Converts a producer's timestamp to cluster time. A missing timestamp, which is 0, stays missing.
    pub fn report_time_us(&self, timestamp_us: u64) -> u64 {
        if timestamp_us == 0 { 0 } else { cluster_clock::report_time_us(timestamp_us, wall_us(), self.now_us()) }
    }

    /// Brings [`Node::now_us`] up to date by committing a [`Command::Sweep`]. After a start, the clock continues from
    /// the last timestamp in the log, however old that is, and jumps forward when the next entry is applied. Does
    /// nothing without recent contact with a leader.
    ///
    /// # Errors
    /// The sweep isn't applied on this node within the longest election timeout.
    pub async fn sync_clock(&self) -> Result<(), SubmitError> {
        let timeout = self.inner.context.config.timing.election_max;
        if self.leader_silence() < timeout {
            self.inner.write.propose(Command::Sweep, Some(Instant::now() + timeout)).await?;
        }
        Ok(())
    }

    fn published(&self) -> &Published {
        &self.inner.context.state.published
    }

    /// Highest log index applied on this node. Cheap.
    pub fn applied_index(&self) -> u64 {
        self.published().applied_index()
    }

    /// Watches the highest log index applied on this node.
    pub fn watch_applied(&self) -> watch::Receiver<u64> {
        self.published().watch_applied()
    }

    /// Returns the changes to the replicas' caches in up to `limit` log entries, starting at log index `index`.
    pub fn changes_since(&self, index: u64, limit: usize) -> HistoryPage {
        self.published().changes.since(index, limit)
    }

    /// The cluster that this node belongs to. Cheap.
    pub fn cluster_id(&self) -> Option<u128> {
        self.inner.context.identity.get().map(|me| me.cluster_id)
    }

    /// Staleness of this node: an upper bound of the milliseconds since its applied index was the leader's commit
    /// index. [`crate::UNKNOWN_STALE_MS`] if the node hasn't caught up since its start. Takes no lock.
    pub fn stale_ms(&self) -> u64 {
        self.inner.context.stale_ms()
    }

    /// Time since this node last heard from a leader, or from a quorum if it is the leader. Counts from the node's
    /// start if neither has happened. A node that has contact may still be far behind: see [`Node::stale_ms`].
    pub fn leader_silence(&self) -> Duration {
        self.inner.context.leader_silence()
    }

    /// Sizes of the index.
    pub fn totals(&self) -> Totals {
        self.published().summary().totals
    }

    /// True while this node leads. Cheap.
    pub fn is_leader(&self) -> bool {
        self.inner.context.is_leader()
    }

    /// Watches [`Node::is_leader`], with a delay of up to 100 ms. The value is false once the node has begun to stop.
    pub fn watch_leadership(&self) -> watch::Receiver<bool> {
        self.inner.leadership.subscribe()
    }

    /// Returns the digest of the state at a log index, if this node knows it.
    pub fn digest_at(&self, index: u64) -> Option<u128> {
        self.published().digest_at(index)
    }

    /// Returns the latest log index that has a digest, and that digest.
    pub(crate) fn latest_digest(&self) -> Option<StateDigest> {
        self.published().latest_digest()
    }

    /// Waits for the first fatal error, after which the node can't replicate.
    pub async fn failed(&self) -> FatalError {
        self.inner.context.fatal_error.wait().await.clone()
    }

    /// After a fatal error, marks the disk as failed, which rejects all further writes and stops Raft.
    /// The index can still be read.
    pub fn mark_disk_failed_after_fatal_error(&self) {
        let context = &self.inner.context;
        if let Some(why) = context.fatal_error.get() {
            context.disk_space.set_failed(&why.to_string());
        }
    }

    /// Waits for an error that must end the process. On a [standalone](crate::NodeConfig::standalone) node, only the
    /// panic of a task is such an error. After any other, this method marks the disk as failed, and keeps waiting.
    pub async fn exit_required(&self) -> FatalError {
        let context = &self.inner.context;
        let error = self.failed().await;
        if !context.is_standalone() || matches!(error, FatalError::TaskPanicked(_)) {
            return error;
        }
        self.mark_disk_failed_after_fatal_error();
        context.task_panic.wait().await.clone()
    }

    /// True while the index can't be updated, because the disk is low on space, has failed, or is stalled.
    pub fn has_disk_problem(&self) -> bool {
        self.inner.health.disk_problem().is_some()
    }

    /// True if this node has joined a cluster and caught up, so that load balancers should send it requests.
    pub fn is_ready(&self) -> bool {
        self.inner.context.is_ready()
    }

    /// Waits until [`Node::is_ready`] is true.
    pub async fn ready(&self) {
        // Can't fail: this node holds the sender.
        _ = self.inner.context.unready_reason.subscribe().wait_for(Option::is_none).await;
    }

    /// Waits until this node has refused writes for `duration` from now on, without interruption. A node refuses writes
    /// that another node may accept, for example while it is cut off.
    pub async fn refused_writes_for(&self, duration: Duration) {
        self.inner.write.dispatcher.refused_for(duration).await;
    }

    /// Explains to an operator why this node isn't ready. Returns `None` if it is ready.
    pub fn unready_reason(&self) -> Option<String> {
        self.inner.context.unready_reason()
    }

    /// Describes for callers why this node takes no part in a cluster.
    pub fn no_raft_reason(&self) -> String {
        self.inner.context.no_raft_reason()
    }

    /// True once the node has begun to stop, on request or after a failure.
    pub fn is_stopping(&self) -> bool {
        self.inner.context.stopping.is_cancelled()
    }

    /// Who sets the policies, according to this node's configuration.
    pub fn policy_source(&self) -> prefixd_proto::policy::PolicySource {
        self.inner.context.config.policy_source
    }

    /// Status of this node and its view of the cluster.
    pub fn status(&self) -> NodeStatus {
        self.inner.health.status()
    }

    /// Latencies and counts of writes and evictions, which are not in [`Node::status`].
    pub fn write_metrics(&self) -> WriteMetrics {
        WriteMetrics {
            fsync: self.inner.storage.log_callbacks.fsync.lock().clone(),
            proposal: self.inner.write.proposal_latency(),
            early_acks: self.inner.write.queues().early_acks().count(),
            lost_blocks: self.inner.write.queues().early_acks().lost_blocks(),
            evictions: self.published().summary().evictions,
        }
    }

    /// Transfers leadership to another voter, if this node leads. The node goes on working, and forwards writes to the
    /// new leader.
    pub async fn transfer_leadership(&self) {
        if let Some(RunningRaft { me, raft }) = self.inner.context.running_raft() {
            self.inner.membership.resign(&me, &raft).await;
        }
    }
}
