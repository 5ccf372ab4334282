//! The server side of the calls between nodes. A call between members has a header that names its cluster and the
//! node id of its target, which identifies a disk. The call is *admitted* only if both match this node, and the feature
//! levels are compatible.

use crate::consensus::instance::{Raft, RunningRaft};
use crate::entry_codec;
use crate::invariants::can_share_log;
use crate::node::apply_backlog::ApplyBacklog;
use crate::node::elections::{VoteKind, answer_probe, answer_vote};
use crate::node::{Inner, live_channel};
use crate::runtime::micros;
use crate::state::snapshot_codec;
use crate::transport::channels::MAX_NODE_MESSAGE_BYTES;
use crate::transport::disk_history::DiskState;
use crate::transport::limits::call_timeout;
use crate::types::{
    LogId, TypeConfig, log_id_from_wire, log_id_to_wire, log_pos, stored_vote, vote_from_wire, vote_to_wire,
};
use crate::write::error::{CommittedCommand, ProposeError, Rejected, SubmitError};
use crate::write::submitter::CommandSubmitter;
use futures::stream::{BoxStream, Stream, StreamExt};
use futures::{FutureExt, stream};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, VoteRequest};
use parking_lot::Mutex;
use prefixd_net::tls::remote_addr;
use prefixd_proto::node as wire;
use prefixd_proto::node::node_server::{Node, NodeServer};
use prefixd_storage::{LogPos, Vote};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming};

/// The node service.
pub(crate) struct NodeService {
    node: Arc<Inner>,
}

pub(crate) fn server(node: Arc<Inner>) -> NodeServer<NodeService> {
    NodeServer::new(NodeService { node })
        .max_decoding_message_size(MAX_NODE_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_NODE_MESSAGE_BYTES)
}

fn invalid_field(what: &str) -> Status {
    Status::invalid_argument(format!("the request has no valid {what}"))
}

fn raft_ended(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("Raft has ended on this node: {error}"))
}

/// Fails unless this node and the caller each support the feature level that the other has applied.
fn check_feature_levels(header: &wire::PeerHeader, own_level: u32, own_max: u32) -> Result<(), Status> {
    if header.feature_level > own_max {
        return Err(Status::failed_precondition(format!(
            "feature level mismatch: the cluster is at {}, this node reads up to {own_max}",
            header.feature_level
        )));
    }
    if header.feature_max < own_level {
        return Err(Status::failed_precondition(format!(
            "feature level mismatch: the cluster is at {own_level}, the caller reads up to {}",
            header.feature_max
        )));
    }
    Ok(())
}

impl NodeService {
    fn raft_not_running(&self) -> Status {
        Status::unavailable(self.node.context.no_raft_reason())
    }

    /// Fails if a request is meant for another cluster or disk. This check needs no running Raft instance: a caller
    /// that has reached the wrong node must learn that, or it would keep its connection.
    fn check_destination(&self, header: &wire::PeerHeader) -> Result<(), Status> {
        let context = &self.node.context;
        let name = &context.config.node_name;
        let (cluster_id, node_id) = match context.identity.get() {
            Some(me) => (Some(me.cluster_id), me.node_id),
            None => {
                let disk = self.node.membership.bootstrap_state.state();
                (disk.cluster_id, disk.node_id)
            }
        };
        if let Some(own) = cluster_id
            && header.cluster_id.as_ref() != own.to_be_bytes()
        {
            return Err(Status::failed_precondition(format!(
                "cluster mismatch: the caller belongs to {}, this node ({name}) to {own:032x}",
                hex(&header.cluster_id),
            )));
        }
        if header.to != node_id {
            return Err(Status::failed_precondition(format!(
                "node mismatch: the request is for the disk {:016x}, this node ({name}) has the disk {node_id:016x}",
                header.to
            )));
        }
        Ok(())
    }

    /// Checks the header of a request and returns the running Raft instance.
    fn admit(&self, header: Option<&wire::PeerHeader>) -> Result<Raft, Status> {
        let context = &self.node.context;
        let header = header.ok_or_else(|| invalid_field("header"))?;
        self.check_destination(header)?;
        let RunningRaft { me, raft } = context.running_raft().ok_or_else(|| self.raft_not_running())?;
        check_feature_levels(header, me.feature_level.load(Ordering::Relaxed), context.config.feature_max)?;
        Ok(raft)
    }

