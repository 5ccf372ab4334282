//! Raft calls to other nodes. Each request names the cluster and the node that it is meant for, and has a timeout.
//!
//! Errors become text here, because openraft's [`AnyError`] stores only messages.

use crate::entry_codec;
use crate::environment::Channel;
use crate::transport::channels::{Dialer, Purpose, describe_error};
use crate::transport::disk_history::DiskHistory;
use crate::transport::limits::transfer_time;
use crate::transport::peer_identity::PeerIdentity;
use crate::types::{
    Entry, LogId, MemberNode, TypeConfig, log_id_from_wire, log_id_to_wire, log_pos, vote_from_wire, vote_to_wire,
};
use openraft::AnyError;
use openraft::error::Unreachable;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use parking_lot::Mutex;
use prefixd_proto::node as wire;
use prefixd_proto::node::node_client::NodeClient;
use prefixd_storage::SnapshotStore;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Code, Status};

/// How serious the failure of a call is, in ascending order.
#[derive(Copy, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Severity {
    /// A timeout or a broken connection, for example.
    Transient,
    /// The peer refuses calls from this node, which an operator must resolve.
    Refused,
}

/// Creates the links to other nodes.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) me: Arc<PeerIdentity>,
    pub(crate) dialer: Arc<Dialer>,
    /// Time limit of a call, in addition to the time for the transfer of its entries.
    pub(crate) call_timeout: Duration,
    /// Peers whose last call failed, with the most serious failure that was logged since their last answer.
    pub(crate) unreachable: Arc<Mutex<BTreeMap<u64, Severity>>>,
    /// Remembers the votes that peers grant.
    pub(crate) disk_history: Arc<DiskHistory>,
    /// Store in which an unreadable snapshot is set aside.
    pub(crate) snapshots: Arc<SnapshotStore>,
}

/// Calls to one node.
pub(crate) struct PeerLink {
    pub(crate) network: Network,
    /// Id of the node.
    pub(crate) target: u64,
    pub(crate) node: MemberNode,
}

impl PeerLink {
    fn addr(&self) -> String {
        self.network.dialer.addr(&self.node.name, &self.node.addr)
    }

    pub(crate) fn client(&self, purpose: Purpose) -> Result<NodeClient<Channel>, Unreachable<TypeConfig>> {
        self.network.dialer.node_client(&self.addr(), purpose).map_err(|e| Unreachable::new(&AnyError::error(e)))
    }

    /// The `header` field of a request, which protobuf makes optional. Always `Some`.
    pub(crate) fn header(&self) -> Option<wire::PeerHeader> {
        Some(self.network.me.header(self.target))
    }

    /// Time limit of an append, from the moment when all earlier ones are answered.
    pub(crate) fn append_timeout(&self, request: &wire::AppendEntriesRequest) -> Duration {
        let bytes: usize = request.entries.iter().map(|entry| entry.body.len()).sum();
        self.network.call_timeout + transfer_time(bytes as u64)
    }

    /// Awaits a call for at most `timeout`, and records whether the peer answered.
    pub(crate) async fn call<T>(
        &self,
        timeout: Duration,
        call_name: &'static str,
        call: impl Future<Output = Result<tonic::Response<T>, Status>>,
    ) -> Result<T, Unreachable<TypeConfig>> {
        match tokio::time::timeout(timeout, call).await {
            Ok(Ok(response)) => {
                self.record_answer();
                Ok(response.into_inner())
            }
            Ok(Err(status)) => Err(self.record_error_status(call_name, &status)),
            Err(_) => Err(self.record_timeout(call_name, timeout)),
        }
    }

    /// Records that the peer is reachable.
    pub(crate) fn record_answer(&self) {
        if self.network.unreachable.lock().remove(&self.target).is_some() {
            tracing::info!(peer = self.node.name, "peer reachable again");
        }
    }

