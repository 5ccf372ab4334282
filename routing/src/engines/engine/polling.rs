//! The periodic probe of an engine: which pages it reads, and how their content changes the engine's state.

use crate::engines::engine::features::Features;
use crate::engines::engine::{Engine, MODELS_INTERVAL, RankNumbers};
use crate::engines::health::{Activity, Condition};
use crate::engines::load::Change;
use crate::engines::probe::{Probe, TIMEOUT};
use crate::engines::service::Service;
use crate::hit_counts::HitCounts;
use prefixd_kinds::metrics::Metrics;
use prefixd_kinds::{Kind, LoadReading};
use prefixd_net::http_client::HttpClient;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// How often an engine of unknown kind is examined again.
const RECOGNITION_INTERVAL: Duration = Duration::from_secs(60);
/// Time without demand after which the load is no longer read, if reading it keeps the engine awake.
const IDLE_LIMIT: Duration = Duration::from_secs(15);

impl Engine {
    /// Has the engine and its models probed again, and waits for the result. The caller must limit the wait.
    pub(crate) async fn probe_again(&self) {
        const POLL_INTERVAL: Duration = Duration::from_millis(50);
        let asked_at = Instant::now();
        loop {
            {
                let mut state = self.state.lock();
                if state.probed_at >= Some(asked_at) || !self.may_be_contacted() {
                    return;
                }
                state.probed_at = None;
                state.models_asked_at = None;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Time since the start of the last probe, or the maximum if a probe is urgent; `None` if no probe may start.
    pub(crate) fn probe_age(&self, now: Instant) -> Option<Duration> {
        let state = self.state.lock();
        if state.is_probing || state.service == Service::Removed {
            return None;
        }
        Some(state.probed_at.map_or(Duration::MAX, |at| now - at))
    }

    /// True if a probe that started at or after this time has ended.
    pub(crate) fn was_probed_since(&self, since: Instant) -> bool {
        self.state.lock().probed_at >= Some(since)
    }

    /// Records that the caller is about to run [`Engine::probe`].
    pub(crate) fn start_probe(&self) {
        self.state.lock().is_probing = true;
    }

    /// Reads the engine's health and metrics, and its models if they are due. `now_us` is the cluster time. Returns the
    /// increase of the engine's cache counters.
    pub(crate) async fn probe(&self, client: &HttpClient, now_us: u64) -> HitCounts {
        let key = self.key();
        let Some(probe) = self.probe_with(client, key.as_deref()) else { return HitCounts::default() };
        let started = Instant::now();
        let kind = self.recognize(probe).await;
        let load = async { if self.may_sleep() { None } else { probe.reader().load(kind).await.ok() } };
        let (mut found, metrics) = tokio::join!(probe.health(kind), load);
        // A slow health page is no fault while the engine answers otherwise.
        if found == Condition::Hanging && metrics.as_ref().is_some_and(Metrics::has_load) {
            found = Condition::Healthy;
        }
        if found == Condition::Healthy && self.are_models_due() {
            self.read_models(client, None).await;
        }
        // The settings show whether a new process can answer alone, so it isn't healthy before they are read.
        if found == Condition::Healthy && self.features().are_unread() {
            self.read_settings(client).await;
        }
        let change = metrics.map(|metrics| self.record_metrics(metrics, now_us)).unwrap_or_default();
        if found == Condition::Healthy && self.state.lock().load.is_asleep {
            found = Condition::Asleep;
        }
        if self.is_paused(probe, found, change.activity).await {
            found = Condition::Paused;
        }
        self.update(|state| {
            if found == Condition::Unreachable {
                // The next process at this address may have another model, and another server.
                state.former_models = state.models.take().map(|(models, _)| models).or(state.former_models.take());
                state.models_asked_at = None;
                state.rank_numbers = RankNumbers::Untested;
                state.recognized_at = None;
                state.paths.clear();
                state.reading = None;
                state.features = Features::default();
            }
            if found != Condition::Healthy {
                state.needed_at = None;
            }
            state.health.record_probe(found, Instant::now());
            state.is_probing = false;
            state.probed_at = Some(started);
        });
        change.cache
    }

    /// True if the list of models is old. A list that shows the loaded models is read as often as the load.
    fn are_models_due(&self) -> bool {
        let state = self.state.lock();
        let mut models = state.models.iter().flat_map(|(models, _)| models);
        let shows_loaded = models.any(|model| model.is_loaded.is_some());
        shows_loaded
            || state.next_key.is_some()
            || state.models_asked_at.is_none_or(|at| at.elapsed() >= MODELS_INTERVAL)
    }

    /// Records that the engine is a candidate for a request, so that its load is needed.
    pub(crate) fn record_demand(&self) {
        self.state.lock().needed_at = Some(Instant::now());
    }

    /// True if the load isn't needed, and reading it would keep the engine awake.
    fn may_sleep(&self) -> bool {
        let state = self.state.lock();
        let is_idle = state.health.open_requests == 0 && state.needed_at.is_some_and(|at| at.elapsed() >= IDLE_LIMIT);
        is_idle && state.kind.profile().load_pages_prevent_sleep
    }

    /// The latest metrics of the engine's process, however old.
    pub fn load_reading(&self) -> Option<LoadReading> {
        self.state.lock().reading.clone()
    }

    /// Stores metrics that were requested at the cluster time `read_us`.
    fn record_metrics(&self, metrics: Metrics, read_us: u64) -> Change {
        let has_peer_tier = metrics.ranks.values().any(|rank| rank.pulls.has_peer_tier);
        self.has_peer_tier.store(has_peer_tier, Ordering::Relaxed);
        let is_queue_empty = metrics.ranks.values().all(|rank| rank.waiting == Some(0.0));
        let mut change = Change::default();
        self.update(|state| {
            let now = Instant::now();
            state.reading =
                Some(LoadReading { kind: state.kind, metrics: Arc::new(metrics.clone()), read_at: now.into_std() });
            change = state.load.record(metrics, read_us);
            if let Some(activity) = change.activity {
                state.health.record_activity(activity, now);
                if activity.has_advanced && is_queue_empty {
                    state.health.all_running_at = Some(now);
                }
            }
            let has_work = change.activity.is_some_and(|activity| activity.has_work || activity.has_advanced);
            if has_work || state.needed_at.is_none() {
                state.needed_at = Some(now);
            }
        });
        change
    }

    /// Asks the engine whether it is paused, unless the result of its health page and its metrics rule that out.
    async fn is_paused(&self, probe: Probe<'_>, found: Condition, activity: Option<Activity>) -> bool {
        let has_advanced = activity.is_some_and(|activity| activity.has_advanced);
        let is_ready = match found {
            Condition::Healthy if !has_advanced => true,
            // An unready engine that keeps computing finishes its answers before it stops.
            Condition::Unhealthy if !has_advanced || self.condition() == Condition::Healthy => false,
            _ => return false,
        };
        let kind = self.kind();
        let Some(page) = kind.pause_page(is_ready) else { return false };
        if is_ready && self.has_path(page) == Some(false) {
            return false;
        }
        let Ok((status, body)) = probe.get(page, kind.profile().allows_keep_alive).await else {
            // An engine may not answer while it loads weights.
            return self.condition() == Condition::Paused;
        };
        self.record_path(page, !status.is_client_error());
        kind.is_paused(status.as_u16(), &body)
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
