//! Load and cache statistics from the metrics page of an engine.

use prefixd_kinds::metrics::RankMetrics;
use prefixd_kinds::reading::EngineReading;
use prefixd_proto::engine::{self as wire, CacheCounters};
use prefixd_proto::inferencecache::ReplicaStats;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

/// Factor by which the sums of a [`StatsTracker`] decay each second.
const KEPT_PER_SECOND: f64 = 0.98;
/// Used fraction of the KV cache at which pressure begins.
const KV_PRESSURE_THRESHOLD: f32 = 0.8;
/// Highest pressure. With a pressure of 1, an engine's score would be 0, and lookups would omit its cache.
const MAX_PRESSURE: f32 = 0.9;

/// What the heartbeats of a replica take from the latest reading of its engine.
#[derive(Clone, Debug, Default)]
pub struct Measurements {
    /// `None` if the reading has no metrics of the replica.
    pub stats: Option<EngineStats>,
    /// Set for one replica of the engine.
    pub reading: Option<NumberedReading>,
}

/// A reading, as heartbeats repeat it until the next one.
#[derive(Clone, Debug)]
pub struct NumberedReading {
    /// Differs from the numbers of earlier readings.
    pub number: u64,
    /// When the reading was taken.
    pub read_at: Instant,
    /// The engine's health and metrics.
    pub reading: EngineReading,
}

impl NumberedReading {
    /// Returns the message for a heartbeat that is sent now.
    pub fn message(&self) -> wire::EngineReading {
        let age = self.read_at.elapsed();
        let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        let message = self.reading.to_message(unix_seconds() - age.as_secs_f64());
        wire::EngineReading { number: self.number, age_ms, ..message }
    }
}

fn unix_seconds() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}

/// What a heartbeat takes from the metrics of a replica.
#[derive(Clone, Debug)]
pub struct EngineStats {
    /// Load and recent hit rate.
    pub stats: ReplicaStats,
    /// Totals since the engine's start; `None` for a decode engine, whose prompts its prefill engines have counted.
    pub counters: Option<CacheCounters>,
}

impl EngineStats {
    /// Sets the age of the counters from the start of the engine's process, in seconds since the Unix epoch, and
    /// the time for which they have been read.
    pub fn with_ages(mut self, started_at: Option<f64>, read_for: std::time::Duration) -> Self {
        let now = unix_seconds();
        if let Some(counters) = &mut self.counters {
            counters.age_ms = started_at.filter(|at| *at <= now).map(|at| ((now - at) * 1_000.0) as u64);
            counters.producer_age_ms = u64::try_from(read_for.as_millis()).ok();
        }
        self
    }
}

/// Computes the statistics of a replica from its metrics, which are read once a second.
#[derive(Debug, Default)]
pub struct StatsTracker {
    last: RankMetrics,
    /// Decaying sum of the tokens that were looked up in the prefix cache.
    queries: f64,
    /// Decaying sum of the tokens that were found.
    hits: f64,
    /// Decaying sum of the tokens that were computed.
    prefilled: f64,
    /// Decaying sum of the elapsed time.
    seconds: f64,
}

impl StatsTracker {
    /// Adds a reading that was taken `seconds` after the previous one, and returns the current statistics.
    pub fn update(&mut self, metrics: &RankMetrics, seconds: f64) -> EngineStats {
        // A counter that has decreased was reset to 0.
        let rise = |now: f64, before: f64| if now >= before { now - before } else { now };
        let kept = KEPT_PER_SECOND.powf(seconds);
        let queries = rise(metrics.queries(), self.last.queries());
        let hits = rise(metrics.hit_tokens, self.last.hit_tokens);
        self.queries = self.queries * kept + queries;
        self.hits = self.hits * kept + hits;
        self.prefilled = self.prefilled * kept + (queries - hits).max(0.0);
        self.seconds = self.seconds * kept + seconds;
        self.last = metrics.clone();
        let measured = if self.queries > 0.0 { self.hits / self.queries } else { 0.0 };
        let count = |value: Option<f64>| value.map(|value| value as u32);
        let stats = ReplicaStats {
            hit_rate: metrics.hit_rate.unwrap_or(measured).clamp(0.0, 1.0) as f32,
            pressure: pressure(metrics),
            t2_hit_tokens: metrics.second_tier_hit_tokens as i64,
            t2_query_tokens: metrics.second_tier_queries() as i64,
            running_requests: count(metrics.running),
            waiting_requests: count(metrics.waiting),
            kv_usage: metrics.kv_usage.map(|usage| usage as f32),
            kv_capacity_tokens: metrics.capacity_tokens.map(|tokens| tokens as u64),
            ..Default::default()
        };
        EngineStats { stats, counters: counters(metrics) }
    }

    /// Prompt tokens that the engine computes in a second, because they are not cached.
    pub fn prefill_rate(&self) -> f64 {
        if self.seconds > 0.0 { self.prefilled / self.seconds } else { 0.0 }
    }
}

/// Returns the totals of an engine, unless most of the tokens that it lacks come from prefill engines.
fn counters(metrics: &RankMetrics) -> Option<CacheCounters> {
    let transferred = metrics.transferred_tokens();
    if transferred > (metrics.queries() - metrics.hit_tokens).max(0.0) / 2.0 {
        return None;
    }
    Some(CacheCounters {
        queried_tokens: (metrics.queries() - transferred) as u64,
        found_tokens: (metrics.hit_tokens + metrics.second_tier_hit_tokens - transferred) as u64,
        unreported_tokens: metrics.external_hit_tokens() as u64,
        ..CacheCounters::default()
    })
}

