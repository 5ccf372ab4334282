//! Supplements the probes' model lists: remembers a tenant's former models, and discovers new models on demand.

use crate::engines::engine::Engine;
use crate::engines::health::Condition;
use crate::recent::FixedRecent;
use futures::StreamExt;
use prefixd_index::limits::MAX_ID_BYTES;
use prefixd_net::http_client::HttpClient;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// Maximum time that a request waits for the engines' lists of models.
const MAX_WAIT: Duration = Duration::from_millis(300);
/// Minimum interval between two rounds of these requests, which any client can cause. It grows with the pool.
const INTERVAL: Duration = Duration::from_millis(50);
const INTERVAL_PER_ENGINE: Duration = Duration::from_millis(5);
const CONCURRENCY: usize = 32;
/// Time for which a model is considered temporarily unavailable after its last engine has left the pools, and the
/// maximum number of such models.
const AWAY_LIMIT: Duration = Duration::from_secs(24 * 3_600);
const MAX_KNOWN_MODELS: usize = 4_096;
/// Time for which a request without an engine counts as demand. It covers several scrapes.
const MISSED_LIMIT: Duration = Duration::from_secs(60);
/// Time for which an unlisted name is considered accepted.
const ACCEPTED_LIMIT: Duration = Duration::from_secs(900);

/// Remembers former models, and reads new ones on demand.
#[derive(Default)]
pub(crate) struct Models {
    /// When an engine last served each base model.
    served_at: FixedRecent<String, Instant, MAX_KNOWN_MODELS>,
    /// When a request for such a model last found no engine. The empty name stands for all other names.
    missed_at: FixedRecent<String, Instant, MAX_KNOWN_MODELS>,
    /// The base model that each pool last had.
    pub(crate) of_pool: FixedRecent<String, String, MAX_KNOWN_MODELS>,
    /// When an engine last answered a request for a name that it doesn't list.
    accepted_at: FixedRecent<String, Instant, MAX_KNOWN_MODELS>,
    /// Start of the last round of [`Models::read`].
    read_at: Mutex<Option<Instant>>,
}

impl Models {
    /// Records the base model that an engine serves now.
    pub(super) fn record(&self, engine: &Engine) {
        if let Some(model) = engine.base_model().filter(|model| model.len() <= MAX_ID_BYTES) {
            self.served_at.insert(model, Instant::now());
        }
    }

    /// Records that an engine has answered a request for a name that it doesn't list.
    pub(crate) fn record_accepted(&self, name: &str) {
        if name.len() <= MAX_ID_BYTES {
            self.accepted_at.insert(name.to_owned(), Instant::now());
        }
    }

    /// True if [`Models::record_accepted`] was recently called with a name.
    pub(crate) fn is_accepted(&self, name: &str) -> bool {
        self.accepted_at.get(name).is_some_and(|at| at.elapsed() < ACCEPTED_LIMIT)
    }

    /// True if an engine has served a base model within the last day.
    pub(crate) fn was_served(&self, name: &str) -> bool {
        self.served_at.get(name).is_some_and(|at| at.elapsed() < AWAY_LIMIT)
    }

    /// Records that a request has found no working engine.
    pub(crate) fn record_missed(&self, name: &str) {
        let name = if self.was_served(name) { name } else { "" };
        self.missed_at.insert(name.to_owned(), Instant::now());
    }

    /// True if a recent request for a base model has found no engine. An empty name asks for any unknown model.
    pub(crate) fn is_missed(&self, name: &str) -> bool {
        self.missed_at.get(name).is_some_and(|at| at.elapsed() < MISSED_LIMIT)
    }

    /// Reads the lists of models of these engines now, for instance to find an adapter that was just loaded. Requests
    /// that wait at the same time share one round.
    pub(crate) async fn read(&self, engines: Vec<Arc<Engine>>, client: &HttpClient, client_key: Option<&str>) {
        let asked_at = Instant::now();
        let count = u32::try_from(engines.len()).unwrap_or(u32::MAX);
        let interval = INTERVAL.max(INTERVAL_PER_ENGINE * count);
        let round = async {
            let mut read_at = self.read_at.lock().await;
            match *read_at {
                Some(at) if at >= asked_at => return,
                Some(at) => tokio::time::sleep_until(at + interval).await,
                None => {}
            }
            *read_at = Some(Instant::now());
            let read = |engine: Arc<Engine>| async move {
                if engine.condition() != Condition::Hanging {
                    engine.read_models(client, client_key).await;
                }
            };
            futures::stream::iter(engines).for_each_concurrent(CONCURRENCY, read).await;
        };
        _ = tokio::time::timeout(MAX_WAIT, round).await;
    }
}
