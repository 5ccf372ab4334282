//! The endpoint picker, which chooses engines for Envoy and for Kubernetes Gateway API implementations over ext_proc.
//! Each HTTP request has its own stream.
//!
//! Routing needs the prompt, so it waits for the request body. In full-duplex mode, the picker delays its reply to the
//! headers as well, and echoes the body in chunks. In buffered mode, the gateway waits for the reply to the headers and
//! then sends the body in one message.
//!
//! The picker then observes the parts of the response that the gateway forwards. If the response comes in full duplex,
//! the picker must echo it to its end: the gateway keeps no copy, and loses the bytes in transit when a stream closes.

mod channel;
mod messages;
mod picker_stream;
mod response;

use crate::api::authorize::Authorize;
use crate::router::Router;
use channel::{Closed, Incoming, Outgoing};
use futures::{StreamExt, stream};
use picker_stream::PickerStream;
use prefixd_proto::DRY_RUN_HEADER;
use prefixd_routing_protocols::ext_proc::external_processor_server::ExternalProcessor;
use prefixd_routing_protocols::ext_proc::{ProcessingRequest, ProcessingResponse};
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status, Streaming};

/// Maximum number of answers of a stream that wait to be written.
const MAX_QUEUED_ANSWERS: usize = 4;

/// Service that chooses engines for the requests of the default tenant.
pub struct EndpointPicker {
    router: Arc<Router>,
    tenant: Arc<str>,
    /// Pool of the streams that name none.
    pool: Option<String>,
    authorize: Authorize,
    draining: CancellationToken,
}

impl EndpointPicker {
    /// Creates the service. `pool` is the pool of the streams that name none. Once `draining` is cancelled, the service
    /// leaves the responses that it needn't echo.
    pub fn new(router: Arc<Router>, pool: Option<String>, authorize: Authorize, draining: CancellationToken) -> Self {
        let tenant = Arc::clone(&router.pools().config().default_tenant);
        Self { router, tenant, pool, authorize, draining }
    }
}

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
        let session = PickerStream::new(
            Arc::clone(&self.router),
            Arc::clone(&self.tenant),
            pool,
            is_dry_run,
            Outgoing::new(sender),
        );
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
