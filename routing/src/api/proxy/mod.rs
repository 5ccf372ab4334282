//! The proxy: accepts requests directly from clients, and forwards each request to the chosen engine.
//!
//! An `exchange` carries a request through these `phases`:
//!
//! | phase | module | result |
//! |---|---|---|
//! | accept | `call`, `access`, `paths` | the right, the tenant, the client, and the headers for engines |
//! | read | `incoming`, `upload` | as much of the sanitized body as routing needs |
//! | route | [`crate::router`], `trial` | the engine, or an engine's rejection of a waiting request |
//! | prepare | `prepare` | the request for this engine |
//! | send | `attempt`, `step` | the response up to its first token. After a failure, `retry` may route again |
//! | observe | `relay` | the rest of the response, on its way to the client |
//!
//! From the third phase on, `keep_alive` prevents long silence on a stream that prefixd delays.
//!
//! A `websocket` request takes a separate path after the first phase, and a browser's preflight (`cors`) before it.
//!
//! Steps that few requests take are boxed. Their state would otherwise be part of every request's future.

mod access;
mod admin;
mod attempt;
mod call;
mod cors;
mod error;
mod exchange;
mod headers;
mod incoming;
mod keep_alive;
mod models;
mod paths;
mod phases;
mod prepare;
mod protection;
mod pull;
mod relay;
mod response_start;
mod retry;
mod separate_prefill;
mod shares;
mod step;
mod trial;
mod upload;
mod websocket;

pub use paths::InferencePaths;

use crate::admin::EngineAdmin;
use crate::api::request_record::{self, REQUEST_ID};
use crate::router::Router;
use crate::router::recorder::Recorder;
use axum::extract::Request;
use axum::http::HeaderValue;
use axum::http::header::{CONNECTION, ORIGIN};
use axum::response::Response;
use call::{Call, split_tenant};
use error::{ErrorForm, ProxyError};
use exchange::Exchange;
use futures::FutureExt;
use futures::future::BoxFuture;
use prefixd_net::environment;
use prefixd_net::http_server::{Handler, Protocols};
use prefixd_net::http_stream::StreamingClient;
use prefixd_net::keys::FindKey;
use prefixd_net::tls::ConnectionSlot;
use shares::Shares;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use trial::Trials;

/// Settings of the proxy.
#[derive(Clone)]
pub struct ProxyConfig {
    /// Tenant of the requests whose path names none.
    pub tenant: Arc<str>,
    /// The token file, if there is one.
    pub find_key: Option<FindKey>,
    /// True if every client needs a key of that file.
    pub requires_key: bool,
    /// The paths that need only the right to infer.
    pub paths: InferencePaths,
    /// Runs the operations on engines.
    pub admin: Arc<EngineAdmin>,
    /// The node's own pages for health and metrics.
    pub pages: axum::Router,
    /// Connection limit of the port.
    pub max_connections: usize,
    /// Maximum wait for the next bytes of a request's body.
    pub read_timeout: Duration,
    /// Maximum wait for the next bytes of an engine's response.
    pub response_timeout: Duration,
    /// Time from the arrival of a delayed stream to its first keep-alive; zero for no keep-alives.
    pub keep_alive_delay: Duration,
    /// Maximum time for which a WebSocket may have no message.
    pub idle_timeout: Duration,
    /// Cancelled when the node is about to stop. Responses then ask their clients to use another connection.
    pub stopping: CancellationToken,
    /// Cancelled shortly before the process exits. All WebSockets then get a close frame.
    pub closing: CancellationToken,
}

/// The proxy of a node. Clones share their limits.
#[derive(Clone)]
pub struct Proxy {
    router: Arc<Router>,
    config: ProxyConfig,
    shares: Shares,
    preflights: Arc<Semaphore>,
    trials: Arc<Trials>,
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
            shares: Shares::default(),
            preflights: Arc::new(Semaphore::new(cors::MAX_PREFLIGHTS)),
            trials: Arc::default(),
            via: format!("1.1 prefixd-{:016x}", environment::random::<u64>()).parse().expect("the text is ASCII"),
        }
    }

    /// The resources that requests hold on this node, by name. All are 0 some time after the last request.
    pub fn allocations(&self) -> [(&'static str, f64); 6] {
        let router = &self.router;
        let work = router.work();
        let tenants = router.pools().tenants();
        let prompts = tenants
            .iter()
            .flat_map(|tenant| tenant.ledgers.each())
            .map(|ledger| ledger.open_requests(router.index().now_us, |_| false).len());
        let engines = tenants.iter().flat_map(|tenant| tenant.inventory.engines());
        [
            ("requests in flight", router.metrics().proxy_in_flight.get() as f64),
            ("waiting requests", router.metrics().waiting.get() as f64),
            ("open requests of engines", engines.map(|engine| f64::from(engine.health().open_requests)).sum()),
            ("bytes of bodies", router.body_memory.used() as f64),
            ("queued prompts", prompts.sum::<usize>() as f64),
            ("tracked tokens", work.values().map(|work| work.tracked_tokens).sum()),
        ]
    }

    /// A handler for all paths and methods, with connections of its own to the engines. Each thread should have one.
    pub fn handler(&self) -> impl Handler + use<> {
        WorkerHandler(Arc::new(Worker { proxy: self.clone(), client: StreamingClient::default() }))
    }
}

