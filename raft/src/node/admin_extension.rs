//! Calls of the admin service that another part of the process answers. This crate passes their JSON
//! responses on without parsing them.

use futures::future::BoxFuture;
use prefixd_proto::admin::{EngineCounts, ManageEnginesRequest, Replica};
use tonic::Status;

/// Answers the admin calls that aren't about the index or the cluster.
pub trait AdminExtension: Send + Sync + 'static {
    /// Adds what the extension knows to the table of engines, including replicas that aren't in the index.
    fn complete_replica_table(&self, rows: &mut Vec<Replica>);

    /// Returns the status of the engines, without the counts that come from the index.
    fn engine_counts(&self) -> EngineCounts;

    /// Answers ReadJournal with a JSON document: about the inference request `request_id`, or else a summary
    /// of the journal. Blocks.
    ///
    /// # Errors
    /// The journal doesn't contain that id, or the node records no requests.
    fn read_journal(&self, request_id: Option<&str>) -> Result<String, Status>;

    /// Describes a ManageEngines call for the audit log; `None` if it only reads the state of the engines.
    fn describe_change(&self, request: &ManageEnginesRequest) -> Option<String>;

    /// Answers ManageEngines with a JSON document.
    ///
    /// # Errors
    /// Fails with the status to send to the operator if the request is invalid or can't be carried out.
    fn manage_engines(&self, request: ManageEnginesRequest) -> BoxFuture<'_, Result<String, Status>>;
}
