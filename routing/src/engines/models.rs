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
/// A model can replace another only if it first appeared at least this much later. A starting node finds
/// the models of all running engines within this time.
const MIN_REPLACEMENT_DELAY: Duration = Duration::from_secs(2);
/// Maximum time for which a model and its replacement are both served during a rolling update.
const MAX_ROLLOUT: Duration = Duration::from_secs(900);

/// The period in which engines have served a base model.
#[derive(Clone)]
struct Served {
    first_at: Instant,
    last_at: Instant,
    /// Id of the engine that served the model at `last_at`.
    last_engine: Arc<str>,
}

impl Served {
    /// True if this model was introduced when another model was about to leave, or afterwards.
    fn replaces(&self, former: &Self) -> bool {
        self.first_at >= former.first_at + MIN_REPLACEMENT_DELAY && former.last_at < self.first_at + MAX_ROLLOUT
    }
}

/// Remembers former models, and reads new ones on demand.
#[derive(Default)]
pub(crate) struct Models {
    /// When and where each base model was served.
    served: FixedRecent<String, Served, MAX_KNOWN_MODELS>,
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
            let now = Instant::now();
            self.served.update(model, |known| Served {
                first_at: known.map_or(now, |known| known.first_at),
                last_at: now,
                last_engine: Arc::clone(&engine.id),
            });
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
        self.served.get(name).is_some_and(|served| served.last_at.elapsed() < AWAY_LIMIT)
    }

    /// True if an engine has taken the place of the engines of a former base model: it was the last of them, or its
    /// model replaces the former model. An engine whose models are unknown has taken no place.
    pub(crate) fn has_taken_over(&self, engine: &Engine, former_model: &str) -> bool {
        let Some(former) = self.served.get(former_model) else { return false };
        let Some(model) = engine.base_model() else { return false };
        former.last_engine == engine.id || self.served.get(&model).is_some_and(|current| current.replaces(&former))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_model_that_has_long_been_served_beside_another_does_not_replace_it() {
        let start = Instant::now();
        let served = |first: u64, last: u64| Served {
            first_at: start + Duration::from_secs(first),
            last_at: start + Duration::from_secs(last),
            last_engine: "engine".into(),
        };
        for (former, first, expected) in [
            (served(0, 5_000), 5_100, true),
            (served(0, 5_000), 4_800, true),
            (served(0, 5_000), 100, false),
            (served(0, 60), 1, false),
        ] {
            assert_eq!(served(first, 6_000).replaces(&former), expected, "{first}");
        }
    }
}
