//! Layer that checks the tenant token, and limits concurrent calls, their duration and their bytes. Calls without a valid
//! token or above a limit are rejected before their body is read; none are queued. LookupRoute fails open: a lookup that
//! is rejected or too slow gets a normal response with reason TIMEOUT. Health and reflection calls aren't limited.

use crate::auth::CallerToken;
use crate::grpc::GrpcContext;
use crate::grpc::answers::{self, EncodedAnswer};
use crate::grpc::call_bytes::{Caller, RequestBytes};
use crate::grpc::ingest_streams::OpenStream;
use crate::grpc::request_body::CountedBody;
use crate::metrics::connections::CallKind;
use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::header::CONTENT_TYPE;
use tonic::codegen::http::{HeaderValue, Request, Response};
use tonic::{Code, Status};

/// Path prefix of the limited calls.
const INFERENCE_CACHE: &str = "/inferencecache.v1alpha1.InferenceCache/";
const ENGINE_REPORTS: &str = "/prefixd.engine.v1.EngineReports/";

/// Service that applies the limits.
#[derive(Clone)]
pub(super) struct LoadShedding<S> {
    pub(super) inner: S,
    pub(super) context: Arc<GrpcContext>,
}

/// Counts a call as running until dropped.
struct CallGuard {
    context: Arc<GrpcContext>,
    kind: CallKind,
}

impl Drop for CallGuard {
    fn drop(&mut self) {
        self.context.metrics.connections.end_call(self.kind);
    }
}

impl<S> Service<Request<Body>> for LoadShedding<S>
where
    S: Service<Request<CountedBody>, Response = Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let Some(kind) = kind(request.uri().path()) else {
            return Box::pin(self.inner.call(request.map(CountedBody::unlimited)));
        };
        let context = self.context.clone();
        match context.tenants.authenticate(request.headers()) {
            Ok(token) if token == CallerToken::default() => {}
            Ok(token) => drop(request.extensions_mut().insert(token)),
            Err(mut status) => {
                if request.uri().path().strip_prefix(INFERENCE_CACHE) == Some("GetCacheState") {
                    context.add_discovery_headers(status.metadata_mut());
                }
                return Box::pin(async move { Ok(status.into_http()) });
            }
        }
        let caller = Caller::of(request.extensions());
        let (is_admitted, open) = context.admit(kind, caller);
        if !is_admitted {
            return Box::pin(async move { Ok(context.rejected(kind)) });
        }
        let held = RequestBytes::new(context.call_bytes.clone(), caller);
        let stream = open.as_ref().map(|open| open.stream.clone());
        let guard = CallGuard { context, kind };
        let response = self.inner.call(request.map(|body| CountedBody::new(body, held, stream)));
        Box::pin(async move {
            if let Some(open) = open {
                let response = tokio::select! {
                    response = response => response,
                    status = open.must_end() => Ok(status.into_http()),
                };
                drop(guard);
                return response;
            }
            match tokio::time::timeout(guard.context.limits.call_timeout, response).await {
                Ok(response) => response.map(|response| guard.context.finished(kind, response)),
                Err(_) => Ok(guard.context.timed_out(kind)),
            }
        })
    }
}

impl GrpcContext {
    /// Counts a call as running if the limits allow it. Returns false if they don't, and the stream of a ReportCacheState.
    fn admit(&self, kind: CallKind, caller: Caller) -> (bool, Option<OpenStream>) {
        let connections = &self.metrics.connections;
        if kind != CallKind::Stream {
            return (connections.try_begin_call(kind, self.limits.max_concurrent_calls), None);
        }
        let open = self.ingest_streams.open(caller);
        match open {
            Some(_) => connections.begin_call(kind),
            None => connections.call_rejected(kind),
        }
        (open.is_some(), open)
    }

    /// Puts the encoded answer into a response, if there is one. A lookup above the byte budget becomes a TIMEOUT.
    fn finished(&self, kind: CallKind, mut response: Response<Body>) -> Response<Body> {
        if let Some(answer) = response.extensions_mut().remove::<EncodedAnswer>() {
            return response.map(|_| answer.into_body());
        }
        let is_exhausted =
            || Status::from_header_map(response.headers()).is_some_and(|s| s.code() == Code::ResourceExhausted);
        if kind == CallKind::Lookup && is_exhausted() {
            return self.lookup_timeout();
        }
        response
    }

    fn rejected(&self, kind: CallKind) -> Response<Body> {
        match kind {
            CallKind::Lookup => self.lookup_timeout(),
            _ => Status::resource_exhausted("too many concurrent calls on this node; try another node").into_http(),
        }
    }

    fn timed_out(&self, kind: CallKind) -> Response<Body> {
        self.metrics.connections.call_timed_out(kind);
        match kind {
            CallKind::Lookup => self.lookup_timeout(),
            _ => Status::deadline_exceeded("the call exceeded the server's timeout").into_http(),
        }
    }

    /// HTTP response to a lookup whose message wasn't read: gRPC status OK and reason TIMEOUT.
    fn lookup_timeout(&self) -> Response<Body> {
        let (reply, headers) = self.unread_lookup_reply();
        let mut response = Response::new(answers::body(answers::encode(&reply.message()).into()));
        *response.headers_mut() = headers;
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        response
    }
}

/// Kind of a limited call; `None` for all other paths.
fn kind(path: &str) -> Option<CallKind> {
    if path.starts_with(ENGINE_REPORTS) {
        return Some(CallKind::Other);
    }
    Some(match path.strip_prefix(INFERENCE_CACHE)? {
        "LookupRoute" => CallKind::Lookup,
        "ReportCacheState" => CallKind::Stream,
        _ => CallKind::Other,
    })
}
