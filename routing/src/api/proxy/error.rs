//! The errors that the proxy answers itself, in the JSON of the API that was called.

use crate::Reason;
use crate::admin::messages::AdminError;
use crate::api::proxy::headers::REASON;
use crate::request::sanitize::Violation;
use crate::router::recorder::Recorder;
use axum::Json;
use axum::http::header::{ALLOW, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};
use std::sync::Arc;

/// Why a client gets no response of an engine.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum ProxyError {
    #[error("the API key is missing or invalid: it must be a tenant token")]
    Unauthenticated,
    #[error("the API key is missing, or the engine hasn't accepted it")]
    UnconfirmedKey,
    #[error("the key lacks the right {0}: for this tenant")]
    Forbidden(&'static str),
    #[error(
        "this API would ignore the key's cache salt: it needs a key with the option cache=shared and without salt="
    )]
    SaltUnsupported,
    #[error("this is not an inference path: it needs a key with the right admin:, or an entry in --proxy-paths")]
    PathNotAllowed,
    #[error("unknown path {path}: {}", unknown_path_advice(*similar))]
    UnknownPath { path: Arc<str>, similar: Option<&'static str> },
    #[error("this path takes only {0}")]
    MethodNotAllowed(String),
    #[error(
        "this is not an inference path: name an engine of the tenant in the header x-prefixd-engine, as IP:PORT, or \
         use `prefixd ctl engine`"
    )]
    UnknownEngine,
    #[error(transparent)]
    Admin(#[from] AdminError),
    #[error("too many concurrent requests with this key: the node is near its connection limit")]
    TooManyRequests,
    #[error(transparent)]
    Violation(#[from] Violation),
    #[error("the only supported content coding is gzip")]
    UnsupportedCoding,
    #[error("the body is not valid gzip, or is longer than 64 MiB when decompressed")]
    InvalidGzip,
    #[error("the proxy supports neither CONNECT nor transfer codings other than chunked")]
    Unsupported,
    #[error("the path must not contain the segment \"..\"")]
    InvalidPath,
    #[error("request loop detected: remove this proxy's address from --engines")]
    Loop,
    #[error("timed out reading the request body")]
    BodyTimeout,
    #[error("the request's body is incomplete")]
    BrokenBody,
    #[error("{}", no_engine_text(*.0))]
    NoEngine(Reason),
    #[error("the engine failed: {0}")]
    Engine(String),
    #[error("timed out waiting for the engine's response")]
    EngineTimeout,
    #[error("two engines went down while processing this request, so it is refused for five minutes")]
    CrashesEngines,
    #[error("no WebSocket is available, because {0}")]
    NoWebSocket(String),
    #[error("a message must be a JSON object with a type, and with the fields of the request at its top level")]
    InvalidMessage,
    #[error("too many responses are in progress on this WebSocket")]
    TooManyTurns,
}

/// Form of an error's JSON.
#[derive(Copy, Clone, Debug)]
pub(super) enum ErrorForm {
    OpenAi,
    Anthropic,
}

impl ErrorForm {
    /// The form for a request with this path, which has no tenant in it.
    pub(super) fn of(path: &str, headers: &HeaderMap) -> Self {
        let is_anthropic = path.starts_with("/v1/messages") || headers.contains_key("anthropic-version");
        if is_anthropic { Self::Anthropic } else { Self::OpenAi }
    }
}

impl From<Reason> for ProxyError {
    fn from(reason: Reason) -> Self {
        Self::NoEngine(reason)
    }
}

fn unknown_path_advice(similar: Option<&str>) -> String {
    let base_url = "The base URL ends with /v1 for OpenAI's clients, and has no /v1 for Anthropic's and Ollama's";
    match similar {
        Some(similar) => format!("did you mean {similar}? {base_url}"),
        None => format!("if the engines serve it, add it to --proxy-paths. {base_url}"),
    }
}

fn no_engine_text(reason: Reason) -> &'static str {
    match reason {
        Reason::UnknownModel => "no engine serves this model; /v1/models lists the available models",
        Reason::UnknownPool => "the pool in the header x-prefixd-pool doesn't exist",
        Reason::Busy => "all engines have too many waiting requests",
        Reason::Overloaded => "the engines are saturated, and the request has waited too long",
        Reason::OutOfMemory => "the proxy has no memory for another waiting request",
        Reason::NoHealthyEngine => "no engine answers",
        _ => "the tenant or its pool has no engine",
    }
}

