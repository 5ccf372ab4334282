//! Builds the upstream request of an attempt: its destination, headers and body. The fields for transfers between
//! engines come from [`prefixd_kinds::transfer`].

use crate::api::proxy::call::Call;
use crate::api::proxy::step::Step;
use crate::api::request_record::REQUEST_ID;
use crate::engines::engine::Engine;
use crate::engines::pool::Replica;
use crate::engines::responses::tagged_id;
use crate::request::prompt::Api;
use crate::request::sanitize::{Rules, Sanitizer, added_bytes};
use crate::router::route::Route;
use axum::body::{Body, HttpBody};
use axum::extract::Request;
use axum::http::header::{ACCEPT_ENCODING, AUTHORIZATION, CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, TRANSFER_ENCODING};
use axum::http::{HeaderMap, HeaderValue, Uri};
use futures::StreamExt;
use prefixd_kinds::instructions::{Field, RANK_HEADER, field};
use prefixd_kinds::transfer::{RemoteBlocks, Transfer, release_body};
use prefixd_net::http_server::FOR_ENGINES_ONLY;
use std::sync::Arc;

/// The request that an engine of a route gets.
pub(super) fn prepare(call: &Call, route: &Route, body: Body, transfer: Transfer<'_>) -> Step {
    let replica = if matches!(transfer, Transfer::Prefill | Transfer::ConcurrentPrefill(_)) {
        route.computing()
    } else {
        &route.replica
    };
    let engine = &replica.engine;
    let mut request = routed_request(call, route, replica, body);
    let mut fields = Vec::new();
    if route.summary.may_have_request_id {
        let may_abort_others = !call.is_trusted && engine.kind().aborts_by_id(call.uri.path());
        // vLLM prefers the header to the id in the body.
        if !call.has_own_id || may_abort_others {
            request.headers_mut().remove(REQUEST_ID);
        }
        // With a tenant token, the sanitizer has already replaced the id.
        if may_abort_others && route.summary.api == Api::Responses && call.key.is_none() {
            fields.push(field("request_id", &tagged_id(call.client.id)));
        }
    }
    if let Some(salt) = &route.summary.cache_salt
        && engine.kind().profile().supports_salts
    {
        fields.push(field("cache_salt", salt));
    }
    if let Some(rank) = request.headers().get(RANK_HEADER).and_then(|rank| rank.to_str().ok()?.parse::<u32>().ok())
        && let Some(name) = engine.kind().rank_field(call.uri.path())
    {
        fields.push(field(name, &rank));
    }
    // The APIs for embeddings and scores don't read the header.
    if let Some(priority) = route.priority.filter(|priority| *priority > 0)
        && route.summary.api == Api::Other
        && engine.kind().profile().priority_header.is_some()
    {
        fields.push(field("priority", &priority));
    }
    if !matches!(transfer, Transfer::None) {
        request.headers_mut().remove(ACCEPT_ENCODING);
        fields.extend(transfer.fields(route.summary.api, route.summary.has_transfer_params));
    }
    if !fields.is_empty() {
        // Only a body that was parsed is certain to get the fields.
        let length = call.content_length().filter(|_| route.summary.has_prompt);
        request = with_fields(request, fields, length);
    }
    Step { engine: Arc::clone(engine), request }
}

/// The request with which the decode engine of a route frees blocks without reading them. It has the client's headers,
/// and a suffix in its id.
pub(super) fn release_step(call: &Call, route: &Route, blocks: &RemoteBlocks) -> Step {
    let body = release_body(blocks);
    let length = body.len();
    let mut request = routed_request(call, route, &route.replica, body.into());
    *request.uri_mut() = Uri::from_static("/v1/completions");
    let headers = request.headers_mut();
    headers.remove(TRANSFER_ENCODING);
    headers.remove(ACCEPT_ENCODING);
    headers.insert(CONTENT_LENGTH, length.into());
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    let id = headers.get(REQUEST_ID).and_then(|id| id.to_str().ok()).unwrap_or_default();
    if let Ok(id) = HeaderValue::try_from(format!("{id}-release")) {
        headers.insert(REQUEST_ID, id);
    }
    Step { engine: Arc::clone(&route.replica.engine), request }
}

/// The client's request with the headers for a replica of a route.
fn routed_request(call: &Call, route: &Route, replica: &Replica, body: Body) -> Request {
    let mut request = request_to(&replica.engine, call, body);
    for (name, value) in route.engine_headers(replica) {
        // A header is only there already if the operator trusts the client.
        if let Ok(value) = HeaderValue::try_from(value) {
            request.headers_mut().entry(name).or_insert(value);
        }
    }
    request
}

/// Sets fields in the JSON body of a request while it is sent. `length` is the original length of the body.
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
    set_connection_headers(&mut headers, engine);
    let mut request = Request::new(body);
    *request.method_mut() = call.method.clone();
    *request.uri_mut() = call.uri.clone();
    *request.headers_mut() = headers;
    request
}

/// Adds the headers that every request to an engine needs.
pub(super) fn set_connection_headers(headers: &mut HeaderMap, engine: &Engine) {
    if !engine.kind().profile().allows_keep_alive {
        headers.entry(CONNECTION).or_insert(HeaderValue::from_static("close"));
    }
    if !engine.is_listed() {
        headers.insert(FOR_ENGINES_ONLY, HeaderValue::from_static("true"));
    }
}
