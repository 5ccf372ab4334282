//! An engine that computes nothing, with the HTTP API and the events of vLLM. For examples and tests without a model.
//!
//! [`bind`] starts an engine that always works. Tests use [`bind_with`] to give it faults.
//! Within a simulation, `simulate` starts the same engine on the in-memory network.

mod answer;
mod behavior;
pub mod events;
mod generation;
mod http;
mod sglang;
mod side_channel;
mod steps;
mod text;
mod transfer;

pub use behavior::{Behavior, Connector, Control, Counters, Fault};
pub use text::random_text;

use crate::model::{Profile, Scheduler};
use events::EventPublisher;
use prefixd_net::{environment, simulation};
use side_channel::SideChannel;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
pub(crate) use steps::CacheEvent;
use steps::{Batch, EventSink};
pub(crate) use text::block_salt;
use tokio::net::TcpListener;
use tokio::sync::{Mutex, Notify, mpsc};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Header of a response that isn't streamed, with the microseconds from its first token to its last.
pub const DECODE_TIME_HEADER: &str = "x-simulated-decode-us";
/// Tokens of the longest answer.
const MAX_ANSWER_TOKENS: usize = 32_768;

/// Model, size and speed of an engine.
#[derive(Clone, Debug)]
pub struct Config {
    /// Address of the HTTP API. The events are published on free ports of the same host.
    pub addr: SocketAddr,
    /// Name of the model.
    pub model: String,
    /// Speed and limits.
    pub profile: Profile,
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
    /// Origin of the scheduler's times.
    origin: Instant,
    batch: parking_lot::Mutex<Batch>,
    /// Wakes an idle engine.
    has_work: Notify,
    /// Held while a prefill computes, if that blocks the pages.
    page_lock: Mutex<()>,
    /// Cancelled when a request crashes the engine.
    crash: CancellationToken,
    metrics: Metrics,
    /// Number of the next answer.
    answers: AtomicU64,
}

/// The values of the page `/metrics` that describe transfers.
#[derive(Default)]
struct Metrics {
    /// Waiting requests whose transfer has begun.
    deferred: AtomicU64,
    transferred_tokens: AtomicU64,
    transfer_us: AtomicU64,
}

/// Binds the ports of an engine without faults, and returns the future that serves them.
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
        self.config.profile.block_tokens as usize
    }

    fn new(
        config: &Config,
        behavior: Behavior,
        control: Arc<Control>,
        event_ports: Option<[u16; 2]>,
        side_addr: Option<SocketAddr>,
    ) -> Self {
        let mut profile = config.profile;
        if behavior.connector == Some(Connector::PeerTier) {
            profile.host_tokens = profile.host_tokens.max(profile.cache_tokens);
        }
        Self {
            config: config.clone(),
            control,
            started_at: environment::unix_time().as_secs_f64(),
            event_ports,
            side_channel: side_addr.map(SideChannel::new),
            origin: Instant::now(),
            batch: Batch::new(Scheduler::new(profile)).into(),
            has_work: Notify::new(),
            page_lock: Mutex::default(),
            crash: CancellationToken::new(),
            metrics: Metrics::default(),
            answers: AtomicU64::default(),
            behavior,
        }
    }
}
