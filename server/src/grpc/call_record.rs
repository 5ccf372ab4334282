//! Records the result of a call in the metrics and in its span, whichever part of the server has answered it.

use crate::auth::CallerToken;
use crate::grpc::GrpcContext;
use crate::grpc::method::Method;
use crate::metrics::results::CallResult;
use crate::traces::spans;
use prefixd_net::tls::remote_addr;
use prefixd_proto::DRY_RUN_HEADER;
use std::net::SocketAddr;
use std::sync::Arc;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::{Code, Status};

/// A call that counts as running. Its result is recorded when this value is dropped, and is CANCELLED without a response.
pub(super) struct CallRecord {
    pub(super) context: Arc<GrpcContext>,
    pub(super) token: CallerToken,
    /// Set if the call is sampled.
    pub(super) span: Option<opentelemetry::Context>,
    method: Method,
    address: Option<SocketAddr>,
    /// True for the test call of an operator, which says nothing about the clients.
    is_dry_run: bool,
    code: Code,
    result: CallResult,
}

impl CallRecord {
    pub(super) fn begin(context: Arc<GrpcContext>, method: Method, request: &Request<Body>) -> Self {
        context.metrics.connections.begin_call(method.kind());
        let address = remote_addr(request.extensions());
        let span = if method.is_traced() { spans::begin_call(request) } else { None };
        let is_dry_run = request.headers().contains_key(DRY_RUN_HEADER);
        let code = Code::Cancelled;
        Self { context, token: CallerToken::default(), span, method, address, is_dry_run, code, result: code.into() }
    }

    /// Ends the call with the status of its response, unless the response has a [`CallResult`] as an extension.
    pub(super) fn finish(mut self, response: Response<Body>) -> Response<Body> {
        let status = response.headers().get(Status::GRPC_STATUS);
        self.code = status.map_or(Code::Ok, |status| Code::from_bytes(status.as_bytes()));
        if self.code == Code::Internal && lacks_request(&response) {
            self.code = Code::Cancelled;
        }
        self.result = response.extensions().get().copied().unwrap_or(self.code.into());
        response
    }

    /// True for the call by which commands find the ports of a node, for which they need no token.
    fn is_discovery(&self) -> bool {
        self.method == Method::GetCacheState
            && matches!(self.result, CallResult::Unauthenticated | CallResult::PermissionDenied)
    }

    fn describe_caller(&self) -> String {
        let ip = self.address.map(|address| address.ip().to_canonical().to_string()).unwrap_or_default();
        match self.context.tenants.name_of(&self.token) {
            Some(name) => format!("{name} at {ip}"),
            None => ip,
        }
    }
}

/// True for tonic's answer to a call that was cancelled before its message arrived.
fn lacks_request(response: &Response<Body>) -> bool {
    Status::from_header_map(response.headers()).is_some_and(|status| status.message().starts_with("Missing request"))
}

impl Drop for CallRecord {
    fn drop(&mut self) {
        if let Some(span) = &self.span {
            spans::end_call(span, self.code, self.result.is_failure().then(|| self.result.as_str()));
        }
        let metrics = &self.context.metrics;
        metrics.connections.end_call(self.method.kind());
        let Some(kind) = self.method.result_kind().filter(|_| !self.is_dry_run && !self.is_discovery()) else { return };
        if self.result != CallResult::Ok {
            metrics.results.set_last_caller(kind, self.result, self.describe_caller());
        }
        metrics.results.count(kind, self.result);
    }
}
