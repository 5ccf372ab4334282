//! Records the result of a call in the metrics and in its span, whichever part of the server has answered it.

use crate::auth::CallerToken;
use crate::grpc::GrpcContext;
use crate::grpc::method::Method;
use crate::metrics::results::CallResult;
use crate::traces::spans;
use prefixd_net::tls::remote_addr;
use std::net::SocketAddr;
use std::sync::Arc;
use tonic::Code;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};

/// A call that counts as running. Its result is recorded when this value is dropped, and is CANCELLED without a response.
pub(super) struct CallRecord {
    pub(super) context: Arc<GrpcContext>,
    pub(super) token: CallerToken,
    /// Set if the call is sampled.
    pub(super) span: Option<opentelemetry::Context>,
    method: Method,
    address: Option<SocketAddr>,
    code: Code,
    result: CallResult,
}

impl CallRecord {
    pub(super) fn begin(context: Arc<GrpcContext>, method: Method, request: &Request<Body>) -> Self {
        context.metrics.connections.begin_call(method.kind());
        let address = remote_addr(request.extensions());
        let span = if method.is_traced() { spans::begin_call(request) } else { None };
        let code = Code::Cancelled;
        Self { context, token: CallerToken::default(), span, method, address, code, result: code.into() }
    }

    /// Ends the call with the status of its response, unless the response has a [`CallResult`] as an extension.
    pub(super) fn finish(mut self, response: Response<Body>) -> Response<Body> {
        let status = response.headers().get(tonic::Status::GRPC_STATUS);
        self.code = status.map_or(Code::Ok, |status| Code::from_bytes(status.as_bytes()));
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

impl Drop for CallRecord {
    fn drop(&mut self) {
        if let Some(span) = &self.span {
            spans::end_call(span, self.code, self.result.is_failure().then(|| self.result.as_str()));
        }
        let metrics = &self.context.metrics;
        metrics.connections.end_call(self.method.kind());
        let Some(kind) = self.method.result_kind().filter(|_| !self.is_discovery()) else { return };
        if self.result != CallResult::Ok {
            metrics.results.set_last_caller(kind, self.result, self.describe_caller());
        }
        metrics.results.count(kind, self.result);
    }
}
