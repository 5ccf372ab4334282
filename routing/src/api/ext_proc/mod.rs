//! Endpoint picker: Envoy and the gateways of the Kubernetes Gateway API ask it which engine gets a request (ext_proc).
//! There is one stream for each HTTP request.
//!
//! The prompt is in the body, so the choice waits for it. Depending on the gateway's settings, the answer to the headers does too, and the
//! body is sent back in pieces (full duplex); or the gateway waits for an answer to the headers before it sends the body in one message.
//!
//! The picker then observes the response, as far as the gateway shows it. If the response comes in full duplex, the picker must
//! echo it to its end: the gateway keeps no copy, and loses the bytes in transit when a stream closes.

mod channel;
mod messages;
mod response;
mod session;

use crate::api::authorize::Authorize;
use crate::router::Router;
use channel::{Closed, Incoming, Outgoing};
use futures::{StreamExt, stream};
use prefixd_proto::DRY_RUN_HEADER;
use prefixd_proto::ext_proc::external_processor_server::ExternalProcessor;
use prefixd_proto::ext_proc::{ProcessingRequest, ProcessingResponse};
use session::Session;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status, Streaming};

/// Most answers of a stream that wait to be written.
const MAX_QUEUED_ANSWERS: usize = 4;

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
    /// Creates the service. Once `draining` is cancelled, it leaves the responses that it needn't echo.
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
        let (sender, mut answers) = mpsc::channel(MAX_QUEUED_ANSWERS);
        // The metadata of the stream comes from the gateway's settings, never from a client.
        let pool = request.metadata().get("x-prefixd-pool").and_then(|name| name.to_str().ok());
        let pool = pool.or(self.pool.as_deref()).map(str::to_owned);
        let is_dry_run = request.metadata().contains_key(DRY_RUN_HEADER);
        let session =
            Session::new(Arc::clone(&self.router), Arc::clone(&self.tenant), pool, is_dry_run, Outgoing::new(sender));
        let task = tokio::spawn(session.run(Incoming::new(request.into_inner()), self.draining.clone()));
        let error = async move {
            let reason = match task.await {
                Ok(Ok(()) | Err(Closed::Cleanly)) => None,
                Ok(Err(Closed::Aborted(reason))) => Some(reason),
                Err(_) => Some("internal error"),
            };
            stream::iter(reason.map(|reason| Err(Status::aborted(reason))))
        };
        // The headers of the response wait for the first answer, so that both leave in one write.
        let first = answers.recv().await;
        let answers = stream::iter(first).chain(ReceiverStream::new(answers)).map(Ok);
        Ok(Response::new(Box::pin(answers.chain(stream::once(error).flatten()))))
    }
}
