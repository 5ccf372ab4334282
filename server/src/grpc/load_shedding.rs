//! Layer that checks the tenant token, charges each call to the [budget](super::budget), and limits its duration. Calls
//! without a valid token are refused before their body is read. So are calls above a limit, which are *shed* instead of
//! queued. LookupRoute fails open: a lookup that is shed or too slow gets a normal response with reason TIMEOUT. Health
//! and reflection calls need no token, and are charged to their connection.

use crate::auth::CallerToken;
use crate::grpc::GrpcContext;
use crate::grpc::answers::{self, EncodedAnswer};
use crate::grpc::budget::SlotGuard;
use crate::grpc::call_record::CallRecord;
use crate::grpc::caller::Caller;
use crate::grpc::deadline::HeadersArrived;
use crate::grpc::drain::ConnectionGroup;
use crate::grpc::method::Method;
use crate::grpc::request_body::{CountedBody, read_ahead};
use crate::grpc::response_body::ChargedBody;
use crate::metrics::connections::CallKind;
use crate::metrics::results::CallResult;
use futures::future::BoxFuture;
use opentelemetry::context::FutureExt;
use prefixd_net::caller_usage::Charge;
use prefixd_net::tls::ConnectionSlot;
use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::header::CONTENT_TYPE;
use tonic::codegen::http::{HeaderValue, Request, Response};
use tonic::{Code, Status};

type ResponseFuture = BoxFuture<'static, Result<Response<Body>, Infallible>>;

/// Middleware that authenticates calls and applies the limits.
#[derive(Clone)]
pub(super) struct LoadShedding<S> {
    pub(super) inner: S,
    pub(super) context: Arc<GrpcContext>,
    /// Identifies the connections of this instance, which were accepted between the same two [drains](super::drain).
    pub(super) group: ConnectionGroup,
}

/// An admitted call and the resources that it holds.
struct Admission {
    method: Method,
    caller: Caller,
    slot: SlotGuard,
    /// Set for ReportCacheState.
    ingest_stream: Option<Charge<Caller>>,
}

impl<S> Service<Request<Body>> for LoadShedding<S>
where
    S: Service<Request<CountedBody>, Response = Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let method = Method::of(request.uri().path());
        let mut record = CallRecord::begin(Arc::clone(&self.context), method, &request);
        let refusal = match self.context.authenticate(method, &mut request) {
            Ok(token) => {
                record.token = token;
                let caller = Caller::of(request.extensions());
                match self.context.admit(method, caller) {
                    Some(admission) => return self.call_admitted(request, admission, record),
                    None => self.context.shed_response(method, caller),
                }
            }
            Err(status) => self.context.unauthenticated_response(method, status),
        };
        if let Some(connection) = request.extensions().get::<ConnectionSlot>() {
            connection.count_refusal();
        }
        Box::pin(ready(Ok(record.finish(refusal))))
    }
}

impl<S> LoadShedding<S>
where
    S: Service<Request<CountedBody>, Response = Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    /// Passes a call to the service, and limits its duration.
    fn call_admitted(&mut self, request: Request<Body>, admission: Admission, record: CallRecord) -> ResponseFuture {
        self.context.detect_stub(request.headers());
        let Admission { method, caller, slot, ingest_stream } = admission;
        let request = self.prepare_request(request, method);
        let request = request.map(|body| CountedBody::new(body, self.context.clone(), method, caller, ingest_stream));
        let handler = self.inner.call(request);
        let span = record.span.clone();
        // An `async fn` would store `handler` twice, and enlarge the future of every call.
        let call: ResponseFuture = Box::pin(async move {
            let context = &record.context;
            let response = match method {
                // An ingest stream has no time limit. Its body fails when it is idle or evicted.
                Method::ReportCacheState => handler.await?,
                _ => match tokio::time::timeout(context.limits.call_timeout, handler).await {
                    Ok(response) => context.fail_open(method.kind(), response?),
                    Err(_elapsed) => context.timeout_response(method.kind()),
                },
            };
            let budget = Arc::clone(&context.budget);
            let response = response.map(|body| ChargedBody::new(body, budget, method, caller, slot));
            let response = context.charge_answer(method.kind(), response);
            Ok(record.finish(response))
        });
        match span {
            Some(span) => Box::pin(call.with_context(span)),
            None => call,
        }
    }

    /// Adds the extensions that the handlers read.
    fn prepare_request(&self, mut request: Request<Body>, method: Method) -> Request<Body> {
        if method == Method::Reflection {
            request = request.map(read_ahead);
        }
        if matches!(method, Method::ReportCacheState | Method::PublishEvent) {
            request.extensions_mut().insert(self.group);
        }
        if request.headers().contains_key("grpc-timeout") {
            request.extensions_mut().insert(HeadersArrived(Instant::now()));
        }
        request
    }
}

