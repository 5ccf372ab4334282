//! Makes the upstream request of an attempt from the client's: its server, its headers and its body. An edit of the body
//! for one engine, or a request that must precede this one, belongs here.

use crate::api::proxy::call::Call;
use crate::api::recorder::REQUEST_ID;
use crate::engines::engine::Engine;
use crate::engines::probe::RANK_HEADER;
use crate::request::sanitize::{Field, Rules, Sanitizer, added_bytes, field};
use crate::router::route::Route;
use crate::tokenize::tokens::ExactTokens;
use axum::body::{Body, HttpBody};
use axum::extract::Request;
use axum::http::header::{ACCEPT_ENCODING, AUTHORIZATION, CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, TRANSFER_ENCODING};
use axum::http::{HeaderValue, Uri};
use futures::StreamExt;
use prefixd_net::BaseUrl;
use prefixd_net::http_server::FOR_ENGINES_ONLY;
use serde::Serialize;

/// A request to an engine.
pub(super) struct Upstream<'r> {
    /// Name and address of the engine. The name replaces the client's `Host`.
    pub(super) server: &'r BaseUrl,
    pub(super) request: Request,
}

/// The field `kv_transfer_params`. With any key but the ids, a vLLM without a connector logs a warning for each request.
#[derive(Default, PartialEq, Serialize)]
struct TransferParams<'r> {
    #[serde(skip_serializing_if = "Option::is_none")]
    prompt_token_ids: Option<&'r [u32]>,
}

/// The request that the engine of a route gets.
pub(super) fn prepare<'r>(call: &Call, route: &'r Route, body: Body) -> Upstream<'r> {
    let engine = &route.replica.engine;
    let mut request = routed_request(call, route, body);
    let mut fields = Vec::new();
    if let Some(salt) = &route.subject.cache_salt
        && engine.kind().supports_salts()
    {
        fields.push(field("cache_salt", salt));
    }
    if let Some(rank) = request.headers().get(RANK_HEADER).and_then(|rank| rank.to_str().ok()?.parse::<u32>().ok())
        && let Some(name) = engine.kind().rank_field(call.uri.path())
    {
        fields.push(field(name, &rank));
    }
    let exact_tokens = route.subject.exact_tokens.as_ref();
    let transfer_params = TransferParams { prompt_token_ids: exact_tokens.and_then(ExactTokens::ids_for_engine) };
    if transfer_params != TransferParams::default() && !route.subject.has_transfer_params {
        fields.push(field("kv_transfer_params", &transfer_params));
    }
    if !fields.is_empty() {
        // Only a body that was parsed is certain to get the fields.
        let length = call.content_length().filter(|_| exact_tokens.is_some());
        request = with_fields(request, fields, length);
    }
    Upstream { server: &engine.url, request }
}

/// The request for the slice that ends at a position. It has the client's headers, and an id of its own.
pub(super) fn slice_request(call: &Call, route: &Route, end: u32, body: Vec<u8>) -> Request {
    let length = body.len();
    let mut request = routed_request(call, route, body.into());
    *request.uri_mut() = Uri::from_static("/v1/completions");
    let headers = request.headers_mut();
    headers.remove(TRANSFER_ENCODING);
    headers.remove(ACCEPT_ENCODING);
    headers.insert(CONTENT_LENGTH, length.into());
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    let id = headers.get(REQUEST_ID).and_then(|id| id.to_str().ok()).unwrap_or_default();
    if let Ok(id) = HeaderValue::try_from(format!("{id}-slice-{end}")) {
        headers.insert(REQUEST_ID, id);
    }
    request
}

/// Replaces the priority of a request, unless a trusted client has sent its own.
pub(super) fn set_priority(request: &mut Request, call: &Call, route: &Route, priority: u64) {
    if let Some(name) = route.replica.engine.kind().priority_header()
        && !call.headers.contains_key(name)
    {
        request.headers_mut().insert(name, priority.into());
    }
}

/// The client's request with the headers of a route.
fn routed_request(call: &Call, route: &Route, body: Body) -> Request {
    let mut request = request_to(&route.replica.engine, call, body);
    for (name, value) in route.engine_headers() {
        // A header is only there already if the operator trusts the client.
        if let Ok(value) = HeaderValue::try_from(value) {
            request.headers_mut().entry(name).or_insert(value);
        }
    }
    request
}

/// Sets fields in the JSON body of a request while it is sent. `length` is that of the body without them.
fn with_fields(mut request: Request, fields: Vec<Field>, length: Option<usize>) -> Request {
    match length {
        Some(length) => request.headers_mut().insert(CONTENT_LENGTH, (length + added_bytes(&fields)).into()),
        None => request.headers_mut().remove(CONTENT_LENGTH),
    };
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
