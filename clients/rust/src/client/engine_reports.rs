//! Calls of sidecars. A repeated or late report changes nothing, so attempts on several nodes may overlap.

use super::{Client, ClientResponse, Kind};
use crate::Error;
use futures::future::join_all;
use prefixd_proto::engine::{
    FindAncestorsRequest, FindAncestorsResponse, HeartbeatRequest, HeartbeatResponse, RegisterRequest,
    RegisterResponse, ReportRequest, ReportResponse,
};
use std::time::Duration;
use tonic::Response;

impl Client {
    /// Registers an engine, and waits until a quorum has committed it.
    ///
    /// # Errors
    /// [`Error::Exhausted`] and [`Error::Refused`]. The engine may be registered; repeat the same request.
    pub async fn register(&self, request: RegisterRequest) -> Result<ClientResponse<RegisterResponse>, Error> {
        self.call(Kind::EngineReport, |node, timeout| {
            let (mut stub, request) = (node.engine_stub.clone(), self.timed(request.clone(), timeout));
            async move { stub.register(request).await }
        })
        .await
    }

    /// Reports changes of an engine's cache, and waits until a quorum has committed them.
    ///
    /// # Errors
    /// [`Error::Exhausted`] and [`Error::Refused`]. The changes may have been applied; repeat the same request.
    pub async fn report_changes(&self, request: ReportRequest) -> Result<ClientResponse<ReportResponse>, Error> {
        self.call(Kind::EngineReport, |node, timeout| {
            let (mut stub, request) = (node.engine_stub.clone(), self.timed(request.clone(), timeout));
            async move { stub.report(request).await }
        })
        .await
    }

    /// Tells that a registered engine is alive, and its load. It needs no quorum.
    ///
    /// # Errors
    /// No node answers.
    pub async fn heartbeat(&self, request: HeartbeatRequest) -> Result<ClientResponse<HeartbeatResponse>, Error> {
        self.call(Kind::Read, |node, timeout| {
            let (mut stub, request) = (node.engine_stub.clone(), self.timed(request.clone(), timeout));
            async move { stub.heartbeat(request).await }
        })
        .await
    }

    /// Asks every node, once, for the blocks before stored ones whose parent is unknown. Returns the answers that
    /// arrive within `timeout`.
    pub async fn find_ancestors(&self, request: FindAncestorsRequest, timeout: Duration) -> Vec<FindAncestorsResponse> {
        let mut calls = Vec::new();
        for node in self.inner.all() {
            let mut stub = node.engine_stub.clone();
            let request = self.timed(request.clone(), timeout);
            calls.push(async move { tokio::time::timeout(timeout, stub.find_ancestors(request)).await.ok()?.ok() });
        }
        let answers = join_all(calls).await;
        answers.into_iter().flatten().map(Response::into_inner).collect()
    }
}
