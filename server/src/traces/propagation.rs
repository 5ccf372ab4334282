//! Reads and writes the W3C trace context in HTTP headers. Without an exporter, spans are disabled, and the headers
//! stay as they are.

use axum::http::HeaderMap;
use opentelemetry::Context;
use opentelemetry::global::get_text_map_propagator;
use opentelemetry_http::{HeaderExtractor, HeaderInjector};
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt;

/// Returns the trace context that a caller has sent.
pub(super) fn callers_context(headers: &HeaderMap) -> Context {
    get_text_map_propagator(|propagator| propagator.extract(&HeaderExtractor(headers)))
}

/// Makes a span the child of the caller's.
pub fn continue_trace(span: &Span, headers: &HeaderMap) {
    // Fails only without an exporter; then there is no trace to continue.
    _ = span.set_parent(callers_context(headers));
}

/// Writes the context of a span into headers, so that their receiver continues the trace.
pub fn pass_on_trace(span: &Span, headers: &mut HeaderMap) {
    let mut headers = HeaderInjector(headers);
    get_text_map_propagator(|propagator| propagator.inject_context(&span.context(), &mut headers));
}
