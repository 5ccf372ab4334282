//! Makes the upstream request of an attempt from the client's: its server, its headers and its body. An edit of the body
//! for one engine, or a request that must precede this one, belongs here.

use crate::api::proxy::call::Call;
use crate::engines::engine::Engine;
use crate::router::route::Route;
use axum::body::{Body, HttpBody};
use axum::extract::Request;
use axum::http::HeaderValue;
use axum::http::header::{AUTHORIZATION, CONTENT_LENGTH, TRANSFER_ENCODING};
use prefixd_net::BaseUrl;
use prefixd_net::http_server::FOR_ENGINES_ONLY;

/// A request to an engine.
pub(super) struct Upstream<'r> {
    /// Name and address of the engine. The name replaces the client's `Host`.
    pub(super) server: &'r BaseUrl,
    pub(super) request: Request,
}

/// The request that the engine of a route gets.
pub(super) fn prepare<'r>(call: &Call, route: &'r Route, body: Body) -> Upstream<'r> {
    let engine = &route.replica.engine;
    let mut request = request_to(engine, call, body);
    for (name, value) in route.engine_headers() {
        // A header is only there already if the operator trusts the client.
        if let Ok(value) = HeaderValue::try_from(value) {
            request.headers_mut().entry(name).or_insert(value);
        }
    }
    Upstream { server: &engine.url, request }
}

/// The client's request with the credentials for an engine.
pub(super) fn request_to(engine: &Engine, call: &Call, body: Body) -> Request {
    let mut headers = call.headers.clone();
    // Without this header, the body of a GET would be left out.
    if !body.is_end_stream() && !headers.contains_key(CONTENT_LENGTH) {
        headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    }
    if let Some(value) = call.authorization_for(engine).and_then(|key| key.parse().ok()) {
        headers.insert(AUTHORIZATION, value);
    }
    if !engine.is_listed() {
        headers.insert(FOR_ENGINES_ONLY, HeaderValue::from_static("true"));
    }
    let mut request = Request::new(body);
    *request.method_mut() = call.method.clone();
    *request.uri_mut() = call.uri.clone();
    *request.headers_mut() = headers;
    request
}
