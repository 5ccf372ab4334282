//! Layer around every call. It records when the headers arrived, so that a deadline includes the time to read the body,
//! and opens a span that continues the caller's trace. The span is disabled when no subscriber wants it.

use crate::trace_context::continue_trace;
use std::task::{Context, Poll};
use std::time::Instant;
use tonic::codegen::Service;
use tonic::codegen::http::Request;
use tracing::Instrument;
use tracing::instrument::Instrumented;

/// Request extension: arrival time of the headers. Set only on calls with a `grpc-timeout`.
#[derive(Copy, Clone, Debug)]
pub(super) struct HeadersArrived(pub(super) Instant);

/// Service that records the arrival time and opens the span.
#[derive(Clone, Debug)]
pub(super) struct RpcTrace<S> {
    pub(super) inner: S,
}

impl<S: Service<Request<B>>, B> Service<Request<B>> for RpcTrace<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = Instrumented<S::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<B>) -> Self::Future {
        if request.headers().contains_key("grpc-timeout") {
            request.extensions_mut().insert(HeadersArrived(Instant::now()));
        }
        let span = span(&request);
        self.inner.call(request).instrument(span)
    }
}

fn span<B>(request: &Request<B>) -> tracing::Span {
    let path = request.uri().path();
    let span = tracing::debug_span!(target: "prefixd::rpc", "rpc", otel.name = path, otel.kind = "server");
    continue_trace(&span, request.headers());
    span
}