#[derive(Clone)]
struct WorkerHandler(Arc<Worker>);

impl Handler for WorkerHandler {
    const PROTOCOLS: Protocols = Protocols::All;

    fn handle(&self, request: Request, connection: &ConnectionSlot) -> BoxFuture<'static, Response> {
        let worker = &self.0;
        let pages = &worker.proxy.config.pages;
        match request.uri().path() {
            "/health" | "/healthz" | "/readyz" => {
                if cors::is_preflight(request.method(), request.headers()) {
                    return std::future::ready(cors::accept_preflight(request.headers())).boxed();
                }
                let origin = request.headers().get(ORIGIN).cloned();
                pages.handle(request, connection).map(|response| cors::allow_origin(response, origin)).boxed()
            }
            "/metrics" => match worker.proxy.authorize_metrics(request.headers()) {
                Ok(()) => pages.handle(request, connection),
                Err(error) => std::future::ready(worker.error_response(error, ErrorForm::OpenAi)).boxed(),
            },
            _ => handle(Arc::clone(worker), request, connection.clone()).boxed(),
        }
    }
}

async fn handle(worker: Arc<Worker>, request: Request, connection: ConnectionSlot) -> Response {
    let (mut head, body) = request.into_parts();
    let has_own_id = head.headers.contains_key(REQUEST_ID);
    let id = request_record::request_id(&mut head.headers);
    let mut recorder = Box::new(Recorder::of_head(&head, &id, Arc::clone(worker.proxy.router.journal())));
    let key = worker.proxy.key(&head.headers);
    recorder.record.key = key.as_ref().map(|key| Arc::clone(&key.name));
    let error_form = ErrorForm::of(split_tenant(&head.uri).1, &head.headers);
    let handshake = websocket::Handshake::of(&mut head, &worker.proxy.config.paths);
    let origin = head.headers.get(ORIGIN).cloned();
    let mut response = if let Some(uri) = cors::preflight_uri(&worker, &head) {
        let answered = Box::pin(cors::forward_preflight(&worker, &head, uri)).await;
        worker.answer(answered, error_form, &mut recorder)
    } else {
        match Call::accept(head, key, has_own_id, error_form, &worker.proxy) {
            Ok(call) => {
                let exchange = Box::new(Exchange::new(Arc::clone(&worker), call, recorder, connection));
                match handshake {
                    Some(handshake) => Box::pin(handshake.answer(exchange)).await,
                    None => exchange.run(body).await,
                }
            }
            Err(error) => worker.answer(Err(error), error_form, &mut recorder),
        }
    };
    if response.extensions().get::<cors::OwnResponse>().is_some() {
        response = cors::allow_origin(response, origin);
    }
    response.headers_mut().insert(REQUEST_ID, id);
    if worker.proxy.config.stopping.is_cancelled() && !response.status().is_informational() {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

impl Worker {
    /// Records a response whose body isn't observed.
    fn answer(&self, result: Result<Response, ProxyError>, form: ErrorForm, recorder: &mut Recorder) -> Response {
        let response = result.unwrap_or_else(|error| {
            error.record(recorder);
            self.error_response(error, form)
        });
        recorder.status(response.status());
        recorder.is_complete = true;
        response
    }

    /// Counts an error of the proxy, and returns its response.
    fn error_response(&self, error: ProxyError, form: ErrorForm) -> Response {
        self.proxy.router.metrics().proxy_errors(error.code()).inc();
        let mut response = error.into_response(form);
        response.extensions_mut().insert(cors::OwnResponse);
        response
    }
}
