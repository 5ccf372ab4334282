//! Implements openraft's network traits: converts its requests to the messages of the node port, and sends them over a
//! [`PeerLink`]. openraft's `RPCOption` is ignored, because the time limit of a call depends on its size.

use crate::consensus::append_stream::{self, AnswerStreamResult};
use crate::consensus::peer_link::{Network, PeerLink, append_to_wire};
use crate::state::snapshot_codec::SnapshotFile;
use crate::transport::channels::Purpose;
use crate::transport::limits::transfer_time;
use crate::types::{MemberNode, RaftVote, TypeConfig, log_id_from_wire, log_id_to_wire, vote_from_wire, vote_to_wire};
use futures::Stream;
use openraft::base::BoxFuture;
use openraft::error::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
    VoteResponse,
};
use openraft::type_config::alias::SnapshotOf;
use openraft::{AnyError, OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use prefixd_proto::node as wire;
use std::time::Duration;

/// Time for a peer to store, load and install a snapshot, in addition to its transfer.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = PeerLink;

    async fn new_client(&mut self, target: u64, node: &MemberNode) -> PeerLink {
        PeerLink { network: self.clone(), target, node: node.clone() }
    }
}

type VoteResult = Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>>;

#[derive(Copy, Clone, PartialEq, Eq)]
enum VoteKind {
    /// Asks whether the peer would grant its vote, without changing its state.
    PreVote,
    Vote,
}

impl PeerLink {
    /// Sends a vote or pre-vote request.
    async fn request_vote(&self, rpc: VoteRequest<TypeConfig>, kind: VoteKind) -> VoteResult {
        let own_vote = vote_to_wire(&rpc.vote);
        let term = own_vote.term;
        let request = wire::VoteRequest {
            header: self.header(),
            vote: Some(own_vote),
            last: rpc.last_log_id.as_ref().map(log_id_to_wire),
            pre_vote: kind == VoteKind::PreVote,
            leadership_transfer: rpc.leadership_transfer_from.is_some(),
        };
        let mut client = self.client(Purpose::Requests)?;
        let answer = self.call(self.network.call_timeout, "vote", client.vote(request)).await?;
        let vote = vote_from_wire(answer.vote).ok_or_else(|| self.missing_field_error("a vote"))?;
        if answer.granted && kind == VoteKind::Vote {
            self.network.disk_history.record_vote(self.target, term);
        }
        Ok(VoteResponse::new(vote, log_id_from_wire(answer.last), answer.granted))
    }
}

impl RaftNetworkV2<TypeConfig> for PeerLink {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let request = append_to_wire(&self.network.me, self.target, &rpc)?;
        let timeout = self.append_timeout(&request);
        // A heartbeat must not wait behind log entries.
        let purpose = if rpc.entries.is_empty() { Purpose::Requests } else { Purpose::Raft };
        let mut client = self.client(purpose)?;
        let answer = self.call(timeout, "append", client.append_entries(request)).await?;
        let last = rpc.entries.last().map(|entry| entry.log_id).or(rpc.prev_log_id);
        self.decode_append_answer(&answer, rpc.prev_log_id, last).map_err(Into::into)
    }

    fn stream_append<'s, S>(&'s mut self, input: S, option: RPCOption) -> BoxFuture<'s, AnswerStreamResult<'s>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(append_stream::open(self, input, option))
    }

    async fn vote(&mut self, rpc: VoteRequest<TypeConfig>, _option: RPCOption) -> VoteResult {
        self.request_vote(rpc, VoteKind::Vote).await
    }

    async fn pre_vote(&mut self, rpc: VoteRequest<TypeConfig>, _option: RPCOption) -> VoteResult {
        self.request_vote(rpc, VoteKind::PreVote).await
    }

    async fn full_snapshot(
        &mut self,
        vote: RaftVote,
        snapshot: SnapshotOf<TypeConfig, SnapshotFile>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let file = snapshot.snapshot;
        let timeout = SNAPSHOT_TIMEOUT + transfer_time(file.bytes());
        let head = wire::SnapshotHead {
            header: self.header(),
            vote: Some(vote_to_wire(&vote)),
            manifest: file.wire_manifest().map_err(|e| Unreachable::new(&e))?.into(),
        };
        let mut client = self.client(Purpose::Bulk)?;
        let chunks = file.chunks(head, self.network.snapshots.clone());
        let transfer = self.call(timeout, "snapshot", client.install_snapshot(chunks));
        let answer = tokio::select! {
            biased;
            answer = transfer => answer?,
            closed = cancel => return Err(closed.into()),
        };
        let vote = vote_from_wire(answer.vote).ok_or_else(|| self.missing_field_error("a vote"))?;
        Ok(SnapshotResponse::new(vote))
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let request = wire::TransferLeaderRequest {
            header: self.header(),
            from: Some(vote_to_wire(rpc.from_leader())),
            successor: *rpc.to_node_id(),
            last: rpc.last_log_id().map(log_id_to_wire),
        };
        let mut client = self.client(Purpose::Requests)?;
        let answer = self.call(self.network.call_timeout, "transfer", client.transfer_leader(request)).await?;
        // A refusal arrives as text, from which the typed inner error of the response can't be rebuilt.
        if !answer.accepted {
            return Err(Unreachable::new(&AnyError::error(format!("declined: {}", answer.reason))).into());
        }
        Ok(Ok(()))
    }
}