/// Returns the load from 0 to [`MAX_PRESSURE`]. It is the fraction of requests that wait, counting the request that is
/// looked up as running. If the used fraction of the KV cache above [`KV_PRESSURE_THRESHOLD`] is larger, it is that.
fn pressure(metrics: &RankMetrics) -> f32 {
    let running = metrics.running.unwrap_or(0.0);
    let waiting = metrics.waiting.unwrap_or(0.0);
    let queue = if waiting > 0.0 { waiting / (running + waiting + 1.0) } else { 0.0 };
    let usage = metrics.kv_usage.unwrap_or(0.0) as f32;
    let memory = (usage - KV_PRESSURE_THRESHOLD) / (1.0 - KV_PRESSURE_THRESHOLD);
    (queue as f32).max(memory).clamp(0.0, MAX_PRESSURE)
}

#[cfg(test)]
mod tests {
    use super::*;
    use prefixd_kinds::metrics::Metrics;
    use prefixd_kinds::{Kind, Pages};

    fn parse(kind: Kind, page: &str) -> Option<Metrics> {
        kind.load(&Pages::repeated(kind.profile().load_pages, page))
    }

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
sglang:cache_hit_rate{model_name="m"} 0.0
sglang:page_size{model_name="m"} 16.0
"#;

    #[test]
    fn computes_the_statistics_of_vllm() {
        let metrics = parse(Kind::Vllm, VLLM).unwrap();
        assert_eq!((metrics.ranks.len(), metrics.started_at), (2, Some(1_797_500_011.84)));
        let rank = &metrics.ranks[&0];
        assert_eq!((rank.block_tokens, rank.is_prefix_caching_off), (32, false));
        let off =
            parse(Kind::Vllm, "vllm:cache_config_info{block_size=\"16\",enable_prefix_caching=\"False\"} 1.0").unwrap();
        assert!(off.ranks[&0].is_prefix_caching_off);
        let mut tracker = StatsTracker::default();
        let EngineStats { stats, counters } = tracker.update(rank, 1.0);
        assert_eq!(
            counters,
            Some(CacheCounters {
                queried_tokens: 1_000,
                found_tokens: 260,
                unreported_tokens: 10,
                ..Default::default()
            })
        );
        assert_eq!((stats.running_requests, stats.waiting_requests), (Some(3), Some(1)));
        assert_eq!((stats.t2_hit_tokens, stats.t2_query_tokens, stats.kv_capacity_tokens), (10, 40, Some(2080)));
        assert_eq!((stats.hit_rate, stats.kv_usage), (0.25, Some(0.9)));
        // Half of the last fifth of the cache is used.
        assert!((stats.pressure - 0.5).abs() < 1e-6);
        assert_eq!(tracker.prefill_rate(), 750.0);
        // Later values count more.
        let later = parse(Kind::Vllm, &VLLM.replace("1000.0", "2000.0").replace("250.0", "1250.0")).unwrap();
        assert!(tracker.update(&later.ranks[&0], 60.0).stats.hit_rate > 0.7);
    }

    #[test]
    fn a_page_of_another_program_has_no_metrics() {
        assert_eq!(parse(Kind::Vllm, "# nothing\npython_info{version=\"3\"} 1.0\n"), None);
        assert_eq!(parse(Kind::Vllm, "vllm:num_requests_running{engine=\"0\"} 0.0\n").unwrap().ranks.len(), 1);
    }

    #[test]
    fn computes_the_statistics_of_sglang() {
        let metrics = parse(Kind::Sglang, SGLANG).unwrap();
        let stats = StatsTracker::default().update(&metrics.ranks[&0], 1.0).stats;
        assert_eq!((stats.hit_rate, stats.pressure), (0.6, 0.0));
        assert_eq!((stats.t2_hit_tokens, stats.t2_query_tokens), (10, 40));
        assert_eq!(metrics.ranks[&0].block_tokens, 16);
    }

    #[test]
    fn hits_in_a_shared_store_are_marked_and_transfers_are_no_hits() {
        let counters_of = |kind, page: String| counters(&parse(kind, &page).unwrap().ranks[&0]);
        let with_store = format!("{SGLANG}sglang:cached_tokens_total{{cache_source=\"storage\"}} 20.0\n");
        let expected =
            CacheCounters { queried_tokens: 100, found_tokens: 90, unreported_tokens: 20, ..Default::default() };
        assert_eq!(counters_of(Kind::Sglang, with_store), Some(expected));

        let with_transfers = |tokens: u32| {
            let hits = format!("vllm:external_prefix_cache_hits_total{{engine=\"0\"}} {tokens}");
            format!("{VLLM}{hits}\nvllm:prompt_tokens_cached_by_source_total{{engine=\"0\",source=\"p2p\"}} {tokens}\n")
        };
        let expected =
            CacheCounters { queried_tokens: 900, found_tokens: 250, unreported_tokens: 0, ..Default::default() };
        assert_eq!(counters_of(Kind::Vllm, with_transfers(100)), Some(expected));
        assert_eq!(counters_of(Kind::Vllm, with_transfers(740)), None);
    }

    #[test]
    fn no_load_hides_the_cache_of_an_engine() {
        for (waiting, kv_usage, expected) in [(1.0, 0.0, 0.5), (1e9, 0.0, 0.9), (0.0, 1.0, 0.9)] {
            let mut metrics = RankMetrics::default();
            metrics.waiting = Some(waiting);
            metrics.kv_usage = Some(kv_usage);
            assert_eq!(pressure(&metrics), expected);
        }
    }
}
