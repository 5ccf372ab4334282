//! Decides when response streams end. [`super::event_stream`] and [`super::metric_stream`] produce their messages.

use crate::auth::tenants::Right;
use crate::grpc::GrpcContext;
use crate::grpc::caller::Caller;
use crate::grpc::drain::{drained_status, stopping_status};
use prefixd_net::caller_usage::Charge;
use std::convert::Infallible;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// Maximum number of messages that are queued for one client, including the final status.
pub(super) const QUEUE_LENGTH: usize = 64;

/// Stream of responses.
pub(super) type Responses<T> = ReceiverStream<Result<T, Status>>;

/// Counts a stream as open until dropped.
pub(super) struct OpenStream {
    context: Arc<GrpcContext>,
    caller: Caller,
    _charge: Charge<Caller>,
}

impl OpenStream {
    /// Fails with RESOURCE_EXHAUSTED if the node or the caller has too many streams.
    pub(super) fn new(context: &Arc<GrpcContext>, caller: Caller) -> Result<Self, Status> {
        let charge = context.budget.charge_response_stream(caller)?;
        Ok(Self { context: Arc::clone(context), caller, _charge: charge })
    }
}

/// Runs the `producer` of a stream's messages until it fails, the client has gone, the node stops or drains the
/// connection, or the token no longer allows the tenant. Then sends the final status.
pub(super) async fn serve<T>(
    open: OpenStream,
    tenant: String,
    sender: mpsc::Sender<Result<T, Status>>,
    producer: impl Future<Output = Result<Infallible, Status>>,
) {
    // Reserved first, so that a client with a full queue also receives the status.
    let Ok(last_message) = sender.reserve().await else { return };
    let context = &open.context;
    let drained = context.drains.stream_end();
    let status = tokio::select! {
        () = sender.closed() => return,
        Err(status) = producer => status,
        () = context.ingest_ended.cancelled() => stopping_status(),
        () = drained.cancelled() => drained_status(),
        status = context.tenants.revoked(open.caller.token(), &tenant, Right::Lookup) => status,
    };
    last_message.send(Err(status));
}

/// Queues a message for the client of a stream. Fails if the client has gone.
pub(super) async fn send<T>(sender: &mpsc::Sender<Result<T, Status>>, message: T) -> Result<(), Status> {
    sender.send(Ok(message)).await.map_err(|_| Status::cancelled("the reader has gone"))
}
