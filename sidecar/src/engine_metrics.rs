//! Load and cache statistics from the metrics page of an engine.

use prefixd_net::metrics_text::{Sample, samples};
use prefixd_proto::inferencecache::ReplicaStats;
use std::collections::BTreeMap;

/// Part of the hits and queries that is kept in each second when the hit rate is computed.
const KEPT_PER_SECOND: f64 = 0.98;
/// Used part of the KV cache at which pressure begins.
const KV_USAGE_FREE: f32 = 0.8;

/// Metrics page of an engine.
#[derive(Debug, Default, PartialEq)]
pub struct Metrics {
    /// Values of each data-parallel rank.
    pub ranks: BTreeMap<u32, RankMetrics>,
    /// Start of the process in seconds since the Unix epoch.
    pub started_at: Option<f64>,
}

/// Metrics of one data-parallel rank. Counters begin at the engine's start.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RankMetrics {
    running: Option<f64>,
    waiting: Option<f64>,
    kv_usage: Option<f64>,
    hit_rate: Option<f64>,
    prompt_tokens: f64,
    query_tokens: f64,
    hit_tokens: f64,
    second_tier_query_tokens: f64,
    second_tier_hit_tokens: f64,
    /// Size of the KV cache.
    capacity_tokens: Option<f64>,
    /// Size of a block of the KV cache; 0 if it isn't on the page.
    pub block_tokens: u32,
    /// True if the engine says that it doesn't reuse prefixes.
    pub is_prefix_caching_off: bool,
}

/// Data-parallel rank that a sample belongs to.
fn rank_of(sample: &Sample<'_>) -> u32 {
    let rank = sample.label("engine").or_else(|| sample.label("dp_rank"));
    rank.and_then(|rank| rank.parse().ok()).unwrap_or(0)
}

impl Metrics {
    /// Reads a metrics page. Returns `None` if it has no metrics of a known engine.
    pub fn parse(page: &str) -> Option<Self> {
        let mut metrics = Self::default();
        let is_known =
            |name: &str| ["vllm:", "sglang:", "trtllm_", "process_start"].iter().any(|prefix| name.starts_with(prefix));
        for sample in samples(page).filter(|sample| is_known(sample.name)) {
            if sample.name == "process_start_time_seconds" {
                metrics.started_at = Some(sample.value);
                continue;
            }
            let mut rank = RankMetrics::default();
            let existing = metrics.ranks.get_mut(&rank_of(&sample));
            let is_new = existing.is_none();
            let target = existing.unwrap_or(&mut rank);
            if target.add(&sample) && is_new {
                metrics.ranks.insert(rank_of(&sample), rank);
            }
        }
        (!metrics.ranks.is_empty()).then_some(metrics)
    }
}

impl RankMetrics {
    /// Takes the value of a line. Returns false if the line is not needed.
    fn add(&mut self, sample: &Sample<'_>) -> bool {
        let value = sample.value;
        let (_, name) = sample.name.split_once(':').unwrap_or(("", sample.name));
        match name {
            "num_requests_running" | "num_running_reqs" | "trtllm_num_requests_running" => self.running = Some(value),
            "num_requests_waiting" | "num_queue_reqs" | "trtllm_num_requests_waiting" => self.waiting = Some(value),
            "kv_cache_usage_perc" | "gpu_cache_usage_perc" | "token_usage" | "trtllm_kv_cache_utilization" => {
                self.kv_usage = Some(value);
            }
            "cache_hit_rate" => self.hit_rate = Some(value),
            "prompt_tokens_total" => self.prompt_tokens = value,
            "prefix_cache_queries_total" | "gpu_prefix_cache_queries_total" => self.query_tokens = value,
            "prefix_cache_hits_total" | "gpu_prefix_cache_hits_total" => self.hit_tokens = value,
            "external_prefix_cache_queries_total" => self.second_tier_query_tokens = value,
            "external_prefix_cache_hits_total" => self.second_tier_hit_tokens = value,
            // SGLang counts hits only: what the GPU didn't have was looked for in the second tier.
            "cached_tokens_total" if sample.has_label("cache_source", "device") => self.hit_tokens += value,
            "cached_tokens_total" => self.second_tier_hit_tokens += value,
            "max_total_num_tokens" => self.capacity_tokens = Some(value),
            "page_size" => self.block_tokens = value as u32,
            "cache_config_info" => {
                let number = |name| sample.label(name).and_then(|text| text.parse::<u32>().ok());
                self.block_tokens = number("block_size").unwrap_or(0);
                self.capacity_tokens = number("kv_cache_size_tokens").map(f64::from);
                self.is_prefix_caching_off = sample.has_label("enable_prefix_caching", "False");
            }
            _ => return false,
        }
        true
    }

