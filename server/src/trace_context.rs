//! Reads and writes the W3C trace context in HTTP headers. Without an exporter, spans are disabled, and the headers stay
//! as they are.

use axum::extract::Request;
use axum::http::{HeaderMap, HeaderName};
use axum::response::Response;
use futures::future::{BoxFuture, FutureExt};
use opentelemetry::global::get_text_map_propagator;
use opentelemetry::propagation::{Extractor, Injector};
use prefixd_net::http_server::{Handler, Protocols};
use prefixd_net::tls::ConnectionSlot;
use tracing::field::Empty;
use tracing::{Instrument, Span};
use tracing_opentelemetry::OpenTelemetrySpanExt;

/// Makes a span the child of the caller's.
pub(crate) fn continue_trace(span: &Span, headers: &HeaderMap) {
    if !span.is_disabled() {
        // Fails only without an exporter; then there is no trace to continue.
        _ = span.set_parent(get_text_map_propagator(|propagator| propagator.extract(&Headers(headers))));
    }
}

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
        get_text_map_propagator(|propagator| {
            propagator.inject_context(&span.context(), &mut Headers(request.headers_mut()))
        });
        // The proxy sets the empty fields, and keeps the span open until the end of the response.
        self.0.handle(request, connection).instrument(span).boxed()
    }
}

/// Adapter between headers and the propagator.
struct Headers<H>(H);

impl Extractor for Headers<&HeaderMap> {
    fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key)?.to_str().ok()
    }

    fn keys(&self) -> Vec<&str> {
        self.0.keys().map(HeaderName::as_str).collect()
    }
}

impl Injector for Headers<&mut HeaderMap> {
    fn set(&mut self, key: &str, value: String) {
        if let (Ok(name), Ok(value)) = (HeaderName::try_from(key), value.try_into()) {
            self.0.insert(name, value);
        }
    }
}
