//! What the endpoint picker learns from the response to a request.

use crate::api::ext_proc::messages;
use crate::response::Form;
use crate::router::ticket::{NO_RESPONSE, Ticket};
use prefixd_proto::ext_proc::processing_request::Request;
use prefixd_proto::ext_proc::processing_response::Response;
use prefixd_proto::ext_proc::{BodyResponse, HeadersResponse, ProcessingRequest, TrailersResponse};

/// Records a message that follows the choice. Returns an answer that changes nothing, and whether the response has ended.
pub(super) fn observe(ticket: &mut Ticket, message: ProcessingRequest) -> Option<(Response, bool)> {
    Some(match message.request? {
        Request::ResponseHeaders(headers) => {
            let header = |name| messages::header(&headers, name);
            let served_by = message.metadata_context.as_ref().and_then(messages::served_by);
            let was_retried = header("x-envoy-attempt-count").is_some_and(|count| count != "1")
                || served_by.is_some_and(|address| address != ticket.engine().address);
            let status = header(":status").and_then(|status| status.parse().ok()).unwrap_or(200);
            let form = Form::of(header("content-type"), header("content-encoding"));
            ticket.head(if was_retried { NO_RESPONSE } else { status }, form);
            (Response::ResponseHeaders(HeadersResponse::default()), headers.end_of_stream)
        }
        Request::ResponseBody(piece) => {
            ticket.read(&piece.body);
            (Response::ResponseBody(BodyResponse::default()), piece.end_of_stream)
        }
        Request::ResponseTrailers(_) => (Response::ResponseTrailers(TrailersResponse::default()), true),
        Request::RequestTrailers(_) => (Response::RequestTrailers(TrailersResponse::default()), false),
        Request::RequestHeaders(_) | Request::RequestBody(_) => return None,
    })
}
