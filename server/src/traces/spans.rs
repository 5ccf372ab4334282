//! The spans of gRPC calls. While a sampled call runs, its span is in the current [`Context`].
//!
//! Source of the names: <https://opentelemetry.io/docs/specs/semconv/rpc/>, version 1.37.

use crate::traces::export::tracer;
use crate::traces::propagation::callers_context;
use opentelemetry::trace::{Span, SpanKind, Status, TraceContextExt, Tracer};
use opentelemetry::{Context, KeyValue};
use prefixd_index::delta::Delta;
use prefixd_net::tls::remote_addr;
use prefixd_proto::inferencecache::{LookupRouteRequest, LookupRouteResponse};
use prefixd_raft::{Node, SubmitError, Timeline};
use std::time::{Duration, Instant, SystemTime};
use tonic::Code;
use tonic::codegen::http::Request;

/// Maximum length of a lookup's attributes, because callers choose the names of tenants and models.
const MAX_VALUE_CHARS: usize = 256;

/// Starts the span of a call. Returns its context; `None` if the call isn't sampled.
pub(crate) fn begin_call<B>(request: &Request<B>) -> Option<Context> {
    let tracer = tracer()?;
    let name = request.uri().path().trim_start_matches('/');
    let (service, method) = name.split_once('/')?;
    let parent = callers_context(request.headers());
    let mut span = tracer.span_builder(name.to_owned()).with_kind(SpanKind::Server).start_with_context(tracer, &parent);
    if !span.is_recording() {
        return None;
    }
    span.set_attribute(KeyValue::new("rpc.system", "grpc"));
    span.set_attribute(KeyValue::new("rpc.service", service.to_owned()));
    span.set_attribute(KeyValue::new("rpc.method", method.to_owned()));
    if let Some(client) = remote_addr(request.extensions()) {
        span.set_attribute(KeyValue::new("client.address", client.ip().to_canonical().to_string()));
    }
    Some(parent.with_span(span))
}

/// Ends the span of a call. `error_type` is given if the node couldn't serve the call, and marks the span as failed.
pub(crate) fn end_call(call: &Context, code: Code, error_type: Option<&'static str>) {
    let span = call.span();
    span.set_attribute(KeyValue::new("rpc.grpc.status_code", code as i64));
    if let Some(error_type) = error_type {
        span.set_attribute(KeyValue::new("error.type", error_type));
        span.set_status(Status::error(error_type));
    }
    span.end();
}

/// Returns the context of the current call, if the call is sampled.
fn sampled_call() -> Option<Context> {
    // Skips the thread-local lookup while tracing is off.
    tracer()?;
    Context::map_current(|current| current.span().is_recording().then(|| current.clone()))
}

/// Creates an attribute whose value is truncated to [`MAX_VALUE_CHARS`].
fn truncated_attribute(key: &'static str, value: &str) -> KeyValue {
    KeyValue::new(key, value.chars().take(MAX_VALUE_CHARS).collect::<String>())
}

/// Adds the tenant, the model and the answer of a lookup to the span of the current call.
pub(crate) fn describe_lookup(request: &LookupRouteRequest, response: &LookupRouteResponse) {
    let Some(call) = sampled_call() else { return };
    let matched_tokens = response.replica_scores.iter().map(|score| score.matched_tokens).max().unwrap_or(0);
    call.span().set_attributes([
        truncated_attribute("prefixd.tenant", &request.tenant_id),
        truncated_attribute("prefixd.model", &request.model_id),
        truncated_attribute("prefixd.reason", &response.reason_code),
        KeyValue::new("prefixd.matched_tokens", i64::from(matched_tokens)),
    ]);
}

/// Calls [`Node::submit`]. If the current call is sampled and the write takes at least `min_duration`, each stage of
/// the write becomes a span. Not an `async fn`, so that the future borrows nothing and the context is read now.
pub(crate) fn submit(
    node: &Node,
    deltas: Vec<Delta>,
    min_duration: Duration,
) -> impl Future<Output = Result<u64, SubmitError>> + Send + use<> {
    let write = sampled_call().map(|call| TracedWrite {
        call,
        timeline: Timeline::default(),
        began: Instant::now(),
        min_duration,
    });
    let submitted = node.submit_with_timeline(deltas, write.as_ref().map(|write| &write.timeline));
    async move {
        // Dropped when the write completes or is cancelled.
        let _write = write;
        submitted.await
    }
}

/// Creates the spans of a write when it is dropped, so that they also show where a cancelled write has waited.
struct TracedWrite {
    call: Context,
    timeline: Timeline,
    began: Instant,
    min_duration: Duration,
}

impl Drop for TracedWrite {
    fn drop(&mut self) {
        let now = Instant::now();
        if now - self.began < self.min_duration {
            return;
        }
        let Some(tracer) = tracer() else { return };
        let wall_now = SystemTime::now();
        let wall_time = |at| wall_now - now.saturating_duration_since(at);
        for (stage, period) in self.timeline.stages(self.began..now) {
            let builder = tracer.span_builder(stage).with_start_time(wall_time(period.start));
            builder.start_with_context(tracer, &self.call).end_with_timestamp(wall_time(period.end));
        }
    }
}
