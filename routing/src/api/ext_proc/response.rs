//! What the endpoint picker learns from the response to a request.

use crate::api::ext_proc::messages;
use crate::api::response_id::response_id;
use crate::router::ticket::Ticket;
use prefixd_proto::ext_proc::processing_request::Request;
use prefixd_proto::ext_proc::processing_response::Response;
use prefixd_proto::ext_proc::{BodyResponse, HeadersResponse, ProcessingRequest, TrailersResponse};

/// Reads the messages that follow the choice.
pub(super) struct Observer {
    ticket: Ticket,
    has_seen_body: bool,
}

impl Observer {
    pub(super) fn new(ticket: Ticket) -> Self {
        Self { ticket, has_seen_body: false }
    }

    /// Records a message. Returns an answer that changes nothing, and whether the response has ended.
    pub(super) fn observe(&mut self, message: ProcessingRequest) -> Option<(Response, bool)> {
        Some(match message.request? {
            Request::ResponseHeaders(headers) => {
                let header = |name| messages::header(&headers, name);
                let served_by = message.metadata_context.as_ref().and_then(messages::served_by);
                let was_retried = header("x-envoy-attempt-count").is_some_and(|count| count != "1")
                    || served_by.is_some_and(|address| address != self.ticket.address());
                let status = header(":status").and_then(|status| status.parse().ok()).unwrap_or(200);
                self.ticket.status(if was_retried { 502 } else { status });
                if !header("content-type").is_some_and(|kind| kind.starts_with("text/event-stream")) {
                    self.ticket.complete();
                }
                (Response::ResponseHeaders(HeadersResponse::default()), headers.end_of_stream)
            }
            Request::ResponseBody(piece) => {
                if !piece.body.is_empty() && !std::mem::replace(&mut self.has_seen_body, true) {
                    self.ticket.first_token();
                    response_id(&piece.body).into_iter().for_each(|id| self.ticket.stored_response(id));
                }
                (Response::ResponseBody(BodyResponse::default()), piece.end_of_stream)
            }
            Request::ResponseTrailers(_) => (Response::ResponseTrailers(TrailersResponse::default()), true),
            Request::RequestTrailers(_) => (Response::RequestTrailers(TrailersResponse::default()), false),
            Request::RequestHeaders(_) | Request::RequestBody(_) => return None,
        })
    }
}