    /// True if the caller has the latest disk of a member of this cluster. A clone of a machine has a member's name too.
    fn is_from_member(&self, request: &wire::PeerStatusRequest) -> bool {
        let context = &self.node.context;
        let Some(disk) = request.disk.as_ref().map(DiskState::from_wire) else { return false };
        let Some(cluster_id) = self.node.membership.bootstrap_state.state().cluster_id else { return false };
        // The members are unknown until Raft runs.
        let members = context.members();
        let is_listed = members.is_empty() || members.iter().any(|member| member.node_id == disk.node_id);
        // An unrecorded start is that of a clone, unless this node has restarted too and the member hasn't answered since.
        let has_answered = context.peers.has_answered(disk.node_id, Duration::MAX);
        let is_missed_start = !has_answered && context.disk_history.is_later_start(&disk);
        let has_latest_disk = context.disk_history.is_latest_copy(&disk) || is_missed_start;
        request.cluster_id.as_ref() == cluster_id.to_be_bytes() && is_listed && has_latest_disk
    }

    /// Checks and converts an append request. Stops using the disk if the request shows that its log has diverged.
    fn admit_append(
        &self,
        request: wire::AppendEntriesRequest,
    ) -> Result<(Raft, AppendEntriesRequest<TypeConfig>), Status> {
        let raft = self.admit(request.header.as_ref())?;
        let vote = vote_from_wire(request.vote).ok_or_else(|| invalid_field("vote"))?;
        if !request.entries.is_empty() {
            self.check_disk_space()?;
        }
        let mut entries = Vec::with_capacity(request.entries.len());
        for entry in request.entries {
            let pos = LogPos { term: entry.term, index: entry.index };
            let decoded = entry_codec::decode_entry(pos, entry.body.as_ref().into());
            entries.push(decoded.map_err(|error| Status::invalid_argument(error.to_string()))?);
        }
        let prev_log_id = log_id_from_wire(request.prev);
        let leader_commit = log_id_from_wire(request.commit);
        let sent_ids = entries.iter().map(|entry| &entry.log_id);
        self.check_leader_log(stored_vote(&vote), sent_ids.chain(&prev_log_id).chain(&leader_commit))?;
        Ok((raft, AppendEntriesRequest { vote, prev_log_id, entries, leader_commit }))
    }

    /// Waits until an append stream's backlog, the entries that are received but not applied, is within its limit.
    async fn wait_for_apply(&self, state: &Mutex<AppendState>) {
        let context = &self.node.context;
        let applied_index = context.state.published.applied_index();
        let max_bytes = context.config.limits.log_backlog_bytes();
        let required_index = state.lock().backlog.trim(applied_index, max_bytes);
        if required_index > applied_index {
            // The wait needs a limit, because entries that Raft has rejected are never applied.
            let until = Instant::now() + call_timeout(&context.config.timing);
            self.node.write.dispatcher.wait_until_applied(required_index, until).await;
        }
    }

    /// Fails if a leader's log with these entries can't contain the entries that this node knows to be committed. Raft
    /// must not see such a request, because it would take these entries for the leader's.
    fn check_leader_log<'a>(&self, leader: Vote, ids: impl IntoIterator<Item = &'a LogId>) -> Result<(), Status> {
        let context = &self.node.context;
        if context.untrusted_disk.initialized() || context.fatal_error.initialized() {
            return Err(self.raft_not_running());
        }
        // Read before the log, so that the vote is at least as recent as both positions.
        let applied = context.state.published.summary().applied;
        let log = self.node.storage.log.store().state();
        let Some(committed) = log.committed.max(applied) else { return Ok(()) };
        let own = log.vote;
        // A deposed leader may still send entries that were never committed.
        let is_deposed = own.is_some_and(|own| leader.term < own.term);
        let is_second_leader =
            own.is_some_and(|own| own.committed && own.term == leader.term && own.voted_for != leader.voted_for);
        let has_diverged = is_second_leader || ids.into_iter().any(|id| !can_share_log(log_pos(id), committed));
        if is_deposed || !has_diverged {
            return Ok(());
        }
        // The caller may lead a staging copy, so only the answer of the member itself can discredit this node's disk.
        let samples = context.cluster_samples();
        let member = samples.values().map(|peer| &peer.status).find(|status| Some(status.node_id) == leader.voted_for);
        if member.is_some_and(|member| member.term == leader.term && member.leader == leader.voted_for) {
            context.stop_using_disk_ahead_of_leader(committed.index);
        }
        Err(Status::failed_precondition(format!("the caller lacks the committed log entry {}", committed.index)))
    }

    /// Fails while the disk is low on space. Call it before anything is written.
    fn check_disk_space(&self) -> Result<(), Status> {
        let context = &self.node.context;
        match context.disk_space.problem() {
            Some(problem) => Err(Status::resource_exhausted(format!("{}: {problem}", context.config.node_name))),
            None => Ok(()),
        }
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|b| format!("{b:02x}")).collect()
}

