//! Retry of a call that a GOAWAY has left unprocessed. The official gRPC libraries implement it as a *transparent
//! retry* (gRFC A6). tonic doesn't, so docs/grpc-api.md tells users of plain tonic to retry.

use std::error::Error;
use tonic::Status;

/// Makes a call with a clone of `client`, and repeats the call once if the node didn't process it.
///
/// # Errors
/// The error of the last attempt.
pub async fn retry_unprocessed<C, T, F>(client: &C, call: impl Fn(C) -> F) -> Result<T, Status>
where
    C: Clone,
    F: Future<Output = Result<T, Status>>,
{
    let result = call(client.clone()).await;
    if result.as_ref().is_err_and(is_unprocessed) {
        return call(client.clone()).await;
    }
    result
}

/// True if a call was never sent, or was sent after the node's graceful GOAWAY.
fn is_unprocessed(status: &Status) -> bool {
    for source in std::iter::successors(status.source(), |&error| error.source()) {
        if source.downcast_ref::<hyper::Error>().is_some_and(hyper::Error::is_canceled) {
            return true;
        }
        if let Some(error) = source.downcast_ref::<h2::Error>() {
            return error.is_go_away() && error.reason() == Some(h2::Reason::NO_ERROR);
        }
    }
    false
}
