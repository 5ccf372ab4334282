//! The proxy: takes the requests of clients themselves, and passes each to its engine. Bodies are never changed.
//!
//! `call` checks a request and prepares its headers, and `upload` reads as much of its body as the choice needs. `attempt`
//! sends it to one engine. Until the response begins, a failed attempt is retried on another engine.

mod attempt;
mod call;
mod error;
mod headers;
mod models;
mod upload;

use crate::Reason;
use crate::api::authorize::Authorize;
use crate::metrics::InFlight;
use crate::request::memory::BodyMemory;
use crate::router::Router;
use crate::router::destination::{Destination, has_several_models};
use attempt::Failure;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::CONNECTION;
use axum::http::{HeaderMap, HeaderValue, Method};
use axum::response::Response;
use call::{Call, split_tenant};
use error::{ErrorForm, ProxyError};
use http_body_util::BodyExt;
use prefixd_net::http_stream::StreamingClient;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tower::retry::budget::Budget;
use upload::{Received, Upload};

/// Most engines that get one request. A request that crashes engines must not reach all of them.
const MAX_DELIVERIES: usize = 3;
/// Most attempts, including those that got no connection.
const MAX_ATTEMPTS: usize = 8;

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
    via: Arc<str>,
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
            via: format!("1.1 prefixd-{:016x}", rand::random::<u64>()).into(),
        }
    }

    /// A service for all paths and methods, with connections of its own to the engines. Each thread should have one.
    pub fn routes(&self) -> axum::Router {
        let worker = Worker { proxy: self.clone(), client: StreamingClient::default() };
        axum::Router::new().fallback(handle).with_state(Arc::new(worker))
    }
}

async fn handle(State(worker): State<Arc<Worker>>, request: Request) -> Response {
    let Proxy { router, config, .. } = &worker.proxy;
    let (in_flight, form) = (
        InFlight::new(&router.metrics().proxy_in_flight),
        ErrorForm::of(split_tenant(request.uri()).1, request.headers()),
    );
    let mut outcome = HeaderMap::new();
    let mut response = worker.serve(request, &mut outcome).await.unwrap_or_else(|error| {
        router.metrics().proxy_errors(error.code()).inc();
        error.into_response(form)
    });
    response.headers_mut().extend(outcome);
    if config.stopping.is_cancelled() {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    response.map(|body| Body::new(body.inspect_err(move |_| _ = &in_flight)))
}

impl Worker {
    /// `headers` gets those that describe the last attempt.
    async fn serve(&self, request: Request, headers: &mut HeaderMap) -> Result<Response, ProxyError> {
        let (Proxy { router, config, .. }, (head, body)) = (&self.proxy, request.into_parts());
        let call = Call::new(head, &self.proxy)?;
        if call.method == Method::GET && call.uri.path() == "/v1/models" {
            return models::list(&call).await;
        }
        let mut received = Received::new(router.new_body(Arc::clone(&call.tenant.name)), body, config.read_timeout);
        let read = async {
            if call.may_have_prompt() {
                received.read_prompt().await?;
            }
            if !received.is_complete() && has_several_models(&call.tenant) {
                received.read_more().await?;
            }
            Ok::<_, ProxyError>(())
        };
        tokio::time::timeout(config.response_timeout, read).await.map_err(|_| ProxyError::BodyTimeout)??;
        self.forward(&call, received, headers).await
    }

    /// Tries engines until one answers. If none does, the client gets the outcome of the last attempt.
    async fn forward(
        &self,
        call: &Call,
        mut received: Received,
        headers: &mut HeaderMap,
    ) -> Result<Response, ProxyError> {
        let (router, mut excluded, mut deliveries) = (&self.proxy.router, Vec::<SocketAddr>::new(), 0);
        call.tenant.retries.deposit();
        let mut destination = router.destination(&call.route_request(&received, &[])).await?;
        let mut attempts = 0;
        loop {
            attempts += 1;
            let (upload, body) = Upload::start(received, &self.proxy.copies);
            let (outcome, failure) = self.attempt(call, &destination, (&upload, body), &excluded).await;
            headers::name_engine(headers, &destination, attempts);
            let Some(failure) = failure else { return outcome };
            excluded.push(destination.replica.engine.address);
            if failure == Failure::WrongModel {
                excluded.extend(destination.same_guess().into_iter().flatten());
            }
            deliveries += usize::from(failure != Failure::NotConnected);
            let obstacle = retry_obstacle(call, &destination, &upload, failure, (attempts, deliveries), &excluded);
            router.metrics().proxy_retries(obstacle.unwrap_or("retried")).inc();
            let Some(again) = obstacle.map_or_else(|| upload.take_back(router), |_| None) else { return outcome };
            let Ok(next) = router.destination(&call.route_request(&again, &excluded)).await else { return outcome };
            (received, destination) = (again, next);
        }
    }
}

/// Why a failed attempt isn't retried; `None` if it is. An engine that got no connection has done no work, so the retry
/// budget doesn't apply then.
fn retry_obstacle(
    call: &Call,
    destination: &Destination,
    upload: &Upload,
    failure: Failure,
    (attempts, deliveries): (usize, usize),
    excluded: &[SocketAddr],
) -> Option<&'static str> {
    if destination.reason == Reason::StoredResponse || !destination.has_alternative(excluded) {
        Some("no_other_engine")
    } else if failure == Failure::Failed && !call.is_repeatable() {
        Some("not_repeatable")
    } else if attempts >= MAX_ATTEMPTS || deliveries >= MAX_DELIVERIES {
        Some("too_many_attempts")
    } else if !upload.has_copy() {
        Some("body_not_kept")
    } else if failure != Failure::NotConnected && !destination.tenant.retries.withdraw() {
        Some("budget_exhausted")
    } else {
        None
    }
}
