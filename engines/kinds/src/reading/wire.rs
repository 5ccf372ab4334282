//! Converts a reading to and from its message in a heartbeat. The message omits the metrics that only the proxy uses,
//! and those of engines that can't have a sidecar.

use crate::metrics::{Metrics, PullMetrics, RankMetrics, requests};
use crate::reading::{EngineHealth, EngineReading};
use prefixd_api::engine::engine_reading::Health;
use prefixd_api::engine::{self as wire, RankReading};
use std::sync::Arc;

impl EngineReading {
    /// Returns the message without its number and age. `read_at` is the time of the reading on the sender's clock, in
    /// seconds since the Unix epoch.
    pub fn to_message(&self, read_at: f64) -> wire::EngineReading {
        let health = match self.health {
            EngineHealth::Ready => Health::Ready,
            EngineHealth::Unreachable => Health::Unreachable,
            EngineHealth::Hanging => Health::Hanging,
            EngineHealth::Unhealthy => Health::Unhealthy,
            EngineHealth::Asleep => Health::Asleep,
            EngineHealth::Paused => Health::Paused,
        };
        let started_at = self.metrics.as_ref().and_then(|metrics| metrics.started_at);
        let ranks = self.metrics.iter().flat_map(|metrics| &metrics.ranks);
        wire::EngineReading {
            health: health.into(),
            uptime_ms: started_at.filter(|at| *at <= read_at).map(|at| ((read_at - at) * 1_000.0) as u64),
            ranks: ranks.map(|(rank, metrics)| rank_message(*rank, metrics)).collect(),
            ..wire::EngineReading::default()
        }
    }

    /// Converts a message, and limits its values to what is plausible. `read_at` is the time of the reading on the
    /// receiver's clock, in seconds since the Unix epoch.
    pub fn from_message(message: &wire::EngineReading, read_at: f64) -> Self {
        let health = match message.health() {
            Health::Ready => EngineHealth::Ready,
            Health::Unreachable => EngineHealth::Unreachable,
            Health::Hanging => EngineHealth::Hanging,
            Health::Unhealthy => EngineHealth::Unhealthy,
            Health::Asleep => EngineHealth::Asleep,
            Health::Paused => EngineHealth::Paused,
        };
        let metrics = Metrics {
            ranks: message.ranks.iter().map(|rank| (rank.rank, rank_metrics(rank))).collect(),
            started_at: message.uptime_ms.map(|uptime_ms| (read_at - uptime_ms as f64 / 1_000.0).max(0.0)),
            loaded_models: None,
        };
        Self { health, metrics: (!metrics.ranks.is_empty()).then(|| Arc::new(metrics)) }
    }
}

fn rank_message(rank: u32, metrics: &RankMetrics) -> RankReading {
    let count = |value: Option<f64>| value.map(|value| value as u32);
    let total = |value: Option<f64>| value.map(|value| value as u64);
    RankReading {
        rank,
        running_requests: count(metrics.running),
        waiting_requests: count(metrics.waiting),
        blocked_requests: count(metrics.pulls.blocked_requests),
        waits_for_decoders: metrics.waits_for_decoders,
        kv_usage: metrics.kv_usage,
        kv_capacity_tokens: total(metrics.capacity_tokens),
        max_running_requests: metrics.max_running,
        max_running_adapters: metrics.adapter_places,
        hit_rate: metrics.hit_rate,
        queried_tokens: metrics.queries() as u64,
        hit_tokens: metrics.hit_tokens as u64,
        second_tier_hit_tokens: metrics.second_tier_hit_tokens as u64,
        computed_tokens: metrics.computed_tokens() as u64,
        generated_tokens: total(metrics.generated_tokens),
        steps: total(metrics.steps),
        work_counter: total(metrics.work_counter),
        work_marker: total(metrics.work_marker),
    }
}

