//! Spans for the requests of the proxy.

use axum::extract::Request;
use axum::response::Response;
use futures::future::{BoxFuture, FutureExt};
use prefixd_net::http_server::{Handler, Protocols};
use prefixd_net::tls::ConnectionSlot;
use prefixd_server::traces::propagation::{continue_trace, pass_on_trace};
use tracing::Instrument;
use tracing::field::Empty;

/// The proxy, with a span from each request to the end of its response. That span is the parent of the engine's.
#[derive(Clone)]
pub(crate) struct Traced<H>(pub(crate) H);

impl<H: Handler> Handler for Traced<H> {
    const PROTOCOLS: Protocols = H::PROTOCOLS;

    fn handle(&self, mut request: Request, connection: &ConnectionSlot) -> BoxFuture<'static, Response> {
        let span = tracing::debug_span!(
            target: "prefixd::proxy",
            "proxy",
            otel.kind = "server",
            http.request.method = %request.method(),
            url.path = request.uri().path(),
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
        );
        if span.is_disabled() {
            return self.0.handle(request, connection);
        }
        continue_trace(&span, request.headers());
        pass_on_trace(&span, request.headers_mut());
        // The proxy sets the empty fields, and keeps the span open until the end of the response.
        self.0.handle(request, connection).instrument(span).boxed()
    }
}
