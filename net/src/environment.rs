//! The sources of nondeterminism besides tokio's clock and the network. A [`simulation`] replaces them.

use crate::simulation;
use rand::distr::{Distribution, StandardUniform};
use rand::{Rng, RngExt};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Calls `draw` with a generator, which is cryptographically secure unless a simulation has seeded it.
pub fn with_rng<T>(draw: impl FnOnce(&mut dyn Rng) -> T) -> T {
    match simulation::current() {
        Some(world) => draw(&mut *world.rng.lock()),
        None => draw(&mut rand::rng()),
    }
}

/// A random value from [`with_rng`]. Floats are below 1.
pub fn random<T>() -> T
where
    StandardUniform: Distribution<T>,
{
    with_rng(|rng| rng.random())
}

/// Time since the Unix epoch.
pub fn unix_time() -> Duration {
    match simulation::current() {
        Some(world) => world.unix_time(),
        None => SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default(),
    }
}

/// Runs work on a thread that may block, or at once in a simulation. Returns `None` if that thread panics.
pub async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    if simulation::is_running() {
        return Some(work());
    }
    tokio::task::spawn_blocking(work).await.ok()
}

/// Repeats blocking work, with a pause in between, until the work returns false. It gets a thread of its own, or a task
/// in a simulation.
///
/// # Errors
/// The thread can't be started.
pub fn repeat_blocking(
    name: &str,
    pause: Duration,
    mut work: impl FnMut() -> bool + Send + 'static,
) -> std::io::Result<()> {
    if simulation::is_running() {
        tokio::spawn(async move {
            while work() {
                tokio::time::sleep(pause).await;
            }
        });
        return Ok(());
    }
    std::thread::Builder::new().name(name.into()).spawn(move || {
        while work() {
            std::thread::sleep(pause);
        }
    })?;
    Ok(())
}
