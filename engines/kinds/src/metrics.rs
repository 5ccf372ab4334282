//! The load of an engine, in the same form for all kinds.

use prefixd_net::metrics_text::{Sample, samples};
use std::collections::BTreeMap;

/// Most data-parallel ranks of an engine.
pub const MAX_RANKS: usize = 256;
/// Largest value of a sample. Larger and negative values are ignored, as is NaN.
const MAX_VALUE: f64 = 1e18;
/// Cap on the running or waiting requests that a rank can report.
const MAX_REQUESTS: f64 = 1e6;

/// Metrics of an engine.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Metrics {
    /// Values of each data-parallel rank.
    pub ranks: BTreeMap<u32, RankMetrics>,
    /// Start of the process in seconds since the Unix epoch.
    pub started_at: Option<f64>,
    /// The models in memory, if the engine loads models on demand.
    pub loaded_models: Option<Vec<String>>,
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
    /// Recent hit rate of the prefix cache, if it can't be computed from the counters.
    pub hit_rate: Option<f64>,
    /// Prompt tokens that were found in the first tier.
    pub hit_tokens: f64,
    /// Prompt tokens that were found in the second tier.
    pub second_tier_hit_tokens: f64,
    /// The part of `second_tier_hit_tokens` from the engine's own host memory; `None` if the metrics don't tell.
    pub host_hit_tokens: Option<f64>,
    /// A counter of tokens or steps that rises whenever the engine computes.
    pub work_counter: Option<f64>,
    /// A value that changes only if the engine computes, but not with all of its work.
    pub work_marker: Option<f64>,
    /// Requests that can run at once, if that number is small.
    pub slots: Option<u32>,
    /// Requests that can run at once, if the engine shares its memory among them and reports the limit.
    pub max_running: Option<u32>,
    /// True if the rank has requests, and all of them wait for room on their decode engines.
    pub waits_for_decoders: bool,
    /// Adapters that can run at once.
    pub adapter_places: Option<u32>,
    /// Tokens of the context that all slots share.
    pub shared_context_tokens: Option<u32>,
    /// Steps of the scheduler.
    pub steps: Option<f64>,
    /// Tokens of answers, if they are counted as they are generated.
    pub generated_tokens: Option<f64>,
    pub(crate) uncached_tokens: Option<f64>,
    pub(crate) prompt_tokens: f64,
    pub(crate) query_tokens: f64,
    pub(crate) second_tier_query_tokens: f64,
    /// Size of the KV cache in tokens.
    pub capacity_tokens: Option<f64>,
    pub(crate) is_asleep: bool,
    /// Size of a block of the KV cache; 0 if it isn't on the page.
    pub block_tokens: u32,
    /// True if the engine reports that prefix caching is disabled.
    pub is_prefix_caching_off: bool,
    /// True if the engine keeps copies of blocks in its own host memory.
    pub has_host_tier: bool,
    /// Its pulls from peers.
    pub pulls: PullMetrics,
}

/// A rank's metrics for pulls from peers.
#[derive(Copy, Clone, Debug, Default, PartialEq)]
pub struct PullMetrics {
    /// True if it can pull blocks, and serves its own.
    pub has_peer_tier: bool,
    /// Waiting requests that wait for something other than their turn, such as a pull.
    pub blocked_requests: Option<f64>,
    /// Prompt tokens that the rank has pulled.
    pub tokens: f64,
    /// Time that its requests have waited for blocks from any offload tier.
    pub seconds: f64,
}

