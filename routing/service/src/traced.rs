//! Spans for the requests of the proxy and of gateways.

use axum::extract::Request;
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use axum::response::Response;
use futures::future::{BoxFuture, FutureExt};
use prefixd_net::http_server::{Handler, Protocols};
use prefixd_net::tls::ConnectionSlot;
use prefixd_proto::gateway::ChooseRequest;
use prefixd_routing::api::choose::path_of;
use prefixd_server::traces::propagation::{continue_trace, pass_on_trace};
use tracing::field::Empty;
use tracing::{Instrument, Span};

/// A span with the empty fields that the router sets at the end of a request.
macro_rules! request_span {
    ($name:literal, $kind:literal, %$method:expr, $path:expr) => {
        tracing::debug_span!(
            target: "prefixd::proxy",
            $name,
            otel.kind = $kind,
            http.request.method = %$method,
            url.path = $path,
            otel.status_code = Empty,
            http.response.status_code = Empty,
            "error.type" = Empty,
            gen_ai.operation.name = Empty,
            gen_ai.request.model = Empty,
            gen_ai.conversation.id = Empty,
            gen_ai.response.time_to_first_chunk = Empty,
            gen_ai.usage.input_tokens = Empty,
            gen_ai.usage.cache_read.input_tokens = Empty,
            gen_ai.usage.output_tokens = Empty,
            prefixd.request_id = Empty,
            prefixd.key = Empty,
            prefixd.engine = Empty,
            prefixd.reason = Empty,
            prefixd.attempts = Empty,
            prefixd.queue_seconds = Empty,
            prefixd.choice_seconds = Empty,
        )
    };
}

/// Creates the span from the choice for a gateway's request to the report of its end.
pub(crate) fn span_of_choice(request: &ChooseRequest) -> Span {
    let span = request_span!("request", "internal", %"POST", path_of(request));
    if !span.is_disabled()
        && !request.traceparent.is_empty()
        && let Ok(value) = HeaderValue::from_str(&request.traceparent)
    {
        continue_trace(&span, &HeaderMap::from_iter([(HeaderName::from_static("traceparent"), value)]));
    }
    span
}

/// The proxy, with a span from each request to the end of its response. That span is the parent of the engine's.
#[derive(Clone)]
pub(crate) struct Traced<H>(pub(crate) H);

impl<H: Handler> Handler for Traced<H> {
    const PROTOCOLS: Protocols = H::PROTOCOLS;

    fn handle(&self, mut request: Request, connection: &ConnectionSlot) -> BoxFuture<'static, Response> {
        let span = request_span!("proxy", "server", %request.method(), request.uri().path());
        if span.is_disabled() {
            return self.0.handle(request, connection);
        }
        continue_trace(&span, request.headers());
        pass_on_trace(&span, request.headers_mut());
        // The proxy sets the empty fields, and keeps the span open until the end of the response.
        self.0.handle(request, connection).instrument(span).boxed()
    }
}
