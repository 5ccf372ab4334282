//! Runs async code deterministically: on one thread, with tokio's paused clock, a seeded [`environment`], and an
//! in-memory network for the HTTP clients of `prefixd-net`. See docs/contributing/reliability.md.
//!
//! The network passes requests to a [`Handler`] without encoding them. It delays requests, responses and the news that
//! a client has left, so these can overtake each other as they do on separate connections.

use axum::body::Body;
use axum::extract::Request;
use axum::http::HeaderValue;
use axum::response::Response;
use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use prefixd_net::BaseUrl;
use prefixd_net::environment::{self, Simulation};
use prefixd_net::http_client::HttpError;
use prefixd_net::http_server::Handler;
use prefixd_net::tls::ConnectionLimiter;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Unix time at the start of every simulation.
const EPOCH: Duration = Duration::from_secs(1_800_000_000);
/// Pieces of a response that a connection buffers.
const BUFFERED_PIECES: usize = 64;
const MAX_CONNECTIONS: usize = 1 << 20;

thread_local! {
    static WORLD: RefCell<Option<Arc<World>>> = const { RefCell::new(None) };
}

/// The state of one simulation.
struct World {
    rng: Mutex<StdRng>,
    started: Instant,
    max_delay: Duration,
    servers: Mutex<BTreeMap<SocketAddr, mpsc::UnboundedSender<Connection>>>,
    trace: Mutex<Vec<SentRequest>>,
    violations: Mutex<Vec<String>>,
}

/// An extension of a request whose connection buffers only one piece of the response. The server is then blocked as
/// soon as the client stops reading.
#[derive(Clone, Copy, Debug)]
pub struct SmallBuffer;

/// An entry of the [`trace`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SentRequest {
    /// When the request was sent, since the Unix epoch.
    pub time: Duration,
    /// Its destination.
    pub server: SocketAddr,
    /// Its path.
    pub path: String,
    /// Its header `x-request-id`.
    pub id: Option<HeaderValue>,
}

/// A request on its way to a server.
struct Connection {
    request: Request,
    respond: oneshot::Sender<Response>,
    /// Cancelled when the client drops the request or the response.
    closed: CancellationToken,
}

/// Ends the simulation of this thread, also after a panic.
struct Running;

impl Drop for Running {
    fn drop(&mut self) {
        WORLD.take();
        environment::set_simulation(None);
    }
}

/// Runs a simulation to the end of `main`. Each message on the network takes a random time up to `max_delay`.
///
/// # Panics
/// The caller is within a runtime, no runtime can be built, or `main` leaves a [violation](take_violations).
pub fn run<T>(seed: u64, max_delay: Duration, main: impl Future<Output = T>) -> T {
    let _running = Running;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.expect("a runtime without IO needs no resources").block_on(async {
        let world = Arc::new(World {
            rng: Mutex::new(StdRng::seed_from_u64(seed)),
            started: Instant::now(),
            max_delay,
            servers: Mutex::default(),
            trace: Mutex::default(),
            violations: Mutex::default(),
        });
        WORLD.set(Some(Arc::clone(&world)));
        environment::set_simulation(Some(world));
        let result = main.await;
        let violations = take_violations();
        assert!(violations.is_empty(), "seed {seed}: {violations:?}");
        result
    })
}

fn current() -> Option<Arc<World>> {
    WORLD.with_borrow(Option::clone)
}

/// All requests of the current simulation so far, in their order.
pub fn trace() -> Vec<SentRequest> {
    current().map(|world| world.trace.lock().clone()).unwrap_or_default()
}

/// Records that an invariant of all simulations is violated.
pub(crate) fn report_violation(description: String) {
    if let Some(world) = current() {
        world.violations.lock().push(description);
    }
}

/// Removes and returns the violations of invariants so far, for a test that reports them by itself.
pub fn take_violations() -> Vec<String> {
    current().map(|world| std::mem::take(&mut *world.violations.lock())).unwrap_or_default()
}