impl ProxyError {
    /// Name in the JSON and in metrics.
    pub(super) fn code(&self) -> &'static str {
        self.status_and_code().1
    }

    /// Records the error as the outcome of a request.
    pub(super) fn record(&self, recorder: &mut Recorder) {
        recorder.error(self.code());
        if let Self::NoEngine(reason) = self {
            recorder.record.reason = Some(reason.as_str().into());
        }
    }

    fn status_and_code(&self) -> (StatusCode, &'static str) {
        match self {
            Self::Unauthenticated | Self::UnconfirmedKey => (StatusCode::UNAUTHORIZED, "invalid_api_key"),
            Self::Forbidden(_) | Self::SaltUnsupported => (StatusCode::FORBIDDEN, "forbidden"),
            Self::PathNotAllowed => (StatusCode::FORBIDDEN, "path_not_allowed"),
            Self::UnknownPath { .. } => (StatusCode::NOT_FOUND, "unknown_path"),
            Self::MethodNotAllowed(_) => (StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed"),
            Self::UnknownEngine => (StatusCode::NOT_FOUND, "engine_not_found"),
            Self::Admin(AdminError::Invalid(_)) => (StatusCode::BAD_REQUEST, "invalid_operation"),
            Self::Admin(AdminError::NotFound(_)) => (StatusCode::NOT_FOUND, "engine_not_found"),
            Self::Admin(AdminError::NotReplaced(_)) => (StatusCode::CONFLICT, "not_replaced"),
            Self::Admin(AdminError::Unavailable(_)) => (StatusCode::SERVICE_UNAVAILABLE, "not_committed"),
            Self::TooManyRequests | Self::TooManyTurns => (StatusCode::TOO_MANY_REQUESTS, "too_many_requests"),
            Self::Violation(Violation::ForeignResponse) => (StatusCode::NOT_FOUND, "response_not_found"),
            Self::Violation(_) | Self::InvalidGzip | Self::InvalidMessage => (StatusCode::BAD_REQUEST, "invalid_body"),
            Self::UnsupportedCoding => (StatusCode::UNSUPPORTED_MEDIA_TYPE, "unsupported_encoding"),
            Self::Unsupported => (StatusCode::NOT_IMPLEMENTED, "not_implemented"),
            Self::InvalidPath => (StatusCode::BAD_REQUEST, "invalid_path"),
            Self::Loop => (StatusCode::LOOP_DETECTED, "loop_detected"),
            Self::BodyTimeout => (StatusCode::REQUEST_TIMEOUT, "body_timeout"),
            Self::BrokenBody => (StatusCode::BAD_REQUEST, "incomplete_body"),
            Self::NoEngine(Reason::UnknownModel) => (StatusCode::NOT_FOUND, "model_not_found"),
            Self::NoEngine(Reason::UnknownPool) => (StatusCode::NOT_FOUND, "pool_not_found"),
            Self::NoEngine(Reason::Busy) => (StatusCode::TOO_MANY_REQUESTS, "busy"),
            Self::NoEngine(Reason::Overloaded) => (StatusCode::TOO_MANY_REQUESTS, "overloaded"),
            Self::NoEngine(Reason::OutOfMemory) => (StatusCode::TOO_MANY_REQUESTS, "out_of_memory"),
            Self::NoEngine(_) => (StatusCode::SERVICE_UNAVAILABLE, "no_engine"),
            Self::Engine(_) => (StatusCode::BAD_GATEWAY, "engine_failed"),
            Self::EngineTimeout => (StatusCode::GATEWAY_TIMEOUT, "engine_timeout"),
            Self::CrashesEngines => (StatusCode::UNPROCESSABLE_ENTITY, "crashes_engines"),
            Self::NoWebSocket(_) => (StatusCode::UPGRADE_REQUIRED, "websocket_unavailable"),
        }
    }

    pub(super) fn status(&self) -> StatusCode {
        self.status_and_code().0
    }

    /// The error as an event on a WebSocket.
    pub(super) fn to_event(&self) -> String {
        let body = self.to_json(ErrorForm::OpenAi);
        json!({"type": "error", "status": self.status().as_u16(), "error": body["error"]}).to_string()
    }

    fn to_json(&self, form: ErrorForm) -> Value {
        let (status, code) = self.status_and_code();
        error_json(form, status, code, &format!("prefixd: {self}"))
    }

    pub(super) fn into_response(self, form: ErrorForm) -> Response {
        let status = self.status();
        let mut response = (status, Json(self.to_json(form))).into_response();
        let headers = response.headers_mut();
        match self {
            Self::Unauthenticated | Self::UnconfirmedKey => {
                _ = headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"))
            }
            Self::MethodNotAllowed(ref methods) => {
                headers.extend(methods.parse().map(|methods: HeaderValue| (ALLOW, methods)))
            }
            Self::NoEngine(reason) => _ = headers.insert(REASON, HeaderValue::from_static(reason.as_str())),
            _ => {}
        }
        if matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE) {
            let reason = if let Self::NoEngine(reason) = self { reason } else { Reason::Busy };
            headers.insert(RETRY_AFTER, HeaderValue::from_static(reason.retry_after()));
        }
        response
    }
}

/// The JSON of an error.
pub(super) fn error_json(form: ErrorForm, status: StatusCode, code: &str, message: &str) -> Value {
    let kind = match (status, form) {
        (StatusCode::UNAUTHORIZED, _) => "authentication_error",
        (StatusCode::FORBIDDEN, _) => "permission_error",
        (StatusCode::TOO_MANY_REQUESTS, _) => "rate_limit_error",
        (StatusCode::NOT_FOUND, ErrorForm::Anthropic) => "not_found_error",
        _ if status.is_client_error() => "invalid_request_error",
        (_, ErrorForm::Anthropic) => "api_error",
        (_, ErrorForm::OpenAi) => "server_error",
    };
    match form {
        ErrorForm::OpenAi => json!({"error": {"message": message, "type": kind, "param": null, "code": code}}),
        ErrorForm::Anthropic => json!({"type": "error", "error": {"type": kind, "message": message}}),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_refusal_says_when_to_retry() {
        for error in [ProxyError::TooManyRequests, Reason::Overloaded.into(), Reason::NoEngine.into()] {
            assert!(error.into_response(ErrorForm::OpenAi).headers().contains_key(RETRY_AFTER));
        }
    }
}