    fn second_tier_queries(&self) -> f64 {
        if self.second_tier_query_tokens > 0.0 || self.second_tier_hit_tokens == 0.0 {
            return self.second_tier_query_tokens;
        }
        (self.prompt_tokens - self.hit_tokens).max(self.second_tier_hit_tokens)
    }

    /// Prompt tokens that were looked for in the cache.
    fn queries(&self) -> f64 {
        if self.query_tokens > 0.0 { self.query_tokens } else { self.prompt_tokens }
    }
}

/// Computes the statistics of a replica from its metrics, which are read once a second.
#[derive(Debug, Default)]
pub struct StatsTracker {
    last: RankMetrics,
    queries: f64,
    hits: f64,
    prefilled: f64,
    seconds: f64,
}

impl StatsTracker {
    /// Takes the values of a new page, `seconds` after the last one.
    pub fn update(&mut self, metrics: &RankMetrics, seconds: f64) -> ReplicaStats {
        // A counter that falls began at 0 again.
        let rise = |now: f64, before: f64| if now >= before { now - before } else { now };
        let kept = KEPT_PER_SECOND.powf(seconds);
        let (queries, hits) =
            (rise(metrics.queries(), self.last.queries()), rise(metrics.hit_tokens, self.last.hit_tokens));
        self.queries = self.queries * kept + queries;
        self.hits = self.hits * kept + hits;
        self.prefilled = self.prefilled * kept + (queries - hits).max(0.0);
        self.seconds = self.seconds * kept + seconds;
        self.last = metrics.clone();
        let measured = if self.queries > 0.0 { self.hits / self.queries } else { 0.0 };
        let count = |value: Option<f64>| value.map(|value| value as u32);
        ReplicaStats {
            hit_rate: metrics.hit_rate.unwrap_or(measured).clamp(0.0, 1.0) as f32,
            pressure: pressure(metrics),
            t2_hit_tokens: metrics.second_tier_hit_tokens as i64,
            t2_query_tokens: metrics.second_tier_queries() as i64,
            running_requests: count(metrics.running),
            waiting_requests: count(metrics.waiting),
            kv_usage: metrics.kv_usage.map(|usage| usage as f32),
            kv_capacity_tokens: metrics.capacity_tokens.map(|tokens| tokens as u64),
            ..Default::default()
        }
    }

    /// Prompt tokens that the engine computes in a second, because they are not cached.
    pub fn prefill_rate(&self) -> f64 {
        if self.seconds > 0.0 { self.prefilled / self.seconds } else { 0.0 }
    }
}