impl Node for NodeService {
    async fn peer_status(
        &self,
        request: Request<wire::PeerStatusRequest>,
    ) -> Result<Response<wire::PeerStatusResponse>, Status> {
        let context = &self.node.context;
        let status = self.node.health.peer_status(request.get_ref());
        // The request reveals the IP address of a member, and proves that the member is running.
        if self.is_from_member(request.get_ref())
            && let Some(source) = remote_addr(request.extensions())
            && let Some(peer) = context.polled_peers().iter().find(|peer| peer.name == request.get_ref().node_name)
        {
            context.dialer.resolver.record_source(&peer.addr, source.ip());
            context.peers.record_running(peer);
        }
        Ok(Response::new(status))
    }

    async fn promise(&self, request: Request<wire::PromiseRequest>) -> Result<Response<wire::PromiseResponse>, Status> {
        self.node.membership.answer_promise(request.into_inner()).await.map(Response::new)
    }

    async fn join(&self, request: Request<wire::JoinRequest>) -> Result<Response<wire::JoinResponse>, Status> {
        Ok(Response::new(self.node.membership.answer_join(request.into_inner()).await))
    }

    async fn append_entries(
        &self,
        request: Request<wire::AppendEntriesRequest>,
    ) -> Result<Response<wire::AppendEntriesResponse>, Status> {
        let (raft, raft_request) = self.admit_append(request.into_inner())?;
        let leader_commit = raft_request.leader_commit;
        let result = raft.append_entries(raft_request).await.map_err(raft_ended)?;
        if is_from_current_leader(&result) {
            self.node.context.record_leader_contact(leader_commit.map(|id| id.index()));
        }
        Ok(Response::new(append_response(result)))
    }

    type StreamAppendStream = BoxStream<'static, Result<wire::AppendEntriesResponse, Status>>;

    async fn stream_append(
        &self,
        request: Request<Streaming<wire::AppendEntriesRequest>>,
    ) -> Result<Response<Self::StreamAppendStream>, Status> {
        let mut requests = request.into_inner();
        let Some(raft) = self.node.context.raft() else {
            let header = requests.message().await?.and_then(|first| first.header);
            self.admit(header.as_ref())?;
            return Err(self.raft_not_running());
        };
        Ok(Response::new(serve_append_stream(Self { node: self.node.clone() }, &raft, requests)))
    }

    async fn vote(&self, request: Request<wire::VoteRequest>) -> Result<Response<wire::VoteResponse>, Status> {
        let request = request.into_inner();
        let raft = self.admit(request.header.as_ref())?;
        let vote = vote_from_wire(request.vote).ok_or_else(|| invalid_field("vote"))?;
        let raft_request = VoteRequest::new(vote, log_id_from_wire(request.last));
        let kind = match request {
            wire::VoteRequest { pre_vote: true, .. } => VoteKind::PreVote,
            wire::VoteRequest { leadership_transfer: true, .. } => VoteKind::Transfer,
            _ => VoteKind::Vote,
        };
        let answer = answer_vote(&self.node, &raft, raft_request, kind).await.map_err(raft_ended)?;
        Ok(Response::new(wire::VoteResponse {
            vote: Some(vote_to_wire(&answer.vote)),
            granted: answer.vote_granted,
            last: answer.last_log_id.as_ref().map(log_id_to_wire),
        }))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<wire::SnapshotChunk>>,
    ) -> Result<Response<wire::InstallSnapshotResponse>, Status> {
        let mut chunks = request.into_inner();
        let head = chunks.message().await?.and_then(|chunk| chunk.head);
        let head = head.ok_or_else(|| invalid_field("snapshot head"))?;
        let raft = self.admit(head.header.as_ref())?;
        let vote = vote_from_wire(head.vote).ok_or_else(|| invalid_field("vote"))?;
        self.check_disk_space()?;
        let _one_at_a_time = self.node.storage.receive_lock.lock().await;
        let store = self.node.storage.snapshots.clone();
        let context = &self.node.context;
        let cluster_id = context.identity.get().ok_or_else(|| self.raft_not_running())?.cluster_id;
        let received = snapshot_codec::receive(store, cluster_id, &head.manifest, chunks).await;
        self.node.storage.receiving.record(&received);
        let file = received.map_err(|error| Status::aborted(format!("the snapshot was rejected: {error}")))?;
        let meta = file.meta().map_err(|error| Status::aborted(error.to_string()))?;
        self.check_leader_log(stored_vote(&vote), &meta.last_log_id)?;
        let snapshot = openraft::Snapshot { meta, snapshot: file };
        let answer = raft.install_full_snapshot(vote, snapshot).await.map_err(raft_ended)?;
        context.record_leader_contact(None);
        Ok(Response::new(wire::InstallSnapshotResponse { vote: Some(vote_to_wire(&answer.vote)) }))
    }

