//! Submits the reports of this node's own subscriptions, in the same way as the gRPC port submits a sidecar's reports.

use crate::subscribe::failover::Stage;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use prefixd_kinds::LoadReading;
use prefixd_proto::engine::{
    FindAncestorsRequest, FindAncestorsResponse, HeartbeatRequest, HeartbeatResponse, RegisterRequest,
    RegisterResponse, ReportRequest, ReportResponse,
};
use prefixd_routing::engines::engine::Engine;
use prefixd_routing::router::Router;
use prefixd_server::grpc::engine_reports::{EngineReporting, Registrant};
use prefixd_sidecar::reporter::Identity;
use prefixd_sidecar::{CallError, Cluster};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tonic::{Code, Status};

/// The destination for the reports of one subscription.
pub(super) struct OwnReports {
    reporting: Arc<EngineReporting>,
    router: Arc<Router>,
    engine: Arc<Engine>,
    stage: Mutex<Stage>,
    has_next_subscriber: AtomicBool,
}

impl OwnReports {
    pub(super) fn new(reporting: Arc<EngineReporting>, router: Arc<Router>, engine: Arc<Engine>) -> Self {
        Self {
            reporting,
            router,
            engine,
            stage: Mutex::new(Stage::Starting),
            has_next_subscriber: AtomicBool::new(false),
        }
    }

    pub(super) fn stage(&self) -> Stage {
        *self.stage.lock()
    }

    /// Says that the engine stays registered when its reports stop.
    pub(super) fn hand_over(&self) {
        self.has_next_subscriber.store(true, Ordering::Relaxed);
    }
}

fn call_error(status: Status) -> CallError {
    match status.code() {
        Code::InvalidArgument => CallError::Invalid(status.message().into()),
        _ => CallError::Unavailable(status.message().into()),
    }
}

impl Cluster for OwnReports {
    fn register(&self, request: RegisterRequest) -> BoxFuture<'_, Result<RegisterResponse, CallError>> {
        Box::pin(async move {
            let check_address =
                |tenant: &str, address: &str| Ok(self.router.pools().check_registration(tenant, address)?);
            let response = self.reporting.register(request, Registrant::Node, &check_address).await;
            // Another node has registered it at the same time.
            if response.as_ref().is_err_and(|status| status.code() == Code::Aborted) {
                self.replaced(&Identity::default()).await;
            }
            let mut stage = self.stage.lock();
            if response.is_ok() && *stage == Stage::Starting {
                *stage = Stage::Registered;
            }
            response.map_err(call_error)
        })
    }

    fn report(&self, request: ReportRequest) -> BoxFuture<'_, Result<ReportResponse, CallError>> {
        Box::pin(async move { self.reporting.report(request).await.map_err(call_error) })
    }

    fn heartbeat(&self, request: HeartbeatRequest) -> BoxFuture<'_, Option<HeartbeatResponse>> {
        Box::pin(async move { self.reporting.heartbeat(request).ok() })
    }

    fn find_ancestors(&self, request: FindAncestorsRequest) -> BoxFuture<'_, FindAncestorsResponse> {
        Box::pin(self.reporting.ancestors.find(request))
    }

    /// Never returns: the node cancels the subscription.
    fn replaced<'a>(&'a self, _: &'a Identity) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            *self.stage.lock() = Stage::Replaced;
            std::future::pending().await
        })
    }

    fn has_next_subscriber(&self) -> bool {
        self.has_next_subscriber.load(Ordering::Relaxed)
    }

    fn load_reading(&self) -> Option<LoadReading> {
        self.engine.load_reading()
    }
}
