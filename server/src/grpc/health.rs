//! grpc.health.v1: reports SERVING while the node is ready, for the whole server and for the InferenceCache service.

use crate::health::{HealthSampler, Readiness};
use std::sync::Arc;
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::{Health, HealthServer};

/// In the health protocol, the empty name stands for the whole server.
const SERVICES: [&str; 2] = ["", "inferencecache.v1alpha1.InferenceCache"];

/// The health service, and a future that updates its status and never ends.
pub(super) async fn service(
    health: Arc<HealthSampler>,
) -> (HealthServer<impl Health>, impl Future<Output = ()> + Send + 'static) {
    let (reporter, service) = tonic_health::server::health_reporter();
    let mut readiness = health.readiness();
    let first = status(&readiness.borrow_and_update());
    for name in SERVICES {
        reporter.set_service_status(name, first).await;
    }
    let update = async move {
        while readiness.changed().await.is_ok() {
            let now = status(&readiness.borrow_and_update());
            for name in SERVICES {
                reporter.set_service_status(name, now).await;
            }
        }
        std::future::pending().await
    };
    (service, update)
}

fn status(readiness: &Readiness) -> ServingStatus {
    match readiness {
        Readiness::Ready => ServingStatus::Serving,
        Readiness::Unready(_) | Readiness::Stopping => ServingStatus::NotServing,
    }
}
