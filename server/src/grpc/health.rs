//! grpc.health.v1: reports SERVING while the node is ready, for the whole server and for the InferenceCache service.

use crate::health::Readiness;
use tokio::sync::watch;
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::{Health, HealthServer};
use tonic_health::server::HealthReporter;

/// In the health protocol, the empty name stands for the whole server.
const SERVICES: [&str; 2] = ["", "inferencecache.v1alpha1.InferenceCache"];

/// Returns the health service, and a future that keeps its status up to date.
pub(super) async fn service(
    mut readiness: watch::Receiver<Readiness>,
) -> (HealthServer<impl Health>, impl Future<Output = ()> + Send + 'static) {
    let (reporter, service) = tonic_health::server::health_reporter();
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

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use tonic_health::pb::HealthCheckRequest;
    use tonic_health::pb::health_check_response::ServingStatus::{NotServing, Serving};
    use tonic_health::pb::health_client::HealthClient;

    #[tokio::test(start_paused = true)]
    async fn the_status_follows_each_change_of_the_readiness() {
        let unready = || Readiness::Unready("no leader".into());
        let readiness = watch::Sender::new(unready());
        let (service, update) = service(readiness.subscribe()).await;
        tokio::spawn(update);
        let mut client = HealthClient::new(service);
        for (state, expected) in [
            (Readiness::Ready, Serving),
            (unready(), NotServing),
            (Readiness::Ready, Serving),
            (Readiness::Stopping, NotServing),
        ] {
            readiness.send_replace(state);
            // Paused time advances only after the update has run.
            tokio::time::sleep(Duration::from_millis(1)).await;
            for name in SERVICES {
                let response = client.check(HealthCheckRequest { service: name.into() }).await.unwrap();
                assert_eq!(response.into_inner().status(), expected, "{name:?}");
            }
        }
    }
}