/// Load from 0 to 1: the larger one of the part of requests that wait, and the part of the last fifth of the KV cache that is
/// used.
fn pressure(metrics: &RankMetrics) -> f32 {
    let (running, waiting) = (metrics.running.unwrap_or(0.0), metrics.waiting.unwrap_or(0.0));
    let queue = if waiting > 0.0 { waiting / (running + waiting) } else { 0.0 };
    let usage = metrics.kv_usage.unwrap_or(0.0) as f32;
    let memory = (usage - KV_USAGE_FREE) / (1.0 - KV_USAGE_FREE);
    (queue as f32).max(memory).clamp(0.0, 1.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const VLLM: &str = r#"
# TYPE process_start_time_seconds gauge
process_start_time_seconds 1.79750001184e+09
vllm:num_requests_running{engine="0",model_name="tiny"} 3.0
vllm:num_requests_running{engine="1",model_name="tiny"} 0.0
vllm:num_requests_waiting{engine="0",model_name="tiny"} 1.0
vllm:kv_cache_usage_perc{engine="0",model_name="tiny"} 0.9
vllm:prefix_cache_queries_total{engine="0",model_name="tiny"} 1000.0
vllm:prefix_cache_hits_total{engine="0",model_name="tiny"} 250.0
vllm:external_prefix_cache_queries_total{engine="0",model_name="tiny"} 40.0
vllm:external_prefix_cache_hits_total{engine="0",model_name="tiny"} 10.0
vllm:prompt_tokens_total{engine="0",model_name="tiny"} 1000.0
vllm:cache_config_info{_block_size_resolved="True",block_size="32",engine="0",kv_cache_size_tokens="2080"} 1.0
"#;

    const SGLANG: &str = r#"
sglang:num_running_reqs{model_name="m",tp_rank="0"} 0.0
sglang:num_queue_reqs{model_name="m",tp_rank="0"} 0.0
sglang:token_usage{model_name="m",tp_rank="0"} 0.5
sglang:prompt_tokens_total{model_name="m",tp_rank="0"} 100.0
sglang:cached_tokens_total{model_name="m",cache_source="device"} 60.0
sglang:cached_tokens_total{model_name="m",cache_source="host"} 10.0
sglang:page_size{model_name="m"} 16.0
"#;

    #[test]
    fn computes_the_statistics_of_vllm() {
        let metrics = Metrics::parse(VLLM).unwrap();
        assert_eq!((metrics.ranks.len(), metrics.started_at), (2, Some(1_797_500_011.84)));
        let rank = &metrics.ranks[&0];
        assert_eq!((rank.block_tokens, rank.is_prefix_caching_off), (32, false));
        let off =
            Metrics::parse("vllm:cache_config_info{block_size=\"16\",enable_prefix_caching=\"False\"} 1.0").unwrap();
        assert!(off.ranks[&0].is_prefix_caching_off);
        let mut tracker = StatsTracker::default();
        let stats = tracker.update(rank, 1.0);
        assert_eq!((stats.running_requests, stats.waiting_requests), (Some(3), Some(1)));
        assert_eq!((stats.t2_hit_tokens, stats.t2_query_tokens, stats.kv_capacity_tokens), (10, 40, Some(2080)));
        assert_eq!((stats.hit_rate, stats.kv_usage), (0.25, Some(0.9)));
        // A quarter of the requests waits, and half of the last fifth of the cache is used.
        assert!((stats.pressure - 0.5).abs() < 1e-6);
        assert_eq!(tracker.prefill_rate(), 750.0);
        // Later values count more.
        let later = RankMetrics { query_tokens: 2000.0, hit_tokens: 1250.0, ..rank.clone() };
        assert!(tracker.update(&later, 60.0).hit_rate > 0.7);
    }

    #[test]
    fn a_page_of_another_program_has_no_metrics() {
        assert_eq!(Metrics::parse("# nothing\npython_info{version=\"3\"} 1.0\n"), None);
        assert_eq!(Metrics::parse("vllm:num_requests_running{engine=\"0\"} 0.0\n").unwrap().ranks.len(), 1);
    }

    #[test]
    fn computes_the_statistics_of_sglang() {
        let metrics = Metrics::parse(SGLANG).unwrap();
        let stats = StatsTracker::default().update(&metrics.ranks[&0], 1.0);
        assert_eq!((stats.hit_rate, stats.pressure), (0.6, 0.0));
        assert_eq!((stats.t2_hit_tokens, stats.t2_query_tokens), (10, 40));
        assert_eq!(metrics.ranks[&0].block_tokens, 16);
    }
}
