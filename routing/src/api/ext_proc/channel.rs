//! The two directions of one `ext_proc` stream, with their timeouts.

use crate::api::ext_proc::messages;
use bytes::Bytes;
use prefixd_routing_protocols::ext_proc::processing_response::Response;
use prefixd_routing_protocols::ext_proc::{BodyResponse, ProcessingRequest, ProcessingResponse};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::SendTimeoutError;
use tonic::Streaming;

/// Longest piece of a body that gateways take.
const PIECE_BYTES: usize = 62_000;
/// Maximum wait for a gateway until an engine is chosen.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Why a stream ends before its response has.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Closed {
    /// The gateway has closed the stream, or the picker has refused the request. No byte is lost.
    Cleanly,
    /// The picker gives up. It must report an error: otherwise the gateway would continue without the bytes in transit.
    Aborted(&'static str),
}

/// The messages of a gateway.
pub(super) struct Incoming {
    messages: Streaming<ProcessingRequest>,
    /// A message that was read too early.
    pub(super) pending: Option<ProcessingRequest>,
    pub(super) timeout: Duration,
}

impl Incoming {
    pub(super) fn new(messages: Streaming<ProcessingRequest>) -> Self {
        Self { messages, pending: None, timeout: REQUEST_TIMEOUT }
    }

    pub(super) async fn next(&mut self) -> Result<ProcessingRequest, Closed> {
        if let Some(message) = self.pending.take() {
            return Ok(message);
        }
        match tokio::time::timeout(self.timeout, self.messages.message()).await {
            Ok(Ok(Some(message))) => Ok(message),
            Ok(Ok(None)) => Err(Closed::Cleanly),
            Ok(Err(_)) => Err(Closed::Aborted("can't read a message from the gateway")),
            Err(_) => Err(Closed::Aborted("timed out waiting for a message from the gateway")),
        }
    }
}

/// The answers of the picker.
pub(super) struct Outgoing {
    answers: mpsc::Sender<ProcessingResponse>,
    pub(super) timeout: Duration,
}

impl Outgoing {
    pub(super) fn new(answers: mpsc::Sender<ProcessingResponse>) -> Self {
        Self { answers, timeout: REQUEST_TIMEOUT }
    }

    pub(super) async fn send(&self, answer: ProcessingResponse) -> Result<(), Closed> {
        self.answers.send_timeout(answer, self.timeout).await.map_err(|error| match error {
            SendTimeoutError::Closed(_) => Closed::Cleanly,
            SendTimeoutError::Timeout(_) => Closed::Aborted("timed out waiting for the gateway to read a response"),
        })
    }

    /// Sends an answer of some kind that changes nothing.
    pub(super) async fn acknowledge<T: Default>(&self, kind: fn(T) -> Response) -> Result<(), Closed> {
        self.send(messages::response(kind(T::default()))).await
    }

    /// Sends a part of a body back, of which the gateway has kept no copy.
    pub(super) async fn echo(
        &self,
        kind: fn(BodyResponse) -> Response,
        mut body: Bytes,
        is_last: bool,
    ) -> Result<(), Closed> {
        while body.len() > PIECE_BYTES {
            self.send(messages::response(kind(messages::body_piece(body.split_to(PIECE_BYTES), false)))).await?;
        }
        self.send(messages::response(kind(messages::body_piece(body, is_last)))).await
    }

    /// Resolves when the gateway has gone.
    pub(super) async fn closed(&self) {
        self.answers.closed().await;
    }
}
