//! Calls of sidecars. A repeated or late report changes nothing, so attempts on several nodes may overlap.

use super::{CallKind, Client, ClientResponse};
use crate::Error;
use prefixd_api::engine::{
    FindAncestorsRequest, FindAncestorsResponse, HeartbeatRequest, HeartbeatResponse, RegisterRequest,
    RegisterResponse, ReportRequest, ReportResponse,
};

impl Client {
    /// Registers an engine, and waits until a quorum has committed it.
    ///
    /// # Errors
    /// [`Error::Exhausted`] and [`Error::Refused`]. The engine may be registered; repeat the same request.
    pub async fn register(&self, request: RegisterRequest) -> Result<ClientResponse<RegisterResponse>, Error> {
        self.call(CallKind::EngineReport, |node, timeout| {
            let mut stub = node.engine_stub.clone();
            let request = self.request_with_timeout(request.clone(), timeout);
            async move { stub.register(request).await }
        })
        .await
    }

    /// Reports changes of an engine's cache, and waits until a quorum has committed them.
    ///
    /// # Errors
    /// [`Error::Exhausted`] and [`Error::Refused`]. The changes may have been applied; repeat the same request.
    pub async fn report_changes(&self, request: ReportRequest) -> Result<ClientResponse<ReportResponse>, Error> {
        self.call(CallKind::EngineReport, |node, timeout| {
            let mut stub = node.engine_stub.clone();
            let request = self.request_with_timeout(request.clone(), timeout);
            async move { stub.report(request).await }
        })
        .await
    }

    /// Sends the load of a registered engine, which also shows that the engine is alive. It needs no quorum.
    ///
    /// # Errors
    /// [`Error::Exhausted`] and [`Error::Refused`].
    pub async fn heartbeat(&self, request: HeartbeatRequest) -> Result<ClientResponse<HeartbeatResponse>, Error> {
        self.call(CallKind::Read, |node, timeout| {
            let mut stub = node.engine_stub.clone();
            let request = self.request_with_timeout(request.clone(), timeout);
            async move { stub.heartbeat(request).await }
        })
        .await
    }

    /// Finds the blocks before stored blocks whose parent is unknown, among the recent lookups of all nodes.
    ///
    /// # Errors
    /// [`Error::Exhausted`] and [`Error::Refused`].
    pub async fn find_ancestors(
        &self,
        request: FindAncestorsRequest,
    ) -> Result<ClientResponse<FindAncestorsResponse>, Error> {
        // Like a report, the call waits for other nodes, so the short delays of lookups would repeat it needlessly.
        self.call(CallKind::EngineReport, |node, timeout| {
            let mut stub = node.engine_stub.clone();
            let request = self.request_with_timeout(request.clone(), timeout);
            async move { stub.find_ancestors(request).await }
        })
        .await
    }
}
