//! Reads and builds messages of ext_proc.

use crate::Reason;
use crate::engines::filter::Subset;
use crate::request::sanitize::Violation;
use crate::router::route::{self, DESTINATION, Route, reason_of};
use axum::http::request::Parts;
use axum::http::{self, HeaderName};
use bytes::Bytes;
use prefixd_routing_protocols::ext_proc::header_value_option::HeaderAppendAction;
use prefixd_routing_protocols::ext_proc::processing_response::Response;
use prefixd_routing_protocols::ext_proc::{
    BodyMutation, BodyResponse, CommonResponse, HeaderMutation, HeaderValue, HeaderValueOption, HeadersResponse,
    HttpHeaders, HttpStatus, ImmediateResponse, Metadata, ProcessingResponse, StreamedBodyResponse, Struct, Value,
    body_mutation, value,
};
use std::net::SocketAddr;

/// Namespace of the metadata with the choice.
const LOAD_BALANCING: &str = "envoy.lb";

/// Namespace of the metadata with the reason, for access logs. A header would leak information about other clients'
/// prompts.
const OWN_NAMESPACE: &str = "prefixd";

/// Value of a header.
pub(super) fn header<'a>(headers: &'a HttpHeaders, name: &str) -> Option<&'a str> {
    let header = headers.headers.iter().flat_map(|map| &map.headers).find(|header| header.key == name)?;
    if header.raw_value.is_empty() { Some(&header.value) } else { std::str::from_utf8(&header.raw_value).ok() }
}

/// The method, the path and the first headers of a request, as far as they are valid.
pub(super) fn request_head(headers: &HttpHeaders) -> Parts {
    const MAX_HEADERS: usize = 100;
    let (mut head, ()) = http::Request::new(()).into_parts();
    head.method = header(headers, ":method").and_then(|method| method.parse().ok()).unwrap_or_default();
    head.uri = header(headers, ":path").and_then(|path| path.parse().ok()).unwrap_or_default();
    for field in headers.headers.iter().flat_map(|map| &map.headers).take(MAX_HEADERS) {
        let value = if field.raw_value.is_empty() { field.value.as_bytes() } else { &field.raw_value };
        if let Ok(name) = field.key.parse::<HeaderName>()
            && let Ok(value) = http::HeaderValue::from_bytes(value)
        {
            head.headers.insert(name, value);
        }
    }
    head
}

/// Endpoints that the gateway allows; `None` if it allows all.
pub(super) fn subset(metadata: &Metadata) -> Option<Subset> {
    let hint =
        metadata.filter_metadata.get("envoy.lb.subset_hint")?.fields.get("x-gateway-destination-endpoint-subset")?;
    match hint.kind.as_ref()? {
        value::Kind::StringValue(list) => Some(Subset::new([list.as_str()], true)),
        value::Kind::ListValue(list) => Some(Subset::new(list.values.iter().filter_map(text), true)),
        _ => None,
    }
}

/// The endpoint that served the response, if the gateway reports it.
pub(super) fn served_by(metadata: &Metadata) -> Option<SocketAddr> {
    text(metadata.filter_metadata.get(LOAD_BALANCING)?.fields.get("x-gateway-destination-endpoint-served")?)?
        .parse()
        .ok()
}

fn text(value: &Value) -> Option<&str> {
    match &value.kind {
        Some(value::Kind::StringValue(text)) => Some(text),
        _ => None,
    }
}

/// Headers to remove from a request. The picker's own are removed whether or not the gateway shows them.
pub(super) fn reserved_headers(headers: Option<&HttpHeaders>, trusts_clients: bool) -> Vec<String> {
    let names = headers.iter().flat_map(|headers| &headers.headers).flat_map(|map| &map.headers);
    let own = names.map(|header| header.key.to_ascii_lowercase()).filter(|name| name.starts_with("x-prefixd-"));
    own.chain(route::reserved_headers(trusts_clients).map(str::to_owned)).collect()
}

/// Answer to the headers that only removes some, while the choice waits for the body.
pub(super) fn without_headers(remove_headers: Vec<String>) -> ProcessingResponse {
    let header_mutation = Some(HeaderMutation { set_headers: Vec::new(), remove_headers });
    let common = CommonResponse { header_mutation, ..CommonResponse::default() };
    response(Response::RequestHeaders(HeadersResponse { response: Some(common) }))
}

