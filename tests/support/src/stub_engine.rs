//! An HTTP server that stands in for an inference engine, and whose responses a test sets.
//!
//! The stub computes and caches nothing. A test that needs a cache, a scheduler or realistic timing uses the simulated
//! engine of `prefixd-simulator` instead.

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{ConnectInfo, Request, State};
use axum::handler::Handler;
use axum::http::StatusCode;
use axum::http::header::{AUTHORIZATION, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, any};
use axum::serve::ListenerExt;
use futures::stream;
use parking_lot::Mutex;
use serde_json::json;
use std::collections::HashMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use tokio::net::TcpSocket;
use tokio::sync::{mpsc, oneshot, watch};

/// Connections that may wait to be accepted. Some tests open thousands.
const BACKLOG: u32 = 4_096;

/// A handle of a stub engine. The engine runs until the test's runtime ends, and each setter takes effect at once.
///
/// The first of these rules that applies determines the response to a request:
///
/// 1. The test answers a request that it [intercepts](Self::intercept).
/// 2. A [fault](Self::set_fault) delays or refuses the request.
/// 3. A request without the [required key](Self::require_key) is refused.
/// 4. The [route](Self::route) of the path answers, or else the [fallback](Self::route_other_paths), which is 404 by
///    default.
#[derive(Clone)]
pub struct StubEngine {
    pub address: SocketAddr,
    behavior: Arc<Mutex<Behavior>>,
    fault: watch::Sender<Option<Fault>>,
}

/// A failure of all paths.
#[derive(Copy, Clone, Debug, PartialEq)]
pub enum Fault {
    /// Requests wait until the fault ends.
    Hanging,
    /// Requests are answered with 503, as while an engine loads its model.
    Unavailable,
}

struct Behavior {
    interceptor: Option<Interceptor>,
    required_key: Option<String>,
    routes: HashMap<String, MethodRouter>,
    fallback: MethodRouter,
    /// The `Authorization` header of each request that reached rule 3, by path.
    authorizations: HashMap<String, Vec<String>>,
}

#[derive(Clone)]
struct Interceptor {
    selects: fn(&Request) -> bool,
    arrivals: mpsc::UnboundedSender<Arrival>,
}

impl StubEngine {
    /// Starts an engine without any route on a free loopback port. Needs a tokio runtime.
    pub fn start() -> Self {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let engine = Self::unbound(socket.local_addr().unwrap());
        let listener = socket.listen(BACKLOG).unwrap().tap_io(|stream| _ = stream.set_nodelay(true));
        let service = engine.service().into_make_service_with_connect_info::<SocketAddr>();
        tokio::spawn(axum::serve(listener, service).into_future());
        engine
    }

    /// Starts an engine that lists one model at `/v1/models`, and has no other route.
    pub fn with_model(model: &str) -> Self {
        let engine = Self::start();
        engine.set_page("/v1/models", json!({"data": [{"id": model}]}));
        engine
    }

    /// Creates an engine without a socket. The caller serves [`Self::service`], for example on a simulated network.
    pub fn unbound(address: SocketAddr) -> Self {
        let behavior = Behavior {
            interceptor: None,
            required_key: None,
            routes: HashMap::new(),
            fallback: fixed_response(StatusCode::NOT_FOUND, String::new()),
            authorizations: HashMap::new(),
        };
        Self { address, behavior: Arc::new(Mutex::new(behavior)), fault: watch::Sender::new(None) }
    }

    /// Returns the service that answers all requests of this engine.
    pub fn service(&self) -> Router {
        Router::new().fallback(respond).with_state(self.clone())
    }

    /// Returns `http://HOST:PORT`.
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Answers a path with 200 and a body, such as a string or a JSON value.
    pub fn set_page(&self, path: &str, body: impl ToString) {
        self.route(path, fixed_response(StatusCode::OK, body.to_string()));
    }

    /// Answers a path with a status and an empty body.
    pub fn set_status(&self, path: &str, status: StatusCode) {
        self.route(path, fixed_response(status, String::new()));
    }

    /// Answers a path with a handler, such as `axum::routing::post(function)`. Replaces the path's earlier route.
    pub fn route(&self, path: &str, handler: MethodRouter) {
        self.behavior.lock().routes.insert(path.to_owned(), handler);
    }

    /// Answers all paths that have no route with a handler.
    pub fn route_other_paths(&self, handler: MethodRouter) {
        self.behavior.lock().fallback = handler;
    }

