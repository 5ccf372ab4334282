//! Connects the operations on engines to the Raft log and to the node port.

use futures::FutureExt;
use prefixd_index::command::Command;
use prefixd_proto::admin::ManageEnginesRequest;
use prefixd_raft::Node;
use prefixd_routing::admin::messages::AdminError;
use prefixd_routing::admin::{Caller, EngineAdmin};
use prefixd_routing::router::{ComparisonCommand, Router};
use std::sync::Arc;
use tonic::Status;

/// Creates the administration of the engines.
pub(crate) fn new(node: &Node, router: &Arc<Router>) -> Arc<EngineAdmin> {
    let proposer = node.clone();
    let propose = move |overrides| {
        let node = proposer.clone();
        let command = Command::SetEngineOverrides(overrides);
        async move { node.propose(command).await.map(drop).map_err(|error| error.to_string()) }.boxed()
    };
    Arc::new(EngineAdmin::new(Arc::clone(router), Box::new(propose)))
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

fn internal(error: impl ToString) -> Status {
    Status::internal(error.to_string())
}
