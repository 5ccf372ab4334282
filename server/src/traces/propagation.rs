//! Reads and writes the W3C trace context in HTTP headers. Without an exporter, spans are disabled, and the headers stay
//! as they are.

use axum::http::{HeaderMap, HeaderName};
use opentelemetry::global::get_text_map_propagator;
use opentelemetry::propagation::{Extractor, Injector};
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt;

/// Makes a span the child of the caller's.
pub fn continue_trace(span: &Span, headers: &HeaderMap) {
    if !span.is_disabled() {
        // Fails only without an exporter; then there is no trace to continue.
        _ = span.set_parent(get_text_map_propagator(|propagator| propagator.extract(&Headers(headers))));
    }
}

/// Writes the context of a span into headers, so that their receiver continues the trace.
pub fn pass_on_trace(span: &Span, headers: &mut HeaderMap) {
    let mut headers = Headers(headers);
    get_text_map_propagator(|propagator| propagator.inject_context(&span.context(), &mut headers));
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
