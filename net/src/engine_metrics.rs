//! Reads the metrics pages of vLLM, SGLang and TensorRT-LLM.

use crate::metrics_text::{Sample, samples};
use std::collections::BTreeMap;

/// Most data-parallel ranks of an engine.
pub const MAX_RANKS: usize = 256;
/// Largest value of a sample. Larger and negative values are ignored, as is NaN.
const MAX_VALUE: f64 = 1e18;
/// Most running or waiting requests that count for a rank.
const MAX_REQUESTS: f64 = 1e6;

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
    /// Requests that the engine works on.
    pub running: Option<f64>,
    /// Requests in its queue.
    pub waiting: Option<f64>,
    /// Used part of the KV cache, from 0 to 1.
    pub kv_usage: Option<f64>,
    /// Hit rate of the prefix cache, if the engine computes one.
    pub hit_rate: Option<f64>,
    /// Prompt tokens that were found in the first tier.
    pub hit_tokens: f64,
    /// Prompt tokens that were found in the second tier.
    pub second_tier_hit_tokens: f64,
    /// Tokens that the engine has generated, if it counts them.
    pub generated_tokens: Option<f64>,
    prompt_tokens: f64,
    query_tokens: f64,
    second_tier_query_tokens: f64,
    /// Size of the KV cache in tokens.
    pub capacity_tokens: Option<f64>,
    is_asleep: bool,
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
    /// Reads a metrics page. Returns `None` if it has no metrics of a known engine, or more than [`MAX_RANKS`] ranks.
    pub fn parse(page: &str) -> Option<Self> {
        let mut metrics = Self::default();
        let is_known =
            |name: &str| ["vllm:", "sglang:", "trtllm_", "process_start"].iter().any(|prefix| name.starts_with(prefix));
        for sample in samples(page).filter(|sample| is_known(sample.name)) {
            if !(0.0..=MAX_VALUE).contains(&sample.value) {
                continue;
            }
            if sample.name == "process_start_time_seconds" {
                metrics.started_at = Some(sample.value);
                continue;
            }
            let mut rank = RankMetrics::default();
            let existing = metrics.ranks.get_mut(&rank_of(&sample));
            let is_new = existing.is_none();
            let target = existing.unwrap_or(&mut rank);
            if target.add(&sample) && is_new {
                if metrics.ranks.len() == MAX_RANKS {
                    return None;
                }
                metrics.ranks.insert(rank_of(&sample), rank);
            }
        }
        (!metrics.ranks.is_empty()).then_some(metrics)
    }

    /// True if the engine was put to sleep. vLLM's `/health` doesn't show that.
    pub fn is_asleep(&self) -> bool {
        self.ranks.values().any(|rank| rank.is_asleep)
    }
}

impl RankMetrics {
    /// Takes the value of a line. Returns false if the line is not needed.
    fn add(&mut self, sample: &Sample<'_>) -> bool {
        let value = sample.value;
        let (_, name) = sample.name.split_once(':').unwrap_or(("", sample.name));
        match name {
            "num_requests_running" | "num_running_reqs" | "trtllm_num_requests_running" => {
                self.running = Some(value.min(MAX_REQUESTS))
            }
            "num_requests_waiting" | "num_queue_reqs" | "trtllm_num_requests_waiting" => {
                self.waiting = Some(value.min(MAX_REQUESTS))
            }
            "kv_cache_usage_perc" | "gpu_cache_usage_perc" | "token_usage" | "trtllm_kv_cache_utilization" => {
                self.kv_usage = Some(value.min(1.0));
            }
            "cache_hit_rate" => self.hit_rate = Some(value),
            "generation_tokens_total" => *self.generated_tokens.get_or_insert(0.0) += value,
            "prompt_tokens_total" => self.prompt_tokens += value,
            "prefix_cache_queries_total" | "gpu_prefix_cache_queries_total" => self.query_tokens = value,
            "prefix_cache_hits_total" | "gpu_prefix_cache_hits_total" => self.hit_tokens = value,
            "external_prefix_cache_queries_total" => self.second_tier_query_tokens = value,
            "external_prefix_cache_hits_total" => self.second_tier_hit_tokens = value,
            // SGLang counts hits only: what the GPU didn't have was looked for in the second tier.
            "cached_tokens_total" if sample.has_label("cache_source", "device") => self.hit_tokens += value,
            "cached_tokens_total" => self.second_tier_hit_tokens += value,
            "engine_sleep_state" => self.is_asleep |= sample.has_label("sleep_state", "awake") && value == 0.0,
            "max_total_num_tokens" => self.capacity_tokens = Some(value),
            "page_size" => self.block_tokens = value as u32,
            "cache_config_info" => {
                let number = |name| sample.label(name).and_then(|text| text.parse::<u32>().ok());
                self.block_tokens = number("effective_attention_block_size").or(number("block_size")).unwrap_or(0);
                self.capacity_tokens = number("kv_cache_size_tokens").map(f64::from);
                self.is_prefix_caching_off = sample.has_label("enable_prefix_caching", "False");
            }
            _ => return false,
        }
        true
    }

    /// Prompt tokens that were looked for in the second tier.
    pub fn second_tier_queries(&self) -> f64 {
        if self.second_tier_query_tokens > 0.0 || self.second_tier_hit_tokens == 0.0 {
            return self.second_tier_query_tokens;
        }
        (self.prompt_tokens - self.hit_tokens).max(self.second_tier_hit_tokens)
    }

    /// Prompt tokens that were looked for in the cache.
    pub fn queries(&self) -> f64 {
        if self.query_tokens > 0.0 { self.query_tokens } else { self.prompt_tokens }
    }
}
