//! The destination of an engine's reports: a remote cluster for a sidecar, or the local node for a node's own
//! subscriptions.

use crate::reporter::Identity;
use prefixd_kinds::LoadReading;
use prefixd_proto::engine::{
    FindAncestorsRequest, FindAncestorsResponse, HeartbeatRequest, HeartbeatResponse, RegisterRequest,
    RegisterResponse, ReportRequest, ReportResponse,
};

/// Failure of a call.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The cluster calls the request invalid, which no retry would change.
    #[error("{0}")]
    Invalid(String),
    /// Any other failure. The request may have been applied, and is safe to repeat.
    #[error("{0}")]
    Unavailable(String),
}

/// The calls of the service EngineReports.
#[tonic::async_trait]
pub trait Cluster: Send + Sync {
    /// Registers a replica.
    ///
    /// # Errors
    /// See [`CallError`].
    async fn register(&self, request: RegisterRequest) -> Result<RegisterResponse, CallError>;

    /// Reports changes of a replica's cache.
    ///
    /// # Errors
    /// See [`CallError`].
    async fn report(&self, request: ReportRequest) -> Result<ReportResponse, CallError>;

    /// Sends a heartbeat. `None` if it fails.
    async fn heartbeat(&self, request: HeartbeatRequest) -> Option<HeartbeatResponse>;

    /// Asks all nodes for the ancestors of orphans, and returns the answers that came.
    async fn find_ancestors(&self, request: FindAncestorsRequest) -> Vec<FindAncestorsResponse>;

    /// Is called when somebody else has registered the replica. Returns when it may be registered again.
    async fn replaced(&self, identity: &Identity);

    /// True if the engine stays in use when its reports stop, so that the cluster isn't told that it leaves.
    fn has_successor(&self) -> bool;

    /// The engine's latest metrics, if this process already polls them.
    fn load_reading(&self) -> Option<LoadReading> {
        None
    }
}