/// How the Prometheus page of a kind is read.
pub(crate) struct Exposition {
    /// The common prefix of the metric names.
    pub(crate) prefix: &'static str,
    /// Label with the data-parallel rank.
    pub(crate) rank_label: &'static str,
    /// Records a sample, given its name without the prefix. Returns false if the sample isn't needed.
    pub(crate) add: fn(&mut RankMetrics, &str, &Sample<'_>) -> bool,
}

impl Exposition {
    /// Reads a page. Returns `None` if it has no needed metric, or more than [`MAX_RANKS`] ranks.
    pub(crate) fn parse(&self, page: &[u8]) -> Option<Metrics> {
        let mut metrics = Metrics::default();
        let text = String::from_utf8_lossy(page);
        // The buckets of histograms are most of a page.
        let lines =
            text.lines().filter(|line| !line.split_once('{').is_some_and(|(name, _)| name.ends_with("_bucket")));
        for sample in lines.flat_map(samples).filter(|sample| (0.0..=MAX_VALUE).contains(&sample.value)) {
            if sample.name == "process_start_time_seconds" {
                metrics.started_at = Some(sample.value);
            }
            let Some(name) = sample.name.strip_prefix(self.prefix) else { continue };
            let number = sample.label(self.rank_label).and_then(|rank| rank.parse().ok()).unwrap_or(0);
            if let Some(rank) = metrics.ranks.get_mut(&number) {
                (self.add)(rank, name, &sample);
                continue;
            }
            let mut rank = RankMetrics::default();
            if (self.add)(&mut rank, name, &sample) {
                metrics.ranks.insert(number, rank);
            }
            if metrics.ranks.len() > MAX_RANKS {
                return None;
            }
        }
        (!metrics.ranks.is_empty()).then_some(metrics)
    }
}

/// A number of requests, limited to what is plausible.
pub(crate) fn requests(count: f64) -> Option<f64> {
    Some(count.min(MAX_REQUESTS))
}

impl Metrics {
    /// True if the engine has reported its request counts.
    pub fn has_load(&self) -> bool {
        self.ranks.values().any(|rank| rank.running.is_some() || rank.waiting.is_some())
    }

    /// True if any rank has computed something since an earlier reading.
    pub(crate) fn has_advanced_since(&self, before: &Self) -> bool {
        let mut ranks = self.ranks.iter();
        ranks.any(|(number, now)| before.ranks.get(number).is_some_and(|before| now.has_advanced_since(before)))
    }

    /// True if the engine was put to sleep. Its health check may not show that.
    pub fn is_asleep(&self) -> bool {
        self.ranks.values().any(|rank| rank.is_asleep)
    }
}

impl RankMetrics {
    /// True if the rank has generated tokens since an earlier reading, or computed a further chunk of a long prompt.
    /// vLLM counts prompt tokens only at the end of a prefill, but allocates the KV cache for each chunk.
    pub fn has_advanced_since(&self, before: &Self) -> bool {
        let has_generated = self.work_counter > before.work_counter || self.work_marker != before.work_marker;
        let has_allocated = self.kv_usage > before.kv_usage && self.running <= before.running;
        // A prefill engine isn't stalled because its decode engines are full.
        has_generated || has_allocated || self.waits_for_decoders
    }

    /// Prompt tokens that were looked for in the second tier.
    pub fn second_tier_queries(&self) -> f64 {
        if self.second_tier_query_tokens > 0.0 || self.second_tier_hit_tokens == 0.0 {
            return self.second_tier_query_tokens;
        }
        (self.prompt_tokens - self.hit_tokens).max(self.second_tier_hit_tokens)
    }

    /// Prompt tokens that have come from prefill engines. The engine counts them as hits of the second tier.
    pub fn transferred_tokens(&self) -> f64 {
        if self.pulls.has_peer_tier { 0.0 } else { self.pulls.tokens.min(self.second_tier_hit_tokens) }
    }

    /// Hits from outside the engine, such as from a peer or a shared store. Its events may not announce such blocks.
    pub fn external_hit_tokens(&self) -> f64 {
        let in_host_tier = if self.has_host_tier { self.second_tier_hit_tokens - self.pulls.tokens } else { 0.0 };
        let in_engine = self.host_hit_tokens.unwrap_or(in_host_tier);
        self.second_tier_hit_tokens - self.transferred_tokens() - in_engine
    }

    /// Prompt tokens that were computed.
    pub fn computed_tokens(&self) -> f64 {
        self.uncached_tokens.unwrap_or(self.queries() - self.hit_tokens - self.second_tier_hit_tokens)
    }

    /// Prompt tokens that were looked for in the cache.
    pub fn queries(&self) -> f64 {
        if self.query_tokens > 0.0 { self.query_tokens } else { self.prompt_tokens }
    }
}
