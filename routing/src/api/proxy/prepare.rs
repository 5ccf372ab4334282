//! Makes the upstream request of an attempt from the client's: its server, its headers and its body. An edit of the body
//! for one engine, or a request that must precede this one, belongs here.

use crate::api::proxy::call::Call;
use crate::engines::engine::Engine;
use crate::engines::probe::RANK_HEADER;
use crate::request::sanitize::{Rules, Sanitizer};
use crate::router::route::Route;
use axum::body::{Body, HttpBody};
use axum::extract::Request;
use axum::http::HeaderValue;
use axum::http::header::{AUTHORIZATION, CONNECTION, CONTENT_LENGTH, TRANSFER_ENCODING};
use futures::StreamExt;
use prefixd_net::BaseUrl;
use prefixd_net::http_server::FOR_ENGINES_ONLY;
use serde_json::Value;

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
    let mut fields = Vec::new();
    if let Some(salt) = &route.subject.cache_salt
        && engine.kind().supports_salts()
    {
        fields.push(("cache_salt", salt.as_str().into()));
    }
    if let Some(rank) = request.headers().get(RANK_HEADER).and_then(|rank| rank.to_str().ok()?.parse::<u32>().ok())
        && let Some(name) = engine.kind().rank_field(call.uri.path())
    {
        fields.push((name, rank.into()));
    }
    if !fields.is_empty() {
        request = with_fields(request, fields);
    }
    Upstream { server: &engine.url, request }
}

/// Sets fields in the JSON body of a request while it is sent.
fn with_fields(mut request: Request, fields: Vec<(&'static str, Value)>) -> Request {
    request.headers_mut().remove(CONTENT_LENGTH);
    let mut sanitizer = Sanitizer::new(Rules { fields, ..Rules::default() });
    request.map(|body| {
        let pieces = body.into_data_stream();
        Body::from_stream(pieces.map(move |piece| sanitizer.push(&piece?, false).map_err(axum::Error::new)))
    })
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
    if !engine.kind().allows_keep_alive() {
        headers.entry(CONNECTION).or_insert(HeaderValue::from_static("close"));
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
