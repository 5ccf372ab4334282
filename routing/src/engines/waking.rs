//! Lets engines that wake together share the first requests.
//!
//! Probes find such engines awake at different times, so the first would receive a whole burst. After an engine has
//! woken, the suspended engines are therefore probed in every tick, and a request waits for their next probe. No engine
//! is assumed to be awake, since it may have been left asleep on purpose.

use crate::engines::engine::{Engine, Serves};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Time after an engine has woken in which others are expected to wake.
const PERIOD: Duration = Duration::from_secs(3);
/// Longest wait of a request, and how often it checks the probes.
const MAX_WAIT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// When an engine of a tenant last woke or resumed.
#[derive(Default)]
pub(crate) struct Waking(Mutex<Option<Instant>>);

impl Waking {
    /// Records that an engine has woken.
    pub(super) fn record(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    /// True while further engines are expected to wake.
    pub(crate) fn is_active(&self) -> bool {
        self.0.lock().is_some_and(|at| at.elapsed() < PERIOD)
    }

    /// Waits until the suspended engines that may serve a model have been probed again.
    pub(crate) async fn wait_for_probes(&self, engines: Vec<Arc<Engine>>, model: &str) {
        let started = Instant::now();
        for engine in engines {
            if !model.is_empty() && engine.serves(model) == Some(Serves::No) {
                continue;
            }
            while engine.condition().is_suspended() && !engine.was_probed_since(started) {
                if started.elapsed() >= MAX_WAIT || !self.is_active() {
                    return;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }
}