fn rank_metrics(message: &RankReading) -> RankMetrics {
    let count = |value: Option<u32>| requests(value?.into());
    let total = |value: Option<u64>| value.map(|value| value as f64);
    let share = |value: Option<f64>| value.filter(|value| value.is_finite()).map(|value| value.clamp(0.0, 1.0));
    RankMetrics {
        running: count(message.running_requests),
        waiting: count(message.waiting_requests),
        pulls: PullMetrics { blocked_requests: count(message.blocked_requests), ..PullMetrics::default() },
        waits_for_decoders: message.waits_for_decoders,
        kv_usage: share(message.kv_usage),
        capacity_tokens: total(message.kv_capacity_tokens),
        max_running: message.max_running_requests.filter(|limit| *limit > 0),
        adapter_places: message.max_running_adapters.filter(|limit| *limit > 0),
        hit_rate: share(message.hit_rate),
        query_tokens: message.queried_tokens as f64,
        hit_tokens: message.hit_tokens as f64,
        second_tier_hit_tokens: message.second_tier_hit_tokens as f64,
        uncached_tokens: Some(message.computed_tokens as f64),
        generated_tokens: total(message.generated_tokens),
        steps: total(message.steps),
        work_counter: total(message.work_counter),
        work_marker: total(message.work_marker),
        ..RankMetrics::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Kind, Pages};

    const PAGE: &str = r#"
process_start_time_seconds 900
vllm:num_requests_running{engine="2"} 3
vllm:num_requests_waiting{engine="2"} 1
vllm:kv_cache_usage_perc{engine="2"} 0.25
vllm:prefix_cache_queries_total{engine="2"} 1000
vllm:prefix_cache_hits_total{engine="2"} 250
vllm:generation_tokens_total{engine="2"} 77
vllm:iteration_tokens_total_count{engine="2"} 30
vllm:cache_config_info{block_size="16",engine="2",kv_cache_size_tokens="2080"} 1
vllm:num_requests_running{engine="3"} 0
"#;

    #[test]
    fn a_heartbeat_carries_what_the_router_reads_whatever_the_clocks_say() {
        let metrics = Kind::Vllm.load(&Pages::repeated(Kind::Vllm.profile().load_pages, PAGE)).unwrap();
        let sent = EngineReading { health: EngineHealth::Paused, metrics: Some(Arc::new(metrics)) };
        let received = EngineReading::from_message(&sent.to_message(1_000.0), 5_000.0);
        assert_eq!(received.health, EngineHealth::Paused);
        let metrics = received.metrics.unwrap();
        assert_eq!((metrics.started_at, metrics.ranks.len()), (Some(4_900.0), 2));
        let rank = &metrics.ranks[&2];
        assert_eq!([rank.running, rank.waiting, rank.kv_usage], [3.0, 1.0, 0.25].map(Some));
        assert_eq!([rank.generated_tokens, rank.work_counter, rank.steps], [77.0, 77.0, 30.0].map(Some));
        assert_eq!((rank.queries(), rank.computed_tokens(), rank.capacity_tokens), (1_000.0, 750.0, Some(2_080.0)));
        assert_eq!(metrics.ranks[&3].generated_tokens, None);
    }

    #[test]
    fn implausible_values_are_limited() {
        let rank = RankReading {
            running_requests: Some(u32::MAX),
            kv_usage: Some(f64::NAN),
            hit_rate: Some(7.0),
            max_running_requests: Some(0),
            ..RankReading::default()
        };
        let message = wire::EngineReading { uptime_ms: Some(u64::MAX), ranks: vec![rank], ..Default::default() };
        let metrics = EngineReading::from_message(&message, 1.0).metrics.unwrap();
        let rank = &metrics.ranks[&0];
        assert_eq!((rank.running, rank.kv_usage, rank.hit_rate, rank.max_running), (Some(1e6), None, Some(1.0), None));
        assert_eq!(metrics.started_at, Some(0.0));
    }
}