    type SubscribeStream = BoxStream<'static, Result<wire::Frame, Status>>;

    async fn subscribe(
        &self,
        request: Request<Streaming<wire::Frame>>,
    ) -> Result<Response<Self::SubscribeStream>, Status> {
        let mut frames = request.into_inner();
        let header = frames.message().await?.and_then(|first| first.header);
        self.admit(header.as_ref())?;
        live_channel::serve_subscriber(&self.node, frames).map(Response::new)
    }

    type CallStream = BoxStream<'static, Result<wire::Frame, Status>>;

    async fn call(&self, request: Request<wire::Frame>) -> Result<Response<Self::CallStream>, Status> {
        let wire::Frame { header, message } = request.into_inner();
        self.admit(header.as_ref())?;
        live_channel::serve_call(&self.node, message).map(Response::new)
    }

    async fn activity(&self, request: Request<wire::Frame>) -> Result<Response<wire::Frame>, Status> {
        self.admit(request.get_ref().header.as_ref())?;
        let node = crate::node::Node { inner: Arc::clone(&self.node) };
        live_channel::serve_activity(node).await.map(Response::new)
    }

    async fn transfer_leader(
        &self,
        request: Request<wire::TransferLeaderRequest>,
    ) -> Result<Response<wire::TransferLeaderResponse>, Status> {
        let request = request.into_inner();
        let raft = self.admit(request.header.as_ref())?;
        let from = vote_from_wire(request.from).ok_or_else(|| invalid_field("vote"))?;
        let raft_request = TransferLeaderRequest::new(from, request.successor, log_id_from_wire(request.last));
        let answer = raft.handle_transfer_leader(raft_request).await.map_err(raft_ended)?;
        let reason = answer.as_ref().err().map(ToString::to_string).unwrap_or_default();
        Ok(Response::new(wire::TransferLeaderResponse { accepted: answer.is_ok(), reason }))
    }

    async fn probe(&self, request: Request<wire::ProbeRequest>) -> Result<Response<wire::ProbeResponse>, Status> {
        let raft = self.admit(request.get_ref().header.as_ref())?;
        let mut response = answer_probe(&self.node, &raft).to_wire();
        response.progress = Some(self.node.context.progress());
        Ok(Response::new(response))
    }

    async fn forward(&self, request: Request<wire::ForwardRequest>) -> Result<Response<wire::ForwardResponse>, Status> {
        let request = request.into_inner();
        self.admit(request.header.as_ref())?;
        let bytes = request.command.len();
        let result = match entry_codec::decode_forward(&request.command) {
            Ok(command) => self.node.write.dispatcher.propose_as_leader(command, bytes).await,
            Err(error) => Err(Rejected::Codec(error).into()),
        };
        Ok(Response::new(forward_response(result)))
    }
}

/// The state that the requests and the responses of an append stream share.
#[derive(Default)]
struct AppendState {
    /// Why the stream ends, if a request was rejected.
    rejection: Option<Status>,
    /// Commit index in the latest request.
    leader_commit: Option<u64>,
    backlog: ApplyBacklog,
}

