//! An engine that computes nothing, with the HTTP API and the events of vLLM. For examples and tests without a model.
//!
//! [`bind`] starts an engine that always works. `tests/simulation/` builds an engine with faults and KV connectors from
//! the same parts.

pub mod answer;
pub mod events;
mod generation;
pub mod http;
mod steps;
mod text;

pub use generation::{Generation, Task};
pub use steps::Batch;
pub use text::block_salt;

use crate::model::{Profile, Scheduler};
use events::EventPublisher;
use parking_lot::Mutex;
use prefixd_net::environment;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Header of a response that isn't streamed, with the microseconds from its first token to its last.
pub const DECODE_TIME_HEADER: &str = "x-simulated-decode-us";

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
pub struct Engine {
    /// Its model, size and speed.
    pub config: Config,
    /// Seconds since the Unix epoch.
    pub started_at: f64,
    /// Ports of the events and of their repetition, if the engine publishes events.
    pub event_ports: Option<[u16; 2]>,
    /// Its requests.
    pub batch: Mutex<Batch>,
    /// Wakes an idle engine.
    pub has_work: Notify,
    /// Origin of the scheduler's times.
    origin: Instant,
    /// Number of the next answer.
    answers: AtomicU64,
}

/// Binds the ports of an engine, and returns the future that serves them.
///
/// # Errors
/// A port can't be bound.
pub async fn bind(config: &Config) -> io::Result<impl Future<Output = io::Result<()>> + Send + use<>> {
    let listener = TcpListener::bind(config.addr).await?;
    let any = format!("tcp://{}", SocketAddr::new(config.addr.ip(), 0));
    let publisher = EventPublisher::bind(&any, &any).await.map_err(io::Error::other)?;
    let engine = Arc::new(Engine::new(config.clone(), Some(publisher.ports())));
    let server = axum::serve(listener, http::routes(Arc::clone(&engine))).into_future();
    Ok(async move {
        tokio::select! {
            result = server => result,
            () = steps::run(&engine, publisher) => Ok(()),
        }
    })
}

impl Engine {
    /// Creates an idle engine with empty caches.
    pub fn new(config: Config, event_ports: Option<[u16; 2]>) -> Self {
        Self {
            started_at: environment::unix_time().as_secs_f64(),
            event_ports,
            batch: Mutex::new(Batch::new(Scheduler::new(config.profile))),
            has_work: Notify::new(),
            origin: Instant::now(),
            answers: AtomicU64::default(),
            config,
        }
    }

    /// Returns the tokens of a block.
    pub fn block_tokens(&self) -> usize {
        self.config.profile.block_tokens as usize
    }
}