impl GrpcContext {
    /// Checks the token of a request, adds it to the extensions, and charges the connection to it.
    fn authenticate(&self, method: Method, request: &mut Request<Body>) -> Result<CallerToken, Status> {
        if !method.needs_token() {
            return Ok(CallerToken::ANONYMOUS);
        }
        let token = self.tenants.authenticate(request.headers())?;
        if let Some(connection) = request.extensions().get::<ConnectionSlot>() {
            // All connections without a token are charged to one caller.
            connection.authorize_as(token.fingerprint().unwrap_or_default());
        }
        if token != CallerToken::ANONYMOUS {
            request.extensions_mut().insert(token);
        }
        Ok(token)
    }

    /// Reserves the resources of a call. Returns `None` if a limit is reached.
    fn admit(&self, method: Method, caller: Caller) -> Option<Admission> {
        let slot = self.budget.take_slots(method, caller)?;
        let ingest_stream = match method {
            Method::ReportCacheState => Some(self.budget.ingest_streams.charge(caller, 1)?),
            _ => None,
        };
        Some(Admission { method, caller, slot, ingest_stream })
    }

    /// Charges the answer of a handler to its caller, or replaces it by a refusal.
    fn charge_answer(&self, kind: CallKind, response: Response<ChargedBody>) -> Response<Body> {
        let (mut head, mut body) = response.into_parts();
        if let Some(shared) = head.extensions.remove::<EncodedAnswer>() {
            body.replace_frames(shared.into_body());
        } else if let Err(status) = body.charge_first_frame() {
            let (refusal_head, refusal_body) = self.fail_open(kind, status.into_http()).into_parts();
            head = refusal_head;
            body.replace_frames(refusal_body);
        }
        Response::from_parts(head, Body::new(body))
    }

    /// Turns the error of a lookup that exceeds the [byte budget](super::budget) into a TIMEOUT answer.
    fn fail_open(&self, kind: CallKind, response: Response<Body>) -> Response<Body> {
        if kind == CallKind::Lookup
            && let Some(status) = Status::from_header_map(response.headers())
            && status.code() == Code::ResourceExhausted
        {
            return self.lookup_timeout_response();
        }
        response
    }

    /// Answers a call without a valid token. GetCacheState still tells operators the node's other ports.
    fn unauthenticated_response(&self, method: Method, mut status: Status) -> Response<Body> {
        if method == Method::GetCacheState {
            self.add_discovery_headers(status.metadata_mut());
        }
        status.into_http()
    }

    /// Counts and answers a call that wasn't admitted.
    fn shed_response(&self, method: Method, caller: Caller) -> Response<Body> {
        let kind = method.kind();
        self.metrics.connections.count_shed(kind);
        // A TIMEOUT answer has a body, which takes memory until the caller reads it, so it needs a slot too.
        if kind == CallKind::Lookup
            && let Some(charge) = self.budget.refusals.charge(caller, 1)
        {
            let slot = SlotGuard::Charged { _charge: charge };
            let charged = |body| Body::new(ChargedBody::new(body, Arc::clone(&self.budget), method, caller, slot));
            return self.lookup_timeout_response().map(charged);
        }
        Status::resource_exhausted("too many concurrent calls on this node; try another node").into_http()
    }

    /// Counts and answers a call that exceeded the server's timeout.
    fn timeout_response(&self, kind: CallKind) -> Response<Body> {
        self.metrics.connections.count_timeout(kind);
        match kind {
            CallKind::Lookup => self.lookup_timeout_response(),
            CallKind::IngestStream | CallKind::Other => {
                Status::deadline_exceeded("the call exceeded the server's timeout").into_http()
            }
        }
    }

    /// HTTP response to a lookup whose message wasn't read: gRPC status OK and reason TIMEOUT.
    fn lookup_timeout_response(&self) -> Response<Body> {
        let (message, headers) = self.time_out_unread_lookup();
        let mut response = Response::new(answers::body(answers::encode(&message).into()));
        *response.headers_mut() = headers;
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        response.extensions_mut().insert(CallResult::Timeout);
        response
    }
}
