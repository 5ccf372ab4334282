//! Records the result of a call in the metrics and in its span, whichever part of the server has answered it.

use crate::auth::CallerToken;
use crate::grpc::GrpcContext;
use crate::grpc::method::Method;
use crate::metrics::results::CallResult;
use crate::traces::spans;
use prefixd_net::tls::remote_addr;
use prefixd_proto::DRY_RUN_HEADER;
use std::error::Error;
use std::net::SocketAddr;
use std::sync::Arc;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::{Code, Status};

/// A running call. Dropping the value records the result, which is CANCELLED unless [`Self::finish`] was called.
pub(super) struct CallRecord {
    pub(super) context: Arc<GrpcContext>,
    /// Anonymous until the call is authenticated.
    pub(super) token: CallerToken,
    /// Set if the call is traced.
    pub(super) span: Option<opentelemetry::Context>,
    method: Method,
    address: Option<SocketAddr>,
    /// True for an operator's test call, whose result isn't counted.
    is_dry_run: bool,
    /// The gRPC status, for the span.
    code: Code,
    /// The result for the metrics. It can differ from `code`: a lookup that times out has the status OK.
    result: CallResult,
}

impl CallRecord {
    pub(super) fn begin(context: Arc<GrpcContext>, method: Method, request: &Request<Body>) -> Self {
        context.metrics.connections.begin_call(method.kind());
        let address = remote_addr(request.extensions());
        let span = if method.is_traced() { spans::begin_call(request) } else { None };
        let is_dry_run = request.headers().contains_key(DRY_RUN_HEADER);
        let code = Code::Cancelled;
        Self { context, token: CallerToken::ANONYMOUS, span, method, address, is_dry_run, code, result: code.into() }
    }

    /// Ends the call with the status of its response. A [stated result](stated_result) takes precedence.
    pub(super) fn finish(mut self, response: Response<Body>) -> Response<Body> {
        // A call that fails before its first message has its status in the headers. Any other counts as OK.
        let status = response.headers().get(Status::GRPC_STATUS);
        self.code = status.map_or(Code::Ok, |status| Code::from_bytes(status.as_bytes()));
        self.result = stated_result(&response).unwrap_or(self.code.into());
        response
    }

    /// True for a refused GetCacheState. The command line provokes that refusal to read the node's addresses from the
    /// response headers.
    fn is_discovery(&self) -> bool {
        self.method == Method::GetCacheState
            && matches!(self.result, CallResult::Unauthenticated | CallResult::PermissionDenied)
    }

    /// Returns the name of the token and the IP address, as far as they are known.
    fn describe_caller(&self) -> String {
        let ip = self.address.map(|address| address.ip().to_canonical().to_string()).unwrap_or_default();
        match self.context.tenants.name_of(&self.token) {
            Some(name) => format!("{name} at {ip}"),
            None => ip,
        }
    }
}

/// The source of a status whose code isn't the result for the metrics.
#[derive(Debug, thiserror::Error)]
#[error("counted as {0:?}")]
struct CountedAs(CallResult);

/// Returns a status that the metrics count as `result`.
pub(super) fn counted_as(result: CallResult, mut status: Status) -> Status {
    status.set_source(Arc::new(CountedAs(result)));
    status
}

/// Returns the result in the extensions of a response, or the result that its status is [counted as](counted_as).
fn stated_result(response: &Response<Body>) -> Option<CallResult> {
    let Some(status) = response.extensions().get::<Status>() else { return response.extensions().get().copied() };
    let mut sources = std::iter::successors(status.source(), |&error| error.source());
    sources.find_map(|error| error.downcast_ref::<CountedAs>()).map(|counted| counted.0)
}

impl Drop for CallRecord {
    fn drop(&mut self) {
        if let Some(span) = &self.span {
            let failure = self.result.is_failure().then(|| self.result.as_str());
            spans::end_call(span, self.code, failure);
        }
        let metrics = &self.context.metrics;
        metrics.connections.end_call(self.method.kind());
        if self.is_dry_run || self.is_discovery() {
            return;
        }
        let Some(kind) = self.method.result_kind() else { return };
        if self.result != CallResult::Ok {
            metrics.results.set_last_caller(kind, self.result, self.describe_caller());
        }
        metrics.results.count(kind, self.result);
    }
}
