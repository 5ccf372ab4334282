//! Replica picker: Envoy and the gateways of the Kubernetes Gateway API ask it which engine gets a request (ext_proc).
//! There is one stream for each HTTP request.
//!
//! The prompt is in the body, so the choice waits for it. Depending on the gateway's settings, the answer to the headers does too, and the
//! body is sent back in pieces (full duplex); or the gateway waits for an answer to the headers before it sends the body in one message.
//!
//! The picker then follows the response, as far as the gateway shows it. In full duplex it ends the stream instead: the
//! gateway keeps no copy of what it sends there, so a node that dies could fail the requests of all open streams.

mod messages;
mod response;
mod session;

use crate::api::authorize::Authorize;
use crate::router::Router;
use prefixd_proto::DRY_RUN_HEADER;
use prefixd_proto::ext_proc::external_processor_server::ExternalProcessor;
use prefixd_proto::ext_proc::{ProcessingRequest, ProcessingResponse};
use session::Session;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status, Streaming};

/// Service that chooses engines for the requests of one tenant.
pub struct EndpointPicker {
    router: Arc<Router>,
    tenant: Arc<str>,
    /// Pool of the streams that name none.
    pool: Option<String>,
    authorize: Authorize,
    draining: CancellationToken,
}

impl EndpointPicker {
    /// Creates the service. It stops following responses when `draining` is cancelled.
    pub fn new(router: Arc<Router>, tenant: &str, authorize: Authorize, draining: CancellationToken) -> Self {
        Self { router, tenant: tenant.into(), pool: None, authorize, draining }
    }

    /// Sets the pool of the streams that name none.
    #[must_use]
    pub fn with_pool(self, pool: Option<String>) -> Self {
        Self { pool, ..self }
    }
}

#[tonic::async_trait]
impl ExternalProcessor for EndpointPicker {
    type ProcessStream = BoxStream<ProcessingResponse>;

    async fn process(
        &self,
        request: Request<Streaming<ProcessingRequest>>,
    ) -> Result<Response<Self::ProcessStream>, Status> {
        (self.authorize)(request.metadata().as_ref(), &self.tenant)?;
        let (responses, mut stream) = mpsc::channel(16);
        // The metadata of the stream comes from the gateway's settings, never from a client.
        let pool = request.metadata().get("x-prefixd-pool").and_then(|name| name.to_str().ok());
        let pool = pool.or(self.pool.as_deref()).map(str::to_owned);
        let is_dry_run = request.metadata().contains_key(DRY_RUN_HEADER);
        let session = Session::new(Arc::clone(&self.router), Arc::clone(&self.tenant), pool, is_dry_run, responses);
        tokio::spawn(session.run(request.into_inner(), self.draining.clone()));
        // The headers of the response wait for the first answer, so that both leave in one write.
        let first = stream.recv().await;
        Ok(Response::new(Box::pin(tokio_stream::iter(first).chain(ReceiverStream::new(stream)))))
    }
}
