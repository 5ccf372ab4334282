//! Random numbers, the wall clock and blocking threads. Deterministic tests replace them, and the HTTP client, with a
//! [`Simulation`].

use crate::BaseUrl;
use crate::http_error::HttpError;
use axum::extract::Request;
use axum::response::Response;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rand::distr::{Distribution, StandardUniform};
use rand::rngs::StdRng;
use rand::{Rng, RngExt};
use std::cell::RefCell;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

thread_local! {
    static SIMULATION: RefCell<Option<Arc<dyn Simulation>>> = const { RefCell::new(None) };
}

/// The random numbers, the wall clock and the network of a deterministic test. See docs/contributing/reliability.md.
pub trait Simulation: Send + Sync {
    /// The seeded generator.
    fn rng(&self) -> &Mutex<StdRng>;

    /// Time since the Unix epoch.
    fn unix_time(&self) -> Duration;

    /// Sends a request of this crate's HTTP clients, and waits for the head of the response. By default, no
    /// server answers.
    fn send<'a>(&'a self, _server: &'a BaseUrl, _request: Request) -> BoxFuture<'a, Result<Response, HttpError>> {
        Box::pin(std::future::pending())
    }
}

/// Begins a simulation on this thread, or ends it with `None`.
pub fn set_simulation(simulation: Option<Arc<dyn Simulation>>) {
    SIMULATION.set(simulation);
}

pub(crate) fn simulation() -> Option<Arc<dyn Simulation>> {
    SIMULATION.with_borrow(Option::clone)
}

/// Calls `draw` with a generator, which is cryptographically secure unless a simulation has seeded it.
pub fn with_rng<T>(draw: impl FnOnce(&mut dyn Rng) -> T) -> T {
    match simulation() {
        Some(simulation) => draw(&mut *simulation.rng().lock()),
        None => draw(&mut rand::rng()),
    }
}

/// Returns a uniformly distributed value from [`with_rng`]. Floats are in `0.0..1.0`.
pub fn random<T>() -> T
where
    StandardUniform: Distribution<T>,
{
    with_rng(|rng| rng.random())
}

/// Time since the Unix epoch.
pub fn unix_time() -> Duration {
    match simulation() {
        Some(simulation) => simulation.unix_time(),
        None => SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default(),
    }
}

/// Runs work on a thread that may block, or at once in a simulation. Returns `None` if the runtime shuts down, or
/// if the work panics, which the panic hook reports.
pub async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    if simulation().is_some() {
        return Some(work());
    }
    tokio::task::spawn_blocking(work).await.ok()
}

/// Repeats blocking work, with a pause in between, until the work breaks. It gets a thread of its own, or a task
/// in a simulation.
///
/// # Errors
/// The thread can't be started.
pub fn repeat_blocking(
    name: &str,
    pause: Duration,
    mut work: impl FnMut() -> ControlFlow<()> + Send + 'static,
) -> std::io::Result<()> {
    if simulation().is_some() {
        tokio::spawn(async move {
            while work().is_continue() {
                tokio::time::sleep(pause).await;
            }
        });
        return Ok(());
    }
    std::thread::Builder::new().name(name.into()).spawn(move || {
        while work().is_continue() {
            std::thread::sleep(pause);
        }
    })?;
    Ok(())
}
