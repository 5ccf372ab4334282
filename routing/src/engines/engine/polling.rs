//! The periodic probe of an engine: which pages it reads, and how their content changes the engine's state.

use crate::accuracy::Comparison;
use crate::engines::engine::features::Features;
use crate::engines::engine::{Engine, MODELS_INTERVAL, RankNumbers};
use crate::engines::health::Condition;
use crate::engines::probe::{Probe, TIMEOUT};
use crate::engines::service::Service;
use prefixd_kinds::Kind;
use prefixd_kinds::metrics::Metrics;
use prefixd_net::http_client::HttpClient;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// How often an engine of unknown kind is examined again.
const RECOGNITION_INTERVAL: Duration = Duration::from_secs(60);

impl Engine {
    /// Has the engine and its models probed again, and waits for the result. The caller must limit the wait.
    pub(crate) async fn probe_again(&self) {
        const POLL_INTERVAL: Duration = Duration::from_millis(50);
        let asked_at = Instant::now();
        loop {
            {
                let mut state = self.state.lock();
                if state.probed_at >= Some(asked_at) {
                    return;
                }
                state.probed_at = None;
                state.models_asked_at = None;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns true if a probe is due, which the caller must then run.
    pub(crate) fn start_probe(&self, interval: Duration) -> bool {
        let mut state = self.state.lock();
        if state.service == Service::Removed {
            return false;
        }
        let is_due = !state.is_probing && state.probed_at.is_none_or(|at| at.elapsed() >= interval);
        state.is_probing |= is_due;
        is_due
    }

    /// Reads the engine's health and metrics, and its models if they are due. `now_us` is the cluster time. Returns the
    /// increase of the engine's cache counters.
    pub(crate) async fn probe(&self, client: &HttpClient, now_us: u64) -> Comparison {
        let key = self.key();
        let probe = Probe { client, url: &self.url, authorization: key.as_deref() };
        let started = Instant::now();
        let kind = self.recognize(probe).await;
        let (mut found, metrics) = tokio::join!(probe.health(kind), probe.reader().load(kind));
        let metrics = metrics.ok();
        // A slow health page is no fault while the engine answers otherwise.
        if found == Condition::Hanging && metrics.as_ref().is_some_and(Metrics::has_load) {
            found = Condition::Healthy;
        }
        let are_models_due = self.state.lock().models_asked_at.is_none_or(|at| at.elapsed() >= MODELS_INTERVAL);
        if found == Condition::Healthy && are_models_due {
            self.read_models(client, None).await;
        }
        let mut reported = Comparison::default();
        self.update(|state| {
            let now = Instant::now();
            if let Some(metrics) = metrics {
                let has_peer_tier = metrics.ranks.values().any(|rank| rank.pulls.has_peer_tier);
                self.has_peer_tier.store(has_peer_tier, Ordering::Relaxed);
                let change = state.load.record(metrics, now_us);
                if let Some(activity) = change.activity {
                    state.health.record_activity(activity, now);
                }
                state.comparison += change.cache;
                reported = change.cache;
            }
            if found == Condition::Unreachable {
                // The next process at this address may have another model, and another server.
                state.former_models = state.models.take().map(|(models, _)| models).or(state.former_models.take());
                state.models_asked_at = None;
                state.rank_numbers = RankNumbers::Untested;
                state.recognized_at = None;
                state.paths.clear();
                state.features = Features::default();
            }
            if found == Condition::Healthy && state.load.is_asleep {
                found = Condition::Asleep;
            }
            state.health.record_probe(found, now);
            state.is_probing = false;
            state.probed_at = Some(started);
        });
        reported
    }

    /// Returns the kind of the engine, and examines it first if that is due.
    async fn recognize(&self, probe: Probe<'_>) -> Kind {
        {
            let state = self.state.lock();
            let is_settled = |at: Instant| state.kind != Kind::Unknown || at.elapsed() < RECOGNITION_INTERVAL;
            // Further timeouts would delay the health checks.
            if state.recognized_at.is_some_and(is_settled) || state.health.has_timed_out() {
                return state.kind;
            }
        }
        let recognize = async { probe.reader().recognize(&probe.list_models().await.unwrap_or_default()).await };
        if let Ok(Ok(kind)) = tokio::time::timeout(TIMEOUT, recognize).await {
            let mut state = self.state.lock();
            state.kind = kind;
            state.recognized_at = Some(Instant::now());
        }
        self.kind()
    }
}
