//! grpc.health.v1: reports SERVING while the node is ready, for the whole server and for the InferenceCache service.

use crate::health::{HealthSampler, Readiness};
use std::sync::Arc;
use tokio::sync::watch;
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::{Health, HealthServer};
use tonic_health::server::HealthReporter;

/// In the health protocol, the empty name stands for the whole server.
const SERVICES: [&str; 2] = ["", "inferencecache.v1alpha1.InferenceCache"];

/// Returns the health service, and a future that keeps its status up to date.
pub(super) async fn service(
    health: Arc<HealthSampler>,
) -> (HealthServer<impl Health>, impl Future<Output = ()> + Send + 'static) {
    let (reporter, service) = tonic_health::server::health_reporter();
    let mut readiness = health.readiness();
    // tonic starts with SERVING, so the status must be set before the first call.
    publish(&reporter, &mut readiness).await;
    let update = async move {
        while readiness.changed().await.is_ok() {
            publish(&reporter, &mut readiness).await;
        }
    };
    (service, update)
}

async fn publish(reporter: &HealthReporter, readiness: &mut watch::Receiver<Readiness>) {
    let status = match *readiness.borrow_and_update() {
        Readiness::Ready => ServingStatus::Serving,
        Readiness::Unready(_) | Readiness::Stopping => ServingStatus::NotServing,
    };
    for name in SERVICES {
        reporter.set_service_status(name, status).await;
    }
}