    /// Answers with 401 unless a request has this bearer token. `/health` stays open, as in vLLM.
    pub fn require_key(&self, key: &str) {
        self.behavior.lock().required_key = Some(key.to_owned());
    }

    /// Begins a fault, or ends the current fault.
    pub fn set_fault(&self, fault: Option<Fault>) {
        self.fault.send_replace(fault);
    }

    /// Passes the selected requests to the test, which answers them itself. Several engines can share one channel.
    pub fn intercept(&self, selects: fn(&Request) -> bool, arrivals: mpsc::UnboundedSender<Arrival>) {
        self.behavior.lock().interceptor = Some(Interceptor { selects, arrivals });
    }

    /// Returns the `Authorization` header of each request for a path, or an empty string for a request without one.
    /// Requests that were intercepted, or that a fault holds or has refused, aren't included.
    pub fn authorizations(&self, path: &str) -> Vec<String> {
        self.behavior.lock().authorizations.get(path).cloned().unwrap_or_default()
    }

    /// Returns the number of requests for a path, with the exceptions of [`Self::authorizations`].
    pub fn request_count(&self, path: &str) -> usize {
        self.behavior.lock().authorizations.get(path).map_or(0, Vec::len)
    }
}

impl Behavior {
    /// Records a request, and returns its handler.
    fn receive(&mut self, request: &Request) -> MethodRouter {
        let path = request.uri().path();
        let authorization = request.headers().get(AUTHORIZATION).map_or("", |value| value.to_str().unwrap());
        self.authorizations.entry(path.to_owned()).or_default().push(authorization.to_owned());
        let lacks_key = self.required_key.as_ref().is_some_and(|key| authorization != format!("Bearer {key}"));
        if lacks_key && path != "/health" {
            return fixed_response(StatusCode::UNAUTHORIZED, String::new());
        }
        self.routes.get(path).unwrap_or(&self.fallback).clone()
    }
}

async fn respond(State(engine): State<StubEngine>, request: Request) -> Response {
    let interceptor = engine.behavior.lock().interceptor.clone();
    if let Some(interceptor) = interceptor
        && (interceptor.selects)(&request)
    {
        let from = request.extensions().get::<ConnectInfo<SocketAddr>>().expect("the engine has a socket").0;
        let (respond, response) = oneshot::channel();
        _ = interceptor.arrivals.send(Arrival { engine: engine.address, from, request, respond });
        return response.await.unwrap_or_default();
    }
    let mut faults = engine.fault.subscribe();
    let fault = *faults.wait_for(|fault| *fault != Some(Fault::Hanging)).await.unwrap();
    let handler = if fault == Some(Fault::Unavailable) {
        fixed_response(StatusCode::SERVICE_UNAVAILABLE, String::new())
    } else {
        engine.behavior.lock().receive(&request)
    };
    Handler::call(handler, request, ()).await
}

/// Returns a handler that reads the request's body first, because hyper closes a connection with an unread body.
fn fixed_response(status: StatusCode, body: String) -> MethodRouter {
    any(async move |request: Request| {
        _ = axum::body::to_bytes(request.into_body(), usize::MAX).await;
        (status, body)
    })
}

/// An intercepted request. Dropping it answers with 200 and an empty body.
pub struct Arrival {
    /// Address of the engine that received the request.
    pub engine: SocketAddr,
    /// Address of the client's end of the connection.
    pub from: SocketAddr,
    pub request: Request,
    /// Closed when the client cancels the request.
    pub respond: oneshot::Sender<Response>,
}

impl Arrival {
    /// Reads the rest of the request's body.
    pub async fn body(&mut self) -> Bytes {
        axum::body::to_bytes(std::mem::take(self.request.body_mut()), usize::MAX).await.unwrap()
    }

    /// Reads the body, and answers.
    pub async fn answer(mut self, response: impl IntoResponse) {
        self.body().await;
        self.respond.send(response.into_response()).unwrap();
    }

    /// Answers with a stream of events, and returns the sender of its pieces.
    pub async fn stream(self) -> Pieces {
        let (pieces, body) = body_channel();
        self.answer(([(CONTENT_TYPE, "text/event-stream")], body)).await;
        pieces
    }
}

/// The sender of a body. An error aborts the body, and dropping the sender ends it.
pub type Pieces = mpsc::Sender<io::Result<Bytes>>;

/// Returns a body, and the sender of its pieces.
pub fn body_channel() -> (Pieces, Body) {
    let (pieces, mut received) = mpsc::channel(1);
    (pieces, Body::from_stream(stream::poll_fn(move |context| received.poll_recv(context))))
}
