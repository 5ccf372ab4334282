//! Applies a reading of an engine's health and metrics. The node's own probes (`polling`) and the heartbeats of a
//! sidecar (`uncontacted`) both end here.

use crate::engines::engine::features::Features;
use crate::engines::engine::{Engine, RankNumbers, State};
use crate::hit_counts::HitCounts;
use prefixd_kinds::LoadReading;
use prefixd_kinds::metrics::Metrics;
use prefixd_kinds::reading::{EngineHealth, EngineReading};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::time::Instant;

impl Engine {
    /// Records a reading that was taken at the cluster time `read_us`. Returns the increase of the cache counters.
    pub(super) fn record_reading(&self, reading: EngineReading, read_us: u64) -> HitCounts {
        let EngineReading { health, metrics } = reading;
        let now = Instant::now();
        let mut counts = HitCounts::default();
        self.update(|state| {
            if let Some(metrics) = metrics {
                let has_peer_tier = metrics.ranks.values().any(|rank| rank.pulls.has_peer_tier);
                self.has_peer_tier.store(has_peer_tier, Ordering::Relaxed);
                counts = state.record_metrics(&metrics, read_us, now);
                state.reading = Some(LoadReading { kind: state.kind, health, metrics, read_at: now.into_std() });
            } else {
                state.health.stall.forget_counters();
            }
            if health == EngineHealth::Unreachable {
                state.forget_process();
            }
            if health != EngineHealth::Ready {
                state.needed_at = None;
            }
            state.health.record_probe(health.into(), now);
        });
        counts
    }

    /// The latest metrics of the engine's process, however old.
    pub fn load_reading(&self) -> Option<LoadReading> {
        self.state.lock().reading.clone()
    }
}

impl State {
    fn record_metrics(&mut self, metrics: &Arc<Metrics>, read_us: u64, now: Instant) -> HitCounts {
        let change = self.load.record(metrics, read_us);
        if let Some(activity) = change.activity {
            self.health.record_activity(activity, now);
            if activity.has_advanced && metrics.ranks.values().all(|rank| rank.waiting == Some(0.0)) {
                self.health.all_running_at = Some(now);
            }
        }
        let has_work = change.activity.is_some_and(|activity| activity.has_work || activity.has_advanced);
        if has_work || self.needed_at.is_none() {
            self.needed_at = Some(now);
        }
        change.cache
    }

    /// The next process at this address may have another model, and another server.
    fn forget_process(&mut self) {
        self.former_models = self.models.take().map(|(models, _)| models).or(self.former_models.take());
        self.models_asked_at = None;
        self.rank_numbers = RankNumbers::Untested;
        self.recognized_at = None;
        self.paths.clear();
        self.reading = None;
        self.features = Features::default();
    }
}
