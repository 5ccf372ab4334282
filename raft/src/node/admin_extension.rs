//! Calls of the admin service that another part of the process answers. This crate passes their JSON
//! responses on without parsing them.

use futures::future::BoxFuture;
use prefixd_proto::admin::{ListedReplica, ManageEnginesRequest, PoolPolicy};
use tonic::Status;

/// Answers the admin calls that aren't about the index or the cluster.
pub trait AdminExtension: Send + Sync + 'static {
    /// Returns the replicas that operators see although they aren't in the index.
    fn listed_replicas(&self) -> Vec<ListedReplica>;

    /// Returns the policies by which requests are currently sent to the engines.
    fn pool_policies(&self) -> Vec<PoolPolicy>;

    /// Returns advice for a node that knows no engine, in lower case and without a full stop.
    fn how_to_connect_engines(&self) -> &'static str;

    /// Answers ReadJournal with a JSON document: about the inference request `request_id`, or else a summary
    /// of the journal. Returns `None` if the journal doesn't contain that id. Blocks.
    fn read_journal(&self, request_id: Option<&str>) -> Option<String>;

    /// Describes a ManageEngines call for the audit log; `None` if it only reads the state of the engines.
    fn describe_change(&self, request: &ManageEnginesRequest) -> Option<String>;

    /// Answers ManageEngines with a JSON document.
    ///
    /// # Errors
    /// Fails with the status to send to the operator if the request is invalid or can't be carried out.
    fn manage_engines(&self, request: ManageEnginesRequest) -> BoxFuture<'_, Result<String, Status>>;
}
