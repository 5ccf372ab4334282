//! The proxy: takes the requests of clients themselves, and passes each to its engine. Bodies are never changed.
//!
//! One value, the `exchange`, follows a request through these `phases`:
//!
//! | phase | module | result |
//! |---|---|---|
//! | accept | `call` | the tenant, the client, and the headers for engines |
//! | read | `upload` | as much of the body as the choice needs |
//! | route | [`crate::router`] | the engine |
//! | prepare | `prepare` | the request that this engine gets |
//! | send | `attempt` | the response up to its first token. After a failure, `retry` may go back to the phase route |
//! | observe | `relay` | the rest of the response, on its way to the client |
//!
//! Steps that few requests take are boxed. Their state would otherwise be part of every request's future.

mod attempt;
mod call;
mod error;
mod exchange;
mod headers;
mod models;
mod phases;
mod prepare;
mod relay;
mod retry;
mod upload;

use crate::api::authorize::Authorize;
use crate::request::memory::BodyMemory;
use crate::router::Router;
use axum::extract::Request;
use axum::http::HeaderValue;
use axum::http::header::CONNECTION;
use axum::response::Response;
use call::{Call, split_tenant};
use error::{ErrorForm, ProxyError};
use exchange::Exchange;
use futures::future::BoxFuture;
use prefixd_net::http_server::Handler;
use prefixd_net::http_stream::StreamingClient;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Settings of the proxy.
#[derive(Clone)]
pub struct ProxyConfig {
    /// Tenant of the requests whose path names none.
    pub tenant: Arc<str>,
    /// Check of the clients.
    pub authorize: Authorize,
    /// Longest wait for the next bytes of a request's body.
    pub read_timeout: Duration,
    /// Longest wait for the next bytes of an engine's response.
    pub response_timeout: Duration,
    /// Cancelled when the node is about to stop. Responses then ask their clients to use another connection.
    pub stopping: CancellationToken,
}

/// The proxy of a node. Clones share their limits.
#[derive(Clone)]
pub struct Proxy {
    router: Arc<Router>,
    config: ProxyConfig,
    /// Memory for the copies of bodies that were sent. It is separate, so that long responses don't take that of the choice.
    copies: BodyMemory,
    /// Entry of this process in the header `Via`, by which it recognizes its own requests.
    via: HeaderValue,
}

/// The proxy on one thread.
struct Worker {
    proxy: Proxy,
    client: StreamingClient,
}

impl Proxy {
    /// Creates the proxy.
    pub fn new(router: Arc<Router>, config: ProxyConfig) -> Self {
        Self {
            router,
            config,
            copies: BodyMemory::default(),
            via: format!("1.1 prefixd-{:016x}", rand::random::<u64>()).parse().expect("the text is ASCII"),
        }
    }

    /// A handler for all paths and methods, with connections of its own to the engines. Each thread should have one.
    pub fn handler(&self) -> impl Handler + use<> {
        WorkerHandler(Arc::new(Worker { proxy: self.clone(), client: StreamingClient::default() }))
    }
}

#[derive(Clone)]
struct WorkerHandler(Arc<Worker>);

impl Handler for WorkerHandler {
    fn handle(&self, request: Request) -> BoxFuture<'static, Response> {
        Box::pin(handle(Arc::clone(&self.0), request))
    }
}

async fn handle(worker: Arc<Worker>, request: Request) -> Response {
    let (head, body) = request.into_parts();
    let error_form = ErrorForm::of(split_tenant(&head.uri).1, &head.headers);
    let mut response = match Call::accept(head, error_form, &worker.proxy) {
        Ok(call) => Box::new(Exchange::new(Arc::clone(&worker), call)).run(body).await,
        Err(error) => worker.error_response(error, error_form),
    };
    if worker.proxy.config.stopping.is_cancelled() {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

impl Worker {
    /// Counts an error of the proxy, and returns its response.
    fn error_response(&self, error: ProxyError, form: ErrorForm) -> Response {
        self.proxy.router.metrics().proxy_errors(error.code()).inc();
        error.into_response(form)
    }
}