/// Message of a request that an answer belongs to.
pub(super) enum Part {
    Headers,
    /// The whole body, and its replacement if it has one.
    Body(Option<Bytes>),
}

/// Answer with the choice. Without an engine the request goes on, and the gateway chooses.
pub(super) fn choice(part: Part, route: &Result<Route, Reason>, mut remove_headers: Vec<String>) -> ProcessingResponse {
    let engine = route.as_ref().ok().and_then(|route| route.replica.engine.address);
    let headers = route.as_ref().map(Route::headers).unwrap_or_default();
    remove_headers.retain(|name| headers.iter().all(|(set, _)| set != name));
    let set_headers = headers.iter().map(|(name, value)| set_header(name, value)).collect();
    let mut common = CommonResponse {
        header_mutation: Some(HeaderMutation { set_headers, remove_headers }),
        body_mutation: None,
        clear_route_cache: true,
    };
    let response = match part {
        Part::Headers => Response::RequestHeaders(HeadersResponse { response: Some(common) }),
        Part::Body(replacement) => {
            common.body_mutation =
                replacement.map(|body| BodyMutation { mutation: Some(body_mutation::Mutation::Body(body)) });
            Response::RequestBody(BodyResponse { response: Some(common) })
        }
    };
    ProcessingResponse { response: Some(response), dynamic_metadata: Some(metadata(engine, reason_of(route))) }
}

/// Piece of the body, sent back.
pub(super) fn body_piece(body: Bytes, end_of_stream: bool) -> BodyResponse {
    let mutation = body_mutation::Mutation::StreamedResponse(StreamedBodyResponse { body, end_of_stream });
    let body_mutation = Some(BodyMutation { mutation: Some(mutation) });
    let common = CommonResponse { body_mutation, ..CommonResponse::default() };
    BodyResponse { response: Some(common) }
}

/// HTTP response to a request that is refused.
pub(super) fn refusal(reason: Reason, status: u16) -> ProcessingResponse {
    let set_headers =
        vec![set_header("x-prefixd-refused", reason.as_str()), set_header("retry-after", reason.retry_after())];
    response(Response::ImmediateResponse(ImmediateResponse {
        status: Some(HttpStatus { code: status.into() }),
        headers: Some(HeaderMutation { set_headers, remove_headers: Vec::new() }),
        body: format!("{}\n", reason.problem().map_or("", |(what, _)| what)).into(),
        details: format!("prefixd_{}", reason.as_str()),
    }))
}

/// HTTP response to a request whose body may not reach an engine.
pub(super) fn invalid_body(violation: Violation) -> ProcessingResponse {
    response(Response::ImmediateResponse(ImmediateResponse {
        status: Some(HttpStatus { code: 400 }),
        headers: None,
        body: format!("{violation}\n").into(),
        details: "prefixd_invalid_body".to_owned(),
    }))
}

/// Answer without metadata.
pub(super) fn response(response: Response) -> ProcessingResponse {
    ProcessingResponse { response: Some(response), ..Default::default() }
}

fn set_header(name: &str, value: &str) -> HeaderValueOption {
    let raw_value = Bytes::copy_from_slice(value.as_bytes());
    HeaderValueOption {
        header: Some(HeaderValue { key: name.to_owned(), value: String::new(), raw_value }),
        append_action: HeaderAppendAction::OverwriteIfExistsOrAdd as i32,
    }
}

/// Metadata with the engine, for gateways whose load balancer reads it, and with the reason.
fn metadata(engine: Option<SocketAddr>, reason: Reason) -> Struct {
    let namespace = |name: &str, key: &str, text: String| {
        let fields = [(key.to_owned(), Value { kind: Some(value::Kind::StringValue(text)) })].into();
        (name.to_owned(), Value { kind: Some(value::Kind::StructValue(Struct { fields })) })
    };
    let engine = engine.into_iter().map(|address| namespace(LOAD_BALANCING, DESTINATION, address.to_string()));
    Struct { fields: engine.chain([namespace(OWN_NAMESPACE, "reason", reason.as_str().to_owned())]).collect() }
}
