//! The destination of an engine's reports: a remote cluster for a sidecar, or the local node for a node's own
//! subscriptions.

use crate::reporter::Identity;
use futures::future::BoxFuture;
use prefixd_kinds::LoadReading;
use prefixd_net::BoxError;
use prefixd_proto::engine::{
    FindAncestorsRequest, FindAncestorsResponse, HeartbeatRequest, HeartbeatResponse, RegisterRequest,
    RegisterResponse, ReportRequest, ReportResponse,
};

/// Failure of a call.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The cluster calls the request invalid, which no retry would change.
    #[error(transparent)]
    Invalid(BoxError),
    /// Any other failure. The request may have been applied, and is safe to repeat.
    #[error(transparent)]
    Unavailable(BoxError),
}

/// The calls of the service EngineReports.
pub trait Cluster: Send + Sync {
    /// Registers a replica.
    ///
    /// # Errors
    /// See [`CallError`].
    fn register(&self, request: RegisterRequest) -> BoxFuture<'_, Result<RegisterResponse, CallError>>;

    /// Reports changes of a replica's cache.
    ///
    /// # Errors
    /// See [`CallError`].
    fn report(&self, request: ReportRequest) -> BoxFuture<'_, Result<ReportResponse, CallError>>;

    /// Sends a heartbeat. `None` if it fails.
    fn heartbeat(&self, request: HeartbeatRequest) -> BoxFuture<'_, Option<HeartbeatResponse>>;

    /// Asks for the ancestors of orphans. The list is empty if the call fails.
    fn find_ancestors(&self, request: FindAncestorsRequest) -> BoxFuture<'_, FindAncestorsResponse>;

    /// Is called when somebody else has registered the replica. Returns when it may be registered again.
    fn replaced<'a>(&'a self, identity: &'a Identity) -> BoxFuture<'a, ()>;

    /// True if the engine stays in use when its reports stop, so that the cluster isn't told that it leaves.
    fn has_successor(&self) -> bool;

    /// The engine's latest metrics, if this process already polls them.
    fn load_reading(&self) -> Option<LoadReading> {
        None
    }
}