/// Serves an append stream. Each request is checked by itself; the first that is rejected ends the stream.
fn serve_append_stream(
    service: NodeService,
    raft: &Raft,
    requests: Streaming<wire::AppendEntriesRequest>,
) -> BoxStream<'static, Result<wire::AppendEntriesResponse, Status>> {
    let state = Arc::new(Mutex::new(AppendState::default()));
    let final_state = state.clone();
    let context = service.node.context.clone();
    let stopped = context.stopped.clone().cancelled_owned();
    let input = AppendReader { service, requests, state: state.clone() }.into_stream();
    let responses = raft.stream_append(input).map(move |result| {
        let result = result.map_err(raft_ended)?;
        if is_from_current_leader(&result) {
            context.record_leader_contact(state.lock().leader_commit);
        }
        Ok(append_response(result))
    });
    // Evaluated only after the last response, when the input has ended.
    let rejection = async move { stream::iter(final_state.lock().rejection.take().map(Err)) };
    let responses = responses.chain(rejection.flatten_stream());
    // openraft notices that it was stopped only with the next request, which may take a minute. The open connection
    // would keep the node port from closing.
    responses.take_until(stopped).boxed()
}

/// The incoming half of an append stream.
struct AppendReader {
    service: NodeService,
    requests: Streaming<wire::AppendEntriesRequest>,
    state: Arc<Mutex<AppendState>>,
}

impl AppendReader {
    /// Reads a request once enough earlier entries are applied. Returns `None` if the stream has ended, or if the
    /// request isn't admitted. The rejection is then left in `state`.
    async fn next_admitted(&mut self) -> Option<AppendEntriesRequest<TypeConfig>> {
        self.service.wait_for_apply(&self.state).await;
        let request = match self.requests.message().await {
            Ok(Some(request)) => request,
            Ok(None) => return None,
            Err(_) => {
                // The leader reads no more responses, and may be dead.
                self.service.node.context.election.report_broken_connection();
                return None;
            }
        };
        self.state.lock().backlog.push(&request);
        match self.service.admit_append(request) {
            Ok((_, raft_request)) => {
                self.state.lock().leader_commit = raft_request.leader_commit.map(|id| id.index());
                Some(raft_request)
            }
            Err(status) => {
                self.state.lock().rejection = Some(status);
                None
            }
        }
    }

    fn into_stream(self) -> impl Stream<Item = AppendEntriesRequest<TypeConfig>> {
        stream::unfold(self, |mut reader| async move {
            let request = reader.next_admitted().await?;
            Some((request, reader))
        })
    }
}

/// True unless Raft has rejected the sender of an append request as a deposed leader.
fn is_from_current_leader(result: &AppendResult<TypeConfig>) -> bool {
    !matches!(result, Err(AppendError::HigherVote(_)))
}

fn append_response(result: AppendResult<TypeConfig>) -> wire::AppendEntriesResponse {
    use wire::append_entries_response::Outcome;
    let mut response = wire::AppendEntriesResponse::default();
    let outcome = match result {
        Ok(matched) => {
            response.matched = matched.as_ref().map(log_id_to_wire);
            // A complete success is also sent as `Partial`, which names the last matching entry.
            Outcome::Partial
        }
        Err(AppendError::Conflict { .. }) => Outcome::Conflict,
        Err(AppendError::HigherVote(vote)) => {
            response.vote = Some(vote_to_wire(&vote));
            Outcome::HigherVote
        }
    };
    response.set_outcome(outcome);
    response
}

fn forward_response(result: Result<CommittedCommand, ProposeError>) -> wire::ForwardResponse {
    use wire::forward_response::Outcome;
    let mut response = wire::ForwardResponse::default();
    let outcome = match result {
        Ok(committed) => {
            response.index = committed.index;
            response.removed = committed.reply.removed;
            response.wants_sweep = committed.reply.wants_sweep;
            response.commit_us = micros(committed.times.commit);
            response.apply_us = micros(committed.times.apply);
            Outcome::Committed
        }
        Err(ProposeError::NotLeader(leader)) => {
            response.leader = leader;
            Outcome::NotLeader
        }
        Err(ProposeError::Submit(SubmitError::QueueFull(reason))) => {
            response.reason = reason.to_string();
            Outcome::QueueFull
        }
        Err(ProposeError::Submit(SubmitError::Unavailable(reason))) => {
            response.reason = reason.to_string();
            Outcome::Unavailable
        }
        Err(ProposeError::Submit(SubmitError::NoDiskSpace(reason))) => {
            response.reason = reason.to_string();
            Outcome::NoDiskSpace
        }
        Err(ProposeError::Submit(SubmitError::Rejected(reason))) => {
            response.reason = reason.to_string();
            // `Refused` is the wire name of a permanent rejection.
            Outcome::Refused
        }
    };
    response.set_outcome(outcome);
    response
}
