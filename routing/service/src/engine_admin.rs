//! Connects the operations on engines to the Raft log, to the other nodes and to the node port.

use bytes::Bytes;
use futures::future::join_all;
use futures::{FutureExt, StreamExt, stream};
use prefixd_index::command::Command;
use prefixd_proto::admin::ManageEnginesRequest;
use prefixd_raft::Node;
use prefixd_routing::admin::messages::AdminError;
use prefixd_routing::admin::{Caller, EngineAdmin, PEER_TIMEOUT};
use prefixd_routing::router::{ComparisonCommand, Router};
use prefixd_routing_protocols::subscribe::call::Kind;
use prefixd_routing_protocols::subscribe::{Call, CheckReplacement, Refusal};
use prost::Message;
use std::sync::Arc;
use tokio::time::timeout;
use tonic::Status;

/// Creates the administration of the engines, which also answers the calls of peers until it is dropped.
pub(crate) fn new(node: &Node, router: &Arc<Router>) -> Arc<EngineAdmin> {
    let proposer = node.clone();
    let propose = move |overrides| {
        let node = proposer.clone();
        let command = Command::SetEngineOverrides(overrides);
        async move { node.propose(command).await.map(drop).map_err(|error| error.to_string()) }.boxed()
    };
    let caller = node.clone();
    let ask_peers = move |request| first_refusal(caller.clone(), request).boxed();
    let admin = Arc::new(EngineAdmin::new(Arc::clone(router), Box::new(propose), Box::new(ask_peers)));
    let weak = Arc::downgrade(&admin);
    node.add_call_handler(move |message| {
        let Kind::CheckReplacement(request) = Call::decode(message).ok()?.kind? else { return None };
        let answer = answer_peer(weak.upgrade()?, request);
        Some(answer.into_stream().flat_map(stream::iter).boxed())
    });
    admin
}

async fn answer_peer(admin: Arc<EngineAdmin>, request: CheckReplacement) -> Option<Bytes> {
    let refusal = admin.refusal_for_peer(request).await?;
    Some(refusal.encode_to_vec().into())
}

/// Asks all peers whether they need an engine. A peer that doesn't answer prevents no change, but may list the engine,
/// so a removal must then leave an override.
async fn first_refusal(node: Node, request: CheckReplacement) -> Option<Refusal> {
    let peers = node.other_members()?.names;
    let without_answer = request.leaves_no_override.then(Refusal::default);
    let call = Bytes::from(Call { kind: Some(Kind::CheckReplacement(request)) }.encode_to_vec());
    let answers = join_all(peers.keys().map(|peer| timeout(PEER_TIMEOUT, ask_peer(&node, *peer, call.clone())))).await;
    for (name, answer) in peers.values().zip(answers) {
        let refusal = if let Ok(Ok(refusal)) = answer { refusal } else { without_answer.clone() };
        if let Some(refusal) = refusal {
            let reason = format!("on {name}, whose settings list other engines, {}", refusal.reason);
            return Some(Refusal { reason, ..refusal });
        }
    }
    None
}

async fn ask_peer(node: &Node, peer: u64, call: Bytes) -> anyhow::Result<Option<Refusal>> {
    let mut frames = node.call(peer, call).await?;
    Ok(frames.next().await.map(Refusal::decode).transpose()?)
}

/// Describes a call for the audit log, unless it only reads. Arguments other than names may have secrets.
pub(crate) fn describe_change(request: &ManageEnginesRequest) -> Option<String> {
    let ManageEnginesRequest { operation, arguments, .. } = request;
    let shows_comparison =
        operation == "compare" && matches!(serde_json::from_str(arguments), Ok(ComparisonCommand::Show));
    if operation == "list" || shows_comparison {
        return None;
    }
    let arguments: serde_json::Value = serde_json::from_str(arguments).unwrap_or_default();
    let mut words = vec![operation.as_str()];
    words.extend(["engine", "pool", "adapter"].iter().filter_map(|name| arguments[name].as_str()));
    Some(words.join(" "))
}

/// Answers ManageEngines.
pub(crate) async fn manage(admin: Arc<EngineAdmin>, request: ManageEnginesRequest) -> Result<String, Status> {
    let ManageEnginesRequest { tenant, operation, arguments } = request;
    if operation == "compare" {
        return tokio::task::spawn_blocking(move || compare(admin.router(), &arguments)).await.map_err(internal)?;
    }
    match admin.run(tenant.as_deref(), &operation, arguments.as_bytes(), Caller::Operator).await {
        Ok(outcome) => serde_json::to_string(&outcome).map_err(internal),
        Err(AdminError::Invalid(message)) => Err(Status::invalid_argument(message)),
        Err(AdminError::NotFound(message)) => Err(Status::not_found(message)),
        Err(AdminError::NotReplaced(message)) => Err(Status::failed_precondition(message)),
        Err(error @ AdminError::Unavailable(_)) => Err(Status::unavailable(error.to_string())),
    }
}

/// Runs a command of `prefixd ctl compare`. It may wait for the journal's thread.
fn compare(router: &Router, arguments: &str) -> Result<String, Status> {
    let command = serde_json::from_str(arguments).map_err(|error| Status::invalid_argument(error.to_string()))?;
    let report = router.compare(command).map_err(Status::failed_precondition)?;
    serde_json::to_string(&report).map_err(internal)
}

pub(crate) fn internal(error: impl ToString) -> Status {
    Status::internal(error.to_string())
}
