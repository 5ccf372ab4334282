//! Makes the upstream request of an attempt from the client's: its server, its headers and its body. The body passes
//! unchanged. An edit of it, or a request that must precede this one, belongs here.

use crate::api::proxy::call::Call;
use crate::router::route::Route;
use axum::body::{Body, HttpBody};
use axum::extract::Request;
use axum::http::HeaderValue;
use axum::http::header::{CONTENT_LENGTH, TRANSFER_ENCODING};
use prefixd_net::BaseUrl;

/// A request to an engine.
pub(super) struct Upstream<'r> {
    /// Name and address of the engine. The name replaces the client's `Host`.
    pub(super) server: &'r BaseUrl,
    pub(super) request: Request,
}

/// The request that the engine of a route gets.
pub(super) fn prepare<'r>(call: &Call, route: &'r Route, body: Body) -> Upstream<'r> {
    let mut headers = call.headers.clone();
    // Without this header, the body of a GET would be left out.
    if !body.is_end_stream() && !headers.contains_key(CONTENT_LENGTH) {
        headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    }
    for (name, value) in route.engine_headers() {
        if let Ok(value) = HeaderValue::try_from(value) {
            headers.insert(name, value);
        }
    }
    let mut request = Request::new(body);
    *request.method_mut() = call.method.clone();
    *request.uri_mut() = call.uri.clone();
    *request.headers_mut() = headers;
    Upstream { server: &route.replica.engine.url, request }
}