/// Draws the time of one message on the network; zero outside a simulation.
pub fn delay() -> Duration {
    let Some(world) = current() else { return Duration::ZERO };
    world.rng.lock().random_range(Duration::ZERO..=world.max_delay)
}

/// Listens at an address, and returns the future that serves it. Dropping the future breaks all its connections, like
/// the end of a process.
///
/// # Panics
/// The caller is not within [`run`].
pub fn serve<H: Handler>(address: SocketAddr, handler: H) -> impl Future<Output = ()> + Send + use<H> {
    let (listener, mut incoming) = mpsc::unbounded_channel();
    current().expect("no simulation is running").servers.lock().insert(address, listener);
    async move {
        let limiter = ConnectionLimiter::new(MAX_CONNECTIONS);
        let mut connections = JoinSet::new();
        while let Some(Connection { request, respond, closed }) = incoming.recv().await {
            while connections.try_join_next().is_some() {}
            let Some(permit) = limiter.admit(([127, 0, 0, 1], 0).into()).await else { continue };
            let handler = handler.clone();
            let buffered_pieces = if request.extensions().get::<SmallBuffer>().is_some() { 1 } else { BUFFERED_PIECES };
            connections.spawn(async move {
                tokio::time::sleep(delay()).await;
                let notice_close = async {
                    closed.cancelled().await;
                    tokio::time::sleep(delay()).await;
                };
                tokio::select! {
                    biased;
                    () = notice_close => {}
                    () = answer(handler.handle(request, permit.slot()), respond, buffered_pieces) => {}
                }
            });
        }
    }
}

/// Passes a response to the client. The piece `None` marks the regular end of its body.
async fn answer(response: impl Future<Output = Response>, respond: oneshot::Sender<Response>, buffered_pieces: usize) {
    let (head, body) = response.await.into_parts();
    let (sender, receiver) = mpsc::channel(buffered_pieces);
    let received = stream::try_unfold(receiver, |mut receiver| async move {
        let piece: Option<bytes::Bytes> = receiver.recv().await.ok_or_else(connection_closed)?;
        Ok::<_, HttpError>(piece.map(|piece| (piece, receiver)))
    });
    _ = respond.send(Response::from_parts(head, Body::from_stream(received)));
    let mut pieces = body.into_data_stream();
    while let Some(piece) = pieces.next().await {
        let Ok(piece) = piece else { return };
        _ = sender.send(Some(piece)).await;
    }
    _ = sender.send(None).await;
}

fn connection_closed() -> HttpError {
    HttpError::Invalid("connection closed".into())
}

impl Simulation for World {
    fn rng(&self) -> &Mutex<StdRng> {
        &self.rng
    }

    fn unix_time(&self) -> Duration {
        EPOCH + self.started.elapsed()
    }

    fn send<'a>(&'a self, server: &'a BaseUrl, request: Request) -> BoxFuture<'a, Result<Response, HttpError>> {
        Box::pin(self.deliver(server, request))
    }
}

impl World {
    async fn deliver(&self, server: &BaseUrl, request: Request) -> Result<Response, HttpError> {
        let server = server.address().or_else(|| server.authority().parse().ok()).ok_or(HttpError::Refused)?;
        let id = request.headers().get("x-request-id").cloned();
        self.trace.lock().push(SentRequest {
            time: self.unix_time(),
            server,
            path: request.uri().path().to_owned(),
            id,
        });
        let (respond, response) = oneshot::channel();
        let closed = CancellationToken::new();
        let open = closed.clone().drop_guard();
        let listener = self.servers.lock().get(&server).cloned().ok_or(HttpError::Refused)?;
        listener.send(Connection { request, respond, closed }).map_err(|_| HttpError::Refused)?;
        let response = response.await.map_err(|_| connection_closed());
        tokio::time::sleep(delay()).await;
        Ok(response?.map(|body| {
            let pieces = body.into_data_stream().scan(open, |_open, piece| std::future::ready(Some(piece)));
            Body::from_stream(pieces)
        }))
    }
}
