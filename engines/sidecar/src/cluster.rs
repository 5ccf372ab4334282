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
    /// The cluster rejected the request as invalid. A retry would fail too.
    #[error(transparent)]
    Invalid(BoxError),
    /// Any other failure. The request may have been applied, and is safe to repeat.
    #[error(transparent)]
    Unavailable(BoxError),
}

/// The calls of the gRPC service `EngineReports`.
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

    /// Called when another subscriber has registered the replica. Completes when this one may register it again.
    fn replaced<'a>(&'a self, identity: &'a Identity) -> BoxFuture<'a, ()>;

    /// True if another subscriber takes over when this one stops. The replica is then not reported as leaving.
    fn has_next_subscriber(&self) -> bool;

    /// The engine's latest metrics, if this process already polls them.
    fn load_reading(&self) -> Option<LoadReading> {
        None
    }
}
