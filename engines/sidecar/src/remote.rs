//! A sidecar's gRPC connection to the cluster. It reloads its credentials after a failure, because tokens and
//! certificates expire.

use crate::cluster::{CallError, Cluster};
use crate::reporter::Identity;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use prefixd_client::flags::{FlagError, Target};
use prefixd_client::{Client, ClientResponse, Error};
use prefixd_proto::engine::{
    FindAncestorsRequest, FindAncestorsResponse, HeartbeatRequest, HeartbeatResponse, RegisterRequest,
    RegisterResponse, ReportRequest, ReportResponse,
};
use prefixd_proto::inferencecache::GetCacheStateRequest;
use prefixd_proto::inferencecache::registered_replica::State;
use std::time::Duration;
use tonic::Code;

/// Timeout of calls to the cluster until the first failure, so that a wrong address shows soon. Later calls have the
/// client's default timeouts, which allow for slow commits.
const FIRST_TIMEOUT: Duration = Duration::from_secs(5);
/// Time between two checks whether another sidecar still reports a replica.
const TAKEOVER_INTERVAL: Duration = Duration::from_secs(2);

/// Client that all replicas share.
pub struct RemoteCluster {
    target: Target,
    client: Mutex<Client>,
}

impl RemoteCluster {
    /// Creates a client without connecting.
    ///
    /// # Errors
    /// An invalid address, and files that can't be read or parsed.
    pub fn new(target: Target) -> Result<Self, FlagError> {
        let client = Mutex::new(target.clone().with_default_timeout(FIRST_TIMEOUT).client()?);
        Ok(Self { target, client })
    }

    /// Returns the current client.
    pub fn client(&self) -> Client {
        self.client.lock().clone()
    }

    /// Unwraps a response, or classifies the error. Reloads the credentials if they may have caused it.
    fn finish_call<T>(&self, outcome: Result<ClientResponse<T>, Error>) -> Result<T, CallError> {
        let error = match outcome {
            Ok(response) => return Ok(response.message),
            Err(error) => error,
        };
        if error.status().is_some_and(|status| status.code() == Code::InvalidArgument) {
            return Err(CallError::Invalid(error.into()));
        }
        self.reload();
        Err(CallError::Unavailable(error.into()))
    }

    /// Creates a new client with the current files. The old one stays if they are invalid.
    fn reload(&self) {
        match self.target.client() {
            Ok(client) => {
                client.copy_addresses(&self.client());
                *self.client.lock() = client;
            }
            Err(error) => {
                tracing::error!(%error, "can't reload the credentials for the cluster: using the previous credentials")
            }
        }
    }
}

impl Cluster for RemoteCluster {
    fn register(&self, request: RegisterRequest) -> BoxFuture<'_, Result<RegisterResponse, CallError>> {
        Box::pin(async move { self.finish_call(self.client().register(request).await) })
    }

    fn report(&self, request: ReportRequest) -> BoxFuture<'_, Result<ReportResponse, CallError>> {
        Box::pin(async move { self.finish_call(self.client().report_changes(request).await) })
    }

    fn heartbeat(&self, request: HeartbeatRequest) -> BoxFuture<'_, Option<HeartbeatResponse>> {
        Box::pin(async move { self.client().heartbeat(request).await.ok().map(|response| response.message) })
    }

    fn find_ancestors(&self, request: FindAncestorsRequest) -> BoxFuture<'_, FindAncestorsResponse> {
        Box::pin(async move {
            self.client().find_ancestors(request).await.map(|response| response.message).unwrap_or_default()
        })
    }

    /// Waits until the cluster gets no reports of this replica from another sidecar.
    fn replaced<'a>(&'a self, identity: &'a Identity) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let replica = identity.replica.replica_id.as_str();
            tracing::error!(
                replica,
                "another sidecar reports this replica: give each engine its own --replica-id. This sidecar waits until \
                 the other stops reporting"
            );
            loop {
                tokio::time::sleep(TAKEOVER_INTERVAL).await;
                let request =
                    GetCacheStateRequest { model_id: identity.model_id.clone(), tenant_id: identity.tenant_id.clone() };
                let Ok(response) = self.client().cache_state(request).await else { continue };
                let other = response.message.registered_replicas.into_iter().find(|other| other.replica_id == replica);
                if other.is_none_or(|other| other.state() != State::Active) {
                    return;
                }
            }
        })
    }

    fn has_next_subscriber(&self) -> bool {
        false
    }
}
