//! Sends keep-alives on a stream that prefixd delays, because load balancers close a connection after 60 s of silence.
//!
//! The client receives a head with the status 200. The exchange then continues within the body, including its retries,
//! and an error becomes an event. Keep-alives end when the engine's response begins, and are never inserted into it.

#[cfg(test)]
mod tests;

use crate::api::proxy::error::{ErrorForm, ProxyError, error_json};
use crate::api::proxy::headers::disable_buffering;
use crate::request::parse::api_of_path;
use crate::request::prompt::Api;
use crate::response::Form;
use axum::body::{Body, to_bytes};
use axum::http::header::{CACHE_CONTROL, CONTENT_ENCODING, CONTENT_TYPE};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};
use prefixd_kinds::Kind;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior, timeout_at};

/// Maximum time between keep-alives.
const INTERVAL: Duration = Duration::from_secs(15);
/// Header with which Codex identifies itself in every request.
const CODEX_HEADER: &str = "originator";
/// Longest body of an error from which the message is taken.
const MAX_ERROR_BYTES: usize = 16 << 10;

/// A comment without the empty line that ends an event. OpenAI's older Go SDKs fail on an event without data.
const COMMENT: &str = ": keep-alive\n";
/// The keep-alive of the Messages API.
const PING_EVENT: &str = "event: ping\ndata: {\"type\":\"ping\"}\n\n";
/// The keep-alive for Codex, whose idle timeout ignores comments. The stream helpers of OpenAI's SDKs fail on any event
/// before `response.created`, so other clients must not receive it.
const CODEX_EVENT: &str = "event: keepalive\ndata: {\"type\":\"keepalive\",\"sequence_number\":0}\n\n";

/// The keep-alives that one request may receive.
#[derive(Copy, Clone, Debug)]
pub(super) struct KeepAlives {
    /// The earliest time of the first keep-alive.
    pub(super) start: Instant,
    interval: Duration,
    /// When the client's announced timeout expires. Keep-alives hide the expiry from its SDK.
    deadline: Option<Instant>,
    is_for_codex: bool,
}

impl KeepAlives {
    /// Plans the keep-alives of a request that arrives now. Returns `None` if `delay` is zero, or if the client's
    /// `timeout` expires before a load balancer would close the connection.
    pub(super) fn plan(delay: Duration, timeout: Option<Duration>, headers: &HeaderMap) -> Option<Self> {
        let interval = INTERVAL.min(delay);
        if delay.is_zero() || timeout.is_some_and(|timeout| timeout <= delay + interval) {
            return None;
        }
        let now = Instant::now();
        Some(Self {
            start: now + delay,
            interval,
            deadline: timeout.map(|timeout| now + timeout),
            is_for_codex: headers.contains_key(CODEX_HEADER),
        })
    }

    /// Responds before the exchange has a response. `headers` are added to the head.
    pub(super) fn respond_early(
        self,
        format: StreamFormat,
        exchange: BoxFuture<'static, Response>,
        mut headers: HeaderMap,
    ) -> Response {
        let keep_alive = self.text(format);
        let late_body = self.late_body(format, exchange).boxed();
        let mut ticks = tokio::time::interval(self.interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let bodies = stream::unfold(Some((late_body, ticks)), move |waiting| async move {
            let (mut late_body, mut ticks) = waiting?;
            let finished = tokio::select! {
                biased;
                body = &mut late_body => Some(body),
                _ = ticks.tick() => None,
            };
            match finished {
                Some(body) => Some((body, None)),
                None => Some((Body::from(keep_alive), Some((late_body, ticks)))),
            }
        });
        let body = Body::from_stream(bodies.flat_map(Body::into_data_stream));
        let own_headers = [(CONTENT_TYPE, format.content_type()), (CACHE_CONTROL, "no-cache")];
        disable_buffering(&mut headers);
        (headers, own_headers, body).into_response()
    }

    fn text(self, format: StreamFormat) -> &'static str {
        match format {
            StreamFormat::Responses if self.is_for_codex => CODEX_EVENT,
            StreamFormat::Responses | StreamFormat::Completions => COMMENT,
            StreamFormat::Messages => PING_EVENT,
            // Clients fail on an empty line, but JSON may begin with spaces.
            StreamFormat::Lines => " ",
        }
    }

    /// The body that follows the keep-alives: the engine's stream, or an error.
    async fn late_body(self, format: StreamFormat, exchange: BoxFuture<'static, Response>) -> Body {
        let response = match self.deadline {
            Some(deadline) => match timeout_at(deadline, exchange).await {
                Ok(response) => response,
                Err(_) => ProxyError::EngineTimeout.into_response(ErrorForm::OpenAi),
            },
            None => exchange.await,
        };
        if format.matches(&response) { response.into_body() } else { format.error(response).await.into() }
    }
}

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

    fn content_type(self) -> &'static str {
        if self == Self::Lines { "application/x-ndjson" } else { "text/event-stream" }
    }

    /// True if a response is an uncompressed stream of this format.
    fn matches(self, response: &Response) -> bool {
        let header = |name| response.headers().get(name).and_then(|value| value.to_str().ok());
        let form = Form::of(header(CONTENT_TYPE), header(CONTENT_ENCODING));
        response.status().is_success() && form == Form::of(Some(self.content_type()), None)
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
                let failed = failed_response_event(status, code, message);
                format!("event: error\ndata: {event}\n\nevent: response.failed\ndata: {failed}\n\n")
            }
            Self::Lines => format!("{}\n", json!({"error": message})),
        }
    }
}

/// The event `response.failed`. Codex ignores most `error` events, and decides by this event's code whether to retry.
fn failed_response_event(status: StatusCode, code: &str, message: &str) -> Value {
    let code = match status {
        _ if code == "context_length_exceeded" => code,
        StatusCode::TOO_MANY_REQUESTS => "rate_limit_exceeded",
        _ if status.is_client_error() && status != StatusCode::REQUEST_TIMEOUT => "invalid_prompt",
        _ => "server_error",
    };
    let error = json!({"code": code, "message": message});
    let response = json!({"id": "", "object": "response", "status": "failed", "output": [], "error": error});
    json!({"type": "response.failed", "sequence_number": 1, "response": response})
}
