//! Errors of the HTTP frontends.

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde_json::json;
use tonic::{Code, Status};

/// JSON response with an error text.
pub(crate) fn error(status: StatusCode, text: &str) -> Response {
    (status, Json(json!({"error": text}))).into_response()
}

/// Response to a request whose body didn't arrive in time.
pub(crate) fn body_timeout() -> Response {
    error(StatusCode::REQUEST_TIMEOUT, "the body didn't arrive within --http-timeout")
}

/// Response to a caller without a valid token.
pub(crate) fn unauthorized(status: &Status) -> Response {
    let code = match status.code() {
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        _ => StatusCode::UNAUTHORIZED,
    };
    error(code, status.message())
}