    /// Records that a call ended with a gRPC status, and returns the error for openraft.
    pub(crate) fn record_error_status(&self, call_name: &'static str, status: &Status) -> Unreachable<TypeConfig> {
        if status.code() == Code::ResourceExhausted {
            // The peer is reachable, and reports its full disk in its own log and status.
            return self.call_error(call_name, status.message());
        }
        let severity = match status.code() {
            Code::FailedPrecondition => Severity::Refused,
            _ => Severity::Transient,
        };
        let why = describe_error(status);
        self.network.dialer.forget_if_refused(&self.addr(), status);
        self.record_failure(call_name, severity, &why);
        self.call_error(call_name, why)
    }

    /// Records that a call timed out, and returns the error for openraft.
    pub(crate) fn record_timeout(&self, call_name: &'static str, timeout: Duration) -> Unreachable<TypeConfig> {
        let why = format!("no answer within {timeout:?}");
        self.record_failure(call_name, Severity::Transient, &why);
        self.call_error(call_name, why)
    }

    /// Creates an error for openraft that names the call and the peer.
    pub(crate) fn call_error(&self, call_name: &'static str, why: impl Display) -> Unreachable<TypeConfig> {
        Unreachable::new(&AnyError::error(format!("{call_name} to {} ({}): {why}", self.node.name, self.target)))
    }

    /// Marks the peer as unreachable. Logs the failure if it is the first or the worst since the peer's last answer.
    fn record_failure(&self, call_name: &'static str, severity: Severity, why: &str) {
        let mut unreachable = self.network.unreachable.lock();
        if unreachable.get(&self.target).is_none_or(|logged| severity > *logged) {
            unreachable.insert(self.target, severity);
            drop(unreachable);
            tracing::warn!(peer = self.node.name, call = call_name, why, "peer unreachable (repeats suppressed)");
        }
    }

    pub(crate) fn missing_field_error(&self, field: &str) -> Unreachable<TypeConfig> {
        Unreachable::new(&AnyError::error(format!("the answer of {} lacks {field}", self.node.name)))
    }

    /// Decodes the answer to an append whose entries follow `prev` and end at `last`.
    pub(crate) fn decode_append_answer(
        &self,
        answer: &wire::AppendEntriesResponse,
        prev: Option<LogId>,
        last: Option<LogId>,
    ) -> Result<AppendResult<TypeConfig>, Unreachable<TypeConfig>> {
        use wire::append_entries_response::Outcome;
        Ok(match answer.outcome() {
            Outcome::Success => Ok(last),
            Outcome::Partial => Ok(log_id_from_wire(answer.matched)),
            Outcome::Conflict => {
                let log_id = prev.ok_or_else(|| self.missing_field_error("an entry that could conflict"))?;
                Err(AppendError::Conflict { log_id, hint: None })
            }
            Outcome::HigherVote => {
                let vote = vote_from_wire(answer.vote).ok_or_else(|| self.missing_field_error("the higher vote"))?;
                Err(AppendError::HigherVote(vote))
            }
            Outcome::Unspecified => return Err(self.missing_field_error("an outcome")),
        })
    }
}

/// Encodes an append request.
pub(crate) fn append_to_wire(
    me: &PeerIdentity,
    target: u64,
    rpc: &AppendEntriesRequest<TypeConfig>,
) -> Result<wire::AppendEntriesRequest, Unreachable<TypeConfig>> {
    Ok(wire::AppendEntriesRequest {
        header: Some(me.header(target)),
        vote: Some(vote_to_wire(&rpc.vote)),
        prev: rpc.prev_log_id.as_ref().map(log_id_to_wire),
        entries: rpc.entries.iter().map(entry_to_wire).collect::<Result<_, _>>()?,
        commit: rpc.leader_commit.as_ref().map(log_id_to_wire),
    })
}

fn entry_to_wire(entry: &Entry) -> Result<wire::LogEntry, Unreachable<TypeConfig>> {
    let pos = log_pos(&entry.log_id);
    let body = entry_codec::encode_payload(&entry.payload).map_err(|e| Unreachable::new(&e))?;
    Ok(wire::LogEntry { term: pos.term, index: pos.index, body: bytes::Bytes::from_owner(body) })
}
