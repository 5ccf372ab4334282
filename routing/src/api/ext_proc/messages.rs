//! Reads and builds messages of ext_proc.

use crate::NoRoute;
use crate::router::route::Route;
use bytes::Bytes;
use prefixd_proto::ext_proc::header_value_option::HeaderAppendAction;
use prefixd_proto::ext_proc::processing_response::Response;
use prefixd_proto::ext_proc::{
    BodyMutation, BodyResponse, CommonResponse, HeaderMutation, HeaderValue, HeaderValueOption, HeadersResponse,
    HttpHeaders, HttpStatus, ImmediateResponse, Metadata, ProcessingResponse, StreamedBodyResponse, Struct,
    TrailersResponse, Value, body_mutation, value,
};

/// Field of the metadata with the choice, and header with the same value.
const DESTINATION: &str = "x-gateway-destination-endpoint";
/// Namespace of the metadata with the choice.
const LOAD_BALANCING: &str = "envoy.lb";

/// Value of a request header.
pub(super) fn header<'a>(headers: &'a HttpHeaders, name: &str) -> Option<&'a str> {
    let header = headers.headers.iter().flat_map(|map| &map.headers).find(|header| header.key == name)?;
    if header.raw_value.is_empty() { Some(&header.value) } else { std::str::from_utf8(&header.raw_value).ok() }
}

/// Engines that the gateway allows, as `ip` or `ip:port`; `None` if it allows all.
pub(super) fn allowed_endpoints(metadata: &Metadata) -> Option<Vec<String>> {
    let hint = metadata.filter_metadata.get("envoy.lb.subset_hint")?;
    let names = match hint.fields.get("x-gateway-destination-endpoint-subset")?.kind.as_ref()? {
        value::Kind::StringValue(text) => text.split(',').map(|name| name.trim().to_owned()).collect::<Vec<_>>(),
        value::Kind::ListValue(list) => list
            .values
            .iter()
            .filter_map(|item| match &item.kind {
                Some(value::Kind::StringValue(name)) => Some(name.trim().to_owned()),
                _ => None,
            })
            .collect(),
        _ => return None,
    };
    Some(names.into_iter().filter(|name| !name.is_empty()).collect())
}

/// Answer without an effect.
pub(super) fn unchanged_headers() -> ProcessingResponse {
    response(Response::RequestHeaders(HeadersResponse::default()))
}

/// Answer to the headers with the choice.
pub(super) fn chosen_by_headers(route: &Route) -> ProcessingResponse {
    let common = Some(choice(route));
    ProcessingResponse {
        response: Some(Response::RequestHeaders(HeadersResponse { response: common })),
        dynamic_metadata: Some(metadata(route)),
    }
}

/// Answer to a whole body with the choice.
pub(super) fn chosen_by_body(route: &Route) -> ProcessingResponse {
    let common = Some(choice(route));
    ProcessingResponse {
        response: Some(Response::RequestBody(BodyResponse { response: common })),
        dynamic_metadata: Some(metadata(route)),
    }
}

/// Piece of the body, sent back.
pub(super) fn body_piece(body: Bytes, end_of_stream: bool) -> ProcessingResponse {
    let mutation = body_mutation::Mutation::StreamedResponse(StreamedBodyResponse { body, end_of_stream });
    let body_mutation = Some(BodyMutation { mutation: Some(mutation) });
    let common = CommonResponse { body_mutation, ..CommonResponse::default() };
    response(Response::RequestBody(BodyResponse { response: Some(common) }))
}

/// Answer to the trailers, without an effect.
pub(super) fn unchanged_trailers() -> ProcessingResponse {
    response(Response::RequestTrailers(TrailersResponse::default()))
}

/// HTTP response to a request that no engine gets.
pub(super) fn refusal(reason: NoRoute) -> ProcessingResponse {
    let (code, text) = match reason {
        NoRoute::NoEngine => (503, "no engine serves this model\n"),
        NoRoute::NoneAllowed => (503, "none of the allowed engines serves this model\n"),
        NoRoute::Busy => (429, "all engines are busy\n"),
        NoRoute::Starting => (503, "the node is starting\n"),
    };
    let headers = HeaderMutation { set_headers: vec![set_header("x-prefixd-refused", reason.as_str())] };
    response(Response::ImmediateResponse(ImmediateResponse {
        status: Some(HttpStatus { code }),
        headers: Some(headers),
        body: Bytes::from_static(text.as_bytes()),
        details: format!("prefixd_{}", reason.as_str()),
    }))
}

fn response(response: Response) -> ProcessingResponse {
    ProcessingResponse { response: Some(response), dynamic_metadata: None }
}

/// Headers of the choice. The gateway may then choose its route again.
fn choice(route: &Route) -> CommonResponse {
    let set_headers = route.headers().into_iter().map(|(name, value)| set_header(name, &value)).collect();
    CommonResponse {
        header_mutation: Some(HeaderMutation { set_headers }),
        body_mutation: None,
        clear_route_cache: true,
    }
}

fn set_header(name: &str, value: &str) -> HeaderValueOption {
    let raw_value = Bytes::copy_from_slice(value.as_bytes());
    HeaderValueOption {
        header: Some(HeaderValue { key: name.to_owned(), value: String::new(), raw_value }),
        append_action: HeaderAppendAction::OverwriteIfExistsOrAdd as i32,
    }
}

/// Metadata of the choice, for gateways whose load balancer reads it.
fn metadata(route: &Route) -> Struct {
    let text = Value { kind: Some(value::Kind::StringValue(route.replica.address.to_string())) };
    let namespace = Struct { fields: [(DESTINATION.to_owned(), text)].into() };
    let namespace = Value { kind: Some(value::Kind::StructValue(namespace)) };
    Struct { fields: [(LOAD_BALANCING.to_owned(), namespace)].into() }
}
