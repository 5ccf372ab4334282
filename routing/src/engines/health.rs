//! Which engines work. Every part that talks to an engine can report what it saw.

use parking_lot::Mutex;
use prefixd_net::BaseUrl;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Time for which an engine that can't be reached counts as unhealthy.
const UNHEALTHY_FOR: Duration = Duration::from_secs(10);

/// Health of all engines. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Health {
    unreachable_since: Arc<Mutex<HashMap<BaseUrl, Instant>>>,
}

impl Health {
    /// Records that a connection to an engine failed.
    pub(crate) fn record_unreachable(&self, url: &BaseUrl) {
        let mut engines = self.unreachable_since.lock();
        engines.retain(|_, since| since.elapsed() < UNHEALTHY_FOR);
        engines.insert(url.clone(), Instant::now());
    }

    /// True unless a connection to the engine failed recently.
    pub(crate) fn is_healthy(&self, url: &BaseUrl) -> bool {
        self.unreachable_since.lock().get(url).is_none_or(|since| since.elapsed() >= UNHEALTHY_FOR)
    }
}
