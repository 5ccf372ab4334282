//! The retry that docs/index/contract.md requires of a plain tonic client. The stubs of the gRPC project make it by
//! themselves.

use std::error::Error;
use tonic::Status;

/// A call can fail twice on a connection that closes: when it opens its stream, and while it waits in hyper's queue.
const MAX_RETRIES: usize = 2;

/// Makes a call with a clone of `client`, and repeats the call if a GOAWAY has left it unprocessed. A node sends GOAWAY
/// whenever it is unready, which also happens by accident on a busy machine.
pub async fn retry_unprocessed<C, T, F>(client: &C, call: impl Fn(C) -> F) -> Result<T, Status>
where
    C: Clone,
    F: Future<Output = Result<T, Status>>,
{
    for _ in 0..MAX_RETRIES {
        let result = call(client.clone()).await;
        if !result.as_ref().is_err_and(is_unprocessed) {
            return result;
        }
    }
    call(client.clone()).await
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
