//! Reads the beginning of a response, while the request can still be retried.

use crate::api::proxy::step::StepError;
use crate::response::{Form, Signal};
use crate::router::ticket::Ticket;
use axum::body::Body;
use axum::http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use axum::http::response::Parts;
use axum::response::Response;
use bytes::Bytes;
use http_body_util::BodyExt;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum time to hold back the response headers while waiting for the first body bytes. Engines send the headers
/// before the prefill, and the request can be retried until the headers are forwarded.
const HEAD_DELAY: Duration = Duration::from_secs(90);
/// Maximum time for which the events before the prefill wait for an error that may follow them, and their most bytes.
const PREAMBLE_DELAY: Duration = Duration::from_millis(100);
const MAX_PREAMBLE_BYTES: usize = 256 << 10;
/// The same size for [`Preamble::Buffered`]. The Responses API repeats the instructions and the tools in two events.
const MAX_BUFFERED_PREAMBLE_BYTES: usize = 4 << 20;

/// Maximum time to withhold the response headers of a request that is `age` old. Some SDKs apply their `timeout` only
/// to the headers, so the headers must arrive well before it.
pub(super) fn head_delay(timeout: Option<Duration>, age: Duration) -> Duration {
    match timeout {
        Some(timeout) => HEAD_DELAY.min(timeout.saturating_sub(age) / 4),
        None => HEAD_DELAY,
    }
}

/// How to handle the events that precede the first token.
#[derive(Copy, Clone, PartialEq, Eq)]
pub(super) enum Preamble {
    /// The events are forwarded after [`PREAMBLE_DELAY`].
    Passed,
    /// They wait for the first token, because a transfer of blocks may still fail.
    Buffered,
}

/// A response of which nothing has been passed on.
pub(super) struct ResponseStart {
    pub(super) head: Parts,
    /// The pieces of the body that have been read, and the rest.
    pub(super) first: VecDeque<Bytes>,
    pub(super) rest: Body,
    /// The last thing that these pieces have shown.
    pub(super) signal: Signal,
}

impl ResponseStart {
    /// Reads a response up to its first token or error.
    pub(super) async fn read(response: Response, ticket: &mut Ticket, preamble: Preamble) -> Result<Self, StepError> {
        Self::read_within(response, ticket, preamble, HEAD_DELAY).await
    }

    /// Like [`Self::read`], but withholds the headers for at most `max_delay`.
    pub(super) async fn read_within(
        response: Response,
        ticket: &mut Ticket,
        preamble: Preamble,
        max_delay: Duration,
    ) -> Result<Self, StepError> {
        let (head, rest) = response.into_parts();
        let header = |name| head.headers.get(name).and_then(|value| value.to_str().ok());
        let form = Form::of(header(CONTENT_TYPE), header(CONTENT_ENCODING));
        ticket.begin_body(head.status.as_u16(), form);
        let is_stream = form != Form::Whole && head.status.is_success();
        let mut start = Self { head, first: VecDeque::new(), rest, signal: Signal::None };
        let mut deadline = Instant::now() + if start.head.status.is_success() { max_delay } else { PREAMBLE_DELAY };
        let max_bytes = if preamble == Preamble::Buffered { MAX_BUFFERED_PREAMBLE_BYTES } else { MAX_PREAMBLE_BYTES };
        let mut bytes = 0;
        while let Ok(frame) = tokio::time::timeout_at(deadline, start.rest.frame()).await {
            let Some(frame) = frame else {
                if is_stream && bytes == 0 && ticket.is_inference() {
                    return Err(StepError::invalid(&"its stream is empty"));
                }
                break;
            };
            let frame = frame.map_err(|error| StepError::invalid(&error))?;
            let Ok(piece) = frame.into_data() else { break };
            start.signal = ticket.read(&piece);
            bytes += piece.len();
            start.first.push_back(piece);
            if !is_stream || start.signal != Signal::None || bytes > max_bytes {
                break;
            }
            if preamble == Preamble::Passed {
                deadline = deadline.min(Instant::now() + PREAMBLE_DELAY);
            }
        }
        if form == Form::Whole {
            ticket.complete();
        }
        Ok(start)
    }

    /// Status of the response, or that of the error with which its stream begins.
    pub(super) fn status(&self) -> u16 {
        match self.signal {
            Signal::Error(status) => status,
            _ => self.head.status.as_u16(),
        }
    }
}
