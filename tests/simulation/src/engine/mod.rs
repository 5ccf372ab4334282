//! The simulated engine with what only tests need: limits, faults, counters and KV connectors.
//!
//! [`bind`] starts an engine on sockets. Within a simulation, `simulate` starts the same engine on the in-memory
//! network.

mod behavior;
mod generation;
mod http;
mod ollama;
mod sglang;
mod side_channel;
mod steps;
mod text;
mod transfer;

pub use behavior::{Behavior, Connector, Control, Counters, Fault};
pub use text::random_text;

use crate::simulation;
use prefixd_simulator::engine::events::{CacheEvent, EventPublisher};
use prefixd_simulator::engine::{Config, Engine as BaseEngine};
use side_channel::SideChannel;
use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use steps::EventSink;
use tokio::net::TcpListener;
use tokio::sync::{Mutex, mpsc};
use tokio_util::sync::CancellationToken;

/// State of an engine from its start to its end.
struct Engine {
    /// The scheduler and the requests.
    base: Arc<BaseEngine>,
    behavior: Behavior,
    control: Arc<Control>,
    /// Present if the engine has a connector.
    side_channel: Option<SideChannel>,
    /// Held while a prefill computes, if that blocks the pages.
    page_lock: Mutex<()>,
    /// Numbers of the requests whose prompts crash the engine.
    fatal_requests: parking_lot::Mutex<BTreeSet<usize>>,
    /// Cancelled when a request crashes the engine.
    crash: CancellationToken,
    metrics: Metrics,
}

/// The values of the page `/metrics` that describe transfers.
#[derive(Default)]
struct Metrics {
    /// Waiting requests whose transfer has begun.
    deferred: AtomicU64,
    transferred_tokens: AtomicU64,
    transfer_us: AtomicU64,
}

/// Binds the ports of an engine, and returns the future that serves them.
///
/// The future fails when a request crashes the engine. Connections are tasks of their own, so the caller must then drop
/// the runtime to close them.
///
/// # Errors
/// A port can't be bound.
pub async fn bind(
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
    let event_ports = publisher.as_ref().map(EventPublisher::ports);
    let engine = Arc::new(Engine::new(config, behavior, control, event_ports, side_addr));
    let server = axum::serve(listener, http::routes(Arc::clone(&engine))).into_future();
    let side_routes = side_channel::routes(Arc::clone(&engine));
    let side_server = async move { Some(axum::serve(side_listener?, side_routes).await) };
    Ok(async move {
        tokio::select! {
            result = server => result,
            Some(result) = side_server => result,
            _ = engine.crash.run_until_cancelled(steps::run(&engine, publisher.map(EventSink::Sockets))) => {
                Err(io::Error::other("a request has crashed the engine"))
            }
        }
    })
}

/// Serves an engine within a simulation, until a request crashes it. Its events go to `events`.
pub(crate) async fn simulate(
    config: &Config,
    behavior: Behavior,
    control: Arc<Control>,
    events: mpsc::UnboundedSender<CacheEvent>,
) {
    let side_addr = SocketAddr::new(config.addr.ip(), behavior.side_channel_port);
    let connector_addr = behavior.connector.map(|_| side_addr);
    let sink = behavior.has_events.then_some(EventSink::Channel(events));
    let engine = Arc::new(Engine::new(config, behavior, control, None, connector_addr));
    tokio::select! {
        biased;
        () = engine.crash.cancelled() => {}
        () = steps::run(&engine, sink) => {}
        () = simulation::serve(config.addr, http::routes(Arc::clone(&engine))) => {}
        () = simulation::serve(side_addr, side_channel::routes(Arc::clone(&engine))) => {}
    }
}

impl Engine {
    fn is_sglang(&self) -> bool {
        matches!(self.behavior.connector, Some(Connector::SglangPrefill | Connector::SglangDecode))
    }

    fn block_tokens(&self) -> usize {
        self.base.block_tokens()
    }

    fn new(
        config: &Config,
        behavior: Behavior,
        control: Arc<Control>,
        event_ports: Option<[u16; 2]>,
        side_addr: Option<SocketAddr>,
    ) -> Self {
        let mut config = config.clone();
        if behavior.connector == Some(Connector::PeerTier) {
            config.profile.host_tokens = config.profile.host_tokens.max(config.profile.cache_tokens);
        }
        Self {
            base: Arc::new(BaseEngine::new(config, event_ports)),
            behavior,
            control,
            side_channel: side_addr.map(SideChannel::new),
            page_lock: Mutex::default(),
            fatal_requests: parking_lot::Mutex::default(),
            crash: CancellationToken::new(),
            metrics: Metrics::default(),
        }
    }
}
