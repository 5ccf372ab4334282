//! An engine that computes nothing, with the HTTP API and the events of vLLM. For examples and tests without a model.
//!
//! [`bind`] starts an engine that always works. Tests use [`bind_with`] to give it limits and faults.
//! Within a simulation, `simulate` starts the same engine on the in-memory network.

mod answer;
mod behavior;
mod cache;
pub mod events;
mod generation;
mod http;
mod side_channel;
mod text;
mod transfer;

pub use behavior::{Behavior, Connector, Control, Counters, Fault};

use cache::PrefixCache;
use events::EventPublisher;
use prefixd_net::{environment, simulation};
use side_channel::SideChannel;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use tokio::net::TcpListener;
use tokio::sync::{Mutex, Semaphore, mpsc};
use tokio_util::sync::CancellationToken;

/// Tokens of a block.
pub(crate) const BLOCK: usize = 16;
/// Tokens of the longest answer.
const MAX_ANSWER_TOKENS: usize = 4_096;

/// Model, size and speed of an engine.
#[derive(Clone, Debug)]
pub struct Config {
    /// Address of the HTTP API. The events are published on free ports of the same host.
    pub addr: SocketAddr,
    /// Name of the model.
    pub model: String,
    /// Size of the KV cache in tokens.
    pub cache_tokens: usize,
    /// Prompt tokens that the engine computes in a second.
    pub prefill_rate: u32,
    /// Answer tokens of each request in a second.
    pub decode_rate: u32,
}

/// State of an engine from its start to its end.
struct Engine {
    config: Config,
    behavior: Behavior,
    control: Arc<Control>,
    /// Seconds since the Unix epoch.
    started_at: f64,
    /// Ports of the events and of their repetition, if the engine publishes events.
    event_ports: Option<[u16; 2]>,
    /// Present if the engine has a connector.
    side_channel: Option<SideChannel>,
    /// Each running request holds a permit.
    slots: Arc<Semaphore>,
    /// Held during a prefill. Requests wait for it in order.
    prefill_turn: Mutex<()>,
    /// Held while a prefill computes, if that blocks the pages.
    page_lock: Mutex<()>,
    blocks: Mutex<Blocks>,
    /// Takes the place of the publisher in a simulation.
    changes: Option<mpsc::UnboundedSender<CacheChange>>,
    /// Cancelled when a request crashes the engine.
    crash: CancellationToken,
    metrics: Metrics,
    /// Number of the next answer.
    answers: AtomicU64,
}

/// The blocks that one request has evicted and stored, by their hashes in the index.
pub(crate) struct CacheChange {
    pub(crate) evicted: Vec<u64>,
    pub(crate) stored: Vec<u64>,
}

/// The KV cache, and the publisher of its changes.
struct Blocks {
    cache: PrefixCache,
    publisher: Option<EventPublisher>,
}

/// Values of the page `/metrics`.
#[derive(Default)]
struct Metrics {
    waiting: AtomicU64,
    /// Waiting requests whose transfer has begun.
    deferred: AtomicU64,
    running: AtomicU64,
    prompt_tokens: AtomicU64,
    cached_tokens: AtomicU64,
    transferred_tokens: AtomicU64,
    transfer_us: AtomicU64,
    generation_tokens: AtomicU64,
}

/// Binds the ports of an engine without limits and faults, and returns the future that serves them.
///
/// # Errors
/// A port can't be bound.
pub async fn bind(config: &Config) -> io::Result<impl Future<Output = io::Result<()>> + Send + use<>> {
    bind_with(config, Behavior::default(), Arc::default()).await
}

/// Binds the ports of an engine, and returns the future that serves them.
///
/// The future fails when a request crashes the engine. Connections are tasks of their own, so the caller must then drop
/// the runtime to close them.
///
/// # Errors
/// A port can't be bound.
pub async fn bind_with(
    config: &Config,
    behavior: Behavior,
    control: Arc<Control>,
) -> io::Result<impl Future<Output = io::Result<()>> + Send + use<>> {
    let listener = TcpListener::bind(config.addr).await?;
    let mut publisher = None;
    if behavior.has_events {
        let any = format!("tcp://{}", SocketAddr::new(config.addr.ip(), 0));
        publisher = Some(EventPublisher::bind(&any, &any).await.map_err(io::Error::other)?);
    }
    let mut side_listener = None;
    if behavior.connector.is_some() {
        side_listener = Some(TcpListener::bind((config.addr.ip(), behavior.side_channel_port)).await?);
    }
    let side_addr = side_listener.as_ref().map(TcpListener::local_addr).transpose()?;
    let engine = Arc::new(Engine::new(config, behavior, control, publisher, side_addr));
    let server = axum::serve(listener, http::routes(Arc::clone(&engine))).into_future();
    let side_routes = side_channel::routes(Arc::clone(&engine));
    let side_server = async move { Some(axum::serve(side_listener?, side_routes).await) };
    Ok(async move {
        tokio::select! {
            result = server => result,
            Some(result) = side_server => result,
            () = engine.crash.cancelled() => Err(io::Error::other("a request has crashed the engine")),
        }
    })
}

/// Serves an engine within a simulation, until a request crashes it. Its events go to `changes`.
pub(crate) async fn simulate(
    config: &Config,
    behavior: Behavior,
    control: Arc<Control>,
    changes: mpsc::UnboundedSender<CacheChange>,
) {
    let side_addr = SocketAddr::new(config.addr.ip(), behavior.side_channel_port);
    let connector_addr = behavior.connector.map(|_| side_addr);
    let changes = behavior.has_events.then_some(changes);
    let engine = Arc::new(Engine { changes, ..Engine::new(config, behavior, control, None, connector_addr) });
    tokio::select! {
        biased;
        () = engine.crash.cancelled() => {}
        () = simulation::serve(config.addr, http::routes(Arc::clone(&engine))) => {}
        () = simulation::serve(side_addr, side_channel::routes(Arc::clone(&engine))) => {}
    }
}

impl Engine {
    fn new(
        config: &Config,
        behavior: Behavior,
        control: Arc<Control>,
        publisher: Option<EventPublisher>,
        side_addr: Option<SocketAddr>,
    ) -> Self {
        Self {
            config: config.clone(),
            control,
            started_at: environment::unix_time().as_secs_f64(),
            event_ports: publisher.as_ref().map(EventPublisher::ports),
            side_channel: side_addr.map(SideChannel::new),
            slots: Arc::new(Semaphore::new(behavior.slots.unwrap_or(Semaphore::MAX_PERMITS))),
            prefill_turn: Mutex::default(),
            page_lock: Mutex::default(),
            blocks: Mutex::new(Blocks { cache: PrefixCache::new(config.cache_tokens / BLOCK), publisher }),
            changes: None,
            crash: CancellationToken::new(),
            metrics: Metrics::default(),
            answers: AtomicU64::default(),
            behavior,
        }
    }
}
