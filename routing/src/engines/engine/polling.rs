//! The periodic probe of an engine that the node contacts: when it is due, and which pages it reads.

use crate::engines::engine::Engine;
use crate::engines::engine::models::MODELS_INTERVAL;
use crate::engines::probe::{Probe, TIMEOUT};
use crate::engines::service::Service;
use crate::hit_counts::HitCounts;
use prefixd_kinds::Kind;
use prefixd_kinds::reading::EngineHealth;
use prefixd_net::http_client::HttpClient;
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
        let mut monitor = self.state.lock().monitor.clone();
        let reading = monitor.read(probe.reader(), kind, !self.may_sleep()).await;
        let answers = matches!(reading.health, EngineHealth::Ready | EngineHealth::Asleep | EngineHealth::Paused);
        if answers && self.are_models_due() {
            self.read_models(client, None).await;
        }
        // The settings show whether a new process can answer alone, so it isn't healthy before they are read.
        if answers && self.features().are_unread() {
            self.read_settings(client).await;
        }
        let counts = self.record_reading(reading, now_us);
        let mut state = self.state.lock();
        state.monitor = monitor;
        state.is_probing = false;
        state.probed_at = Some(started);
        counts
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
