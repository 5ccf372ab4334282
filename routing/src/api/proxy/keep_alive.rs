//! Sends keep-alives on a stream that waits, because load balancers close a connection after 60 s of silence.
//!
//! If the exchange has no response yet, the client receives a head with the status 200. The exchange then continues
//! within the body, including its retries, and an error becomes the only event of the stream.

#[cfg(test)]
mod tests;

use crate::api::proxy::error::{ErrorForm, error_json};
use crate::api::proxy::headers::disable_buffering;
use crate::request::parse::api_of_path;
use crate::request::prompt::Api;
use crate::response::Form;
use axum::body::{Body, to_bytes};
use axum::http::header::{CACHE_CONTROL, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};
use prefixd_kinds::Kind;
use serde_json::{Value, json};
use std::task::{Poll, ready};
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// Silence before the first keep-alive.
pub(super) const DELAY: Duration = Duration::from_secs(30);
/// Time between further keep-alives.
const INTERVAL: Duration = Duration::from_secs(15);
/// Longest body of an error from which the message is taken.
const MAX_ERROR_BYTES: usize = 16 << 10;

/// The format of the stream that a client expects.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum StreamFormat {
    Completions,
    Responses,
    Messages,
    /// One JSON object per line, instead of server-sent events.
    Lines,
}

impl StreamFormat {
    /// The format for a path and the body's field `stream`; `None` if the response is no stream.
    pub(super) fn of(path: &str, stream: Option<bool>) -> Option<Self> {
        if Kind::KNOWN.iter().any(|kind| kind.profile().paths_streaming_lines.contains(&path)) {
            return (stream != Some(false)).then_some(Self::Lines);
        }
        match api_of_path(path) {
            _ if stream != Some(true) => None,
            Api::Chat | Api::Completions => Some(Self::Completions),
            Api::Responses => Some(Self::Responses),
            Api::Messages => Some(Self::Messages),
            Api::Other | Api::Unknown => None,
        }
    }

    /// Responds before the exchange has a response. `headers` are added to the head.
    pub(super) fn respond_early(self, exchange: BoxFuture<'static, Response>, mut headers: HeaderMap) -> Response {
        let pieces = async move {
            let response = exchange.await;
            let body = if self.matches(&response) { response.into_body() } else { self.error(response).await.into() };
            body.into_data_stream()
        };
        let body = self.fill_silence(Body::from_stream(pieces.flatten_stream()), Instant::now());
        let own_headers = [(CONTENT_TYPE, self.content_type()), (CACHE_CONTROL, "no-cache")];
        disable_buffering(&mut headers);
        (headers, own_headers, body).into_response()
    }

    /// Adds keep-alives to an engine's response. Engines send some events before the request leaves their queue.
    pub(super) fn keep_alive(self, response: Response) -> Response {
        if !self.matches(&response) || response.headers().contains_key(CONTENT_LENGTH) {
            return response;
        }
        response.map(|body| self.fill_silence(body, Instant::now() + DELAY))
    }

    fn content_type(self) -> &'static str {
        if self == Self::Lines { "application/x-ndjson" } else { "text/event-stream" }
    }

    /// True if a response is an uncompressed stream of this format.
    fn matches(self, response: &Response) -> bool {
        let header = |name| response.headers().get(name).and_then(|value| value.to_str().ok());
        let form = Form::of(header(CONTENT_TYPE), header(CONTENT_ENCODING));
        response.status().is_success() && form == Form::of(Some(self.content_type()), None)
    }

    /// Inserts keep-alives between the events of a body. Unless the body has data first, they begin at `due`.
    fn fill_silence(self, body: Body, mut due: Instant) -> Body {
        // Clients fail on an empty line, but JSON may begin with spaces.
        let keep_alive = if self == Self::Lines { " " } else { ": keep-alive\n\n" };
        let event_ends: &[&[u8]] = if self == Self::Lines { &[b"\n"] } else { &[b"\n\n", b"\n\r\n"] };
        let mut pieces = body.into_data_stream();
        let mut timer = Box::pin(sleep_until(due));
        let mut is_between_events = true;
        Body::from_stream(stream::poll_fn(move |context| {
            if let Poll::Ready(next) = pieces.poll_next_unpin(context) {
                if let Some(Ok(piece)) = &next {
                    is_between_events = event_ends.iter().any(|end| piece.ends_with(end));
                    due = Instant::now() + DELAY;
                }
                return Poll::Ready(next);
            }
            if !is_between_events {
                return Poll::Pending;
            }
            loop {
                ready!(timer.poll_unpin(context));
                if timer.deadline() >= due {
                    due = Instant::now() + INTERVAL;
                    return Poll::Ready(Some(Ok(Bytes::from_static(keep_alive.as_bytes()))));
                }
                timer.as_mut().reset(due);
            }
        }))
    }

    /// Converts a response of the proxy or of an engine to an error event.
    async fn error(self, response: Response) -> String {
        let status = response.status();
        let body = to_bytes(response.into_body(), MAX_ERROR_BYTES).await.unwrap_or_default();
        let body: Value = serde_json::from_slice(&body).unwrap_or_default();
        let given = body.get("error").unwrap_or(&body);
        let fallback = format!("prefixd: the engine responded with {status} instead of a stream");
        let message = [given, &given["message"], &given["detail"]].into_iter().find_map(Value::as_str);
        let message = message.unwrap_or(&fallback);
        let status = if status.is_success() { StatusCode::BAD_GATEWAY } else { status };
        let code = given["code"].as_str().unwrap_or(status.as_str());
        let error = |form| error_json(form, status, code, message);
        match self {
            Self::Completions => format!("data: {}\n\ndata: [DONE]\n\n", error(ErrorForm::OpenAi)),
            Self::Messages => format!("event: error\ndata: {}\n\n", error(ErrorForm::Anthropic)),
            Self::Responses => {
                let mut event =
                    json!({"type": "error", "code": code, "message": message, "param": null, "sequence_number": 0});
                // OpenAI's clients raise an exception only for this field.
                event["error"] = error(ErrorForm::OpenAi)["error"].take();
                format!("event: error\ndata: {event}\n\n")
            }
            Self::Lines => format!("{}\n", json!({"error": message})),
        }
    }
}
