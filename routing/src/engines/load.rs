//! The load of an engine's data-parallel ranks, read from its metrics. KV events are not required.

use crate::engines::health::Activity;
use crate::engines::pulls::Puller;
use crate::hit_counts::HitCounts;
use crate::pick::{LoadReport, Reading, WorkCounters};
use prefixd_kinds::metrics::{Metrics, RankMetrics};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// Time after which one of several ranks is considered stalled if it has work and shows no progress.
const RANK_SILENCE_US: u64 = 10_000_000;
/// Time after the prefill of a request within which its rank must show progress.
const RANK_PATIENCE_US: u64 = 5_000_000;
/// Time after which a stalled rank gets one request as a trial.
const RANK_TRIAL_US: u64 = 30_000_000;
/// Maximum number of prompt tokens between two readings. More are a fault of the metrics.
const MAX_NEW_TOKENS: f64 = 1e9;
/// Time after which the hits of a transferred prompt are no longer expected, because its request has failed or was
/// cancelled.
const REPEATED_LIMIT_US: u64 = 60_000_000;
/// Prompt tokens over which the hit rate is averaged.
const HIT_RATE_TOKENS: f64 = 200_000.0;

/// Load of one rank; `None` for values that the metrics lack.
#[derive(Copy, Clone, Debug, Default, PartialEq)]
pub struct RankLoad {
    /// Requests that it works on.
    pub running: Option<u32>,
    /// Requests in its queue.
    pub waiting: Option<u32>,
    /// Used part of its KV cache, from 0 to 1.
    pub kv_usage: Option<f32>,
    /// Size of its KV cache in tokens.
    pub capacity_tokens: Option<u64>,
    /// Share of the recent prompt tokens that it found in its cache.
    pub hit_rate: Option<f32>,
    /// Requests that can run at once, if that number is small.
    pub slots: Option<u32>,
}

/// The latest metrics of an engine.
#[derive(Debug, Default)]
pub(super) struct Load {
    ranks: BTreeMap<u32, Rank>,
    /// Cluster time at which they were requested, in microseconds.
    read_us: u64,
    /// Cluster time at which the engine's process started, as far as the metrics show it; otherwise 0.
    pub(super) started_us: u64,
    /// See [`Metrics::loaded_models`].
    pub(super) loaded_models: Option<Vec<String>>,
    /// Cache hits according to the responses that this node has seen.
    pub(super) observed: HitRate,
}

/// Recent prompt tokens that an engine has looked for in its cache, and found.
#[derive(Copy, Clone, Debug, Default)]
pub(super) struct HitRate {
    queried: f64,
    found: f64,
}

impl HitRate {
    pub(super) fn add(&mut self, queried: f64, found: f64) {
        let kept = (HIT_RATE_TOKENS / self.queried).min(1.0);
        self.queried = kept * self.queried + queried;
        self.found = kept * self.found + found;
    }

    /// The rate from 0 to 1; `None` before the first prompt.
    pub(super) fn get(self) -> Option<f32> {
        share(self.found / self.queried)
    }
}

#[derive(Debug, Default)]
struct Rank {
    metrics: RankMetrics,
    hit_rate: HitRate,
    /// Cluster time since which it has had work, and its counters have shown no progress.
    silent_since_us: Option<u64>,
    /// Cluster time by which it must show progress, because it has received a request since its last progress.
    due_us: Option<u64>,
    /// When its counter of work last showed progress, or was first read.
    progress_at: Option<Instant>,
    /// Cache hits that transferred prompts have caused, and that haven't been subtracted from the metrics yet.
    repeated_tokens: f64,
    /// Cluster time of the reading before the latest transfer.
    repeated_us: u64,
    puller: Puller,
}

/// The difference between two readings of the metrics.
#[derive(Default)]
pub(super) struct Change {
    /// `None` if the metrics are not recognized.
    pub(super) activity: Option<Activity>,
    pub(super) cache: HitCounts,
}

impl Load {
    /// Stores new metrics, which were requested at the cluster time `read_us`.
    pub(super) fn record(&mut self, metrics: &Metrics, read_us: u64) -> Change {
        self.record_start(metrics, read_us);
        let mut earlier = std::mem::take(&mut self.ranks);
        self.read_us = read_us;
        self.loaded_models.clone_from(&metrics.loaded_models);
        let mut change = Change::default();
        for (number, now) in metrics.ranks.clone() {
            let mut rank = Rank { hit_rate: HitRate { queried: now.queries(), found: hits(&now) }, ..Rank::default() };
            rank.puller.reading.pulled_tokens = now.pulls.tokens;
            let has_work = now.running > Some(0.0) || now.waiting > Some(0.0);
            let mut has_advanced = false;
            // Counters that fall belong to another process.
            if let Some(before) = earlier.remove(&number).filter(|before| before.metrics.queries() <= now.queries()) {
                let queried = (now.queries() - before.metrics.queries()).min(MAX_NEW_TOKENS);
                let found = (hits(&now) - hits(&before.metrics)).max(0.0).min(queried);
                let repeated = before.repeated_tokens.min(found);
                if read_us < before.repeated_us + REPEATED_LIMIT_US {
                    rank.repeated_tokens = before.repeated_tokens - repeated;
                    rank.repeated_us = before.repeated_us;
                }
                let queried = queried - repeated;
                let found = found - repeated;
                change.cache += HitCounts { queried, found, ..HitCounts::default() };
                rank.puller = before.puller;
                rank.puller.record(&before.metrics, &now, read_us);
                rank.hit_rate = before.hit_rate;
                rank.hit_rate.add(queried, found);
                has_advanced = now.has_advanced_since(&before.metrics);
                if has_work && !has_advanced && now.work_counter.is_some() {
                    rank.silent_since_us = before.silent_since_us.or(Some(read_us));
                }
                rank.progress_at = before.progress_at.filter(|_| !has_advanced);
                rank.due_us = before.due_us.filter(|due_us| !has_advanced && (has_work || read_us < *due_us));
            }
            if now.running.is_some() || now.waiting.is_some() {
                let activity = change.activity.get_or_insert_default();
                activity.has_advanced |= has_advanced;
                activity.counts_tokens |= now.work_counter.is_some();
                activity.has_work |= has_work;
            }
            rank.progress_at = now.work_counter.map(|_| rank.progress_at.unwrap_or_else(Instant::now));
            self.ranks.insert(number, Rank { metrics: now, ..rank });
        }
        if let Some(activity) = &mut change.activity {
            activity.is_stuck = self.ranks.values().all(|rank| rank.silent_since_us.is_some());
        }
        change
    }

    /// Forgets the metrics, which are no longer read.
    pub(super) fn forget_metrics(&mut self) {
        self.ranks.clear();
    }

    /// Updates the start of the process from its stated start time, or from counters that have fallen.
    fn record_start(&mut self, metrics: &Metrics, read_us: u64) {
        let stated_us = metrics.started_at.map_or(0, |seconds| (seconds * 1e6) as u64);
        // The engine's clock may be ahead.
        if stated_us <= read_us {
            self.started_us = self.started_us.max(stated_us);
        }
        for (number, now) in &metrics.ranks {
            if self.ranks.get(number).is_some_and(|before| now.queries() < before.metrics.queries()) {
                self.started_us = read_us;
            }
        }
    }

    /// Excludes the next `tokens` cache hits from the hit rate of a rank, or of the engine's only rank.
    pub(super) fn discount_hits(&mut self, number: Option<u32>, tokens: u64) {
        let read_us = self.read_us;
        if let Some(rank) = self.rank_mut(number) {
            rank.repeated_tokens += tokens as f64;
            rank.repeated_us = read_us;
        }
    }

    /// The pull state of a rank, or of the engine's only rank.
    pub(super) fn puller(&mut self, number: Option<u32>) -> Option<&mut Puller> {
        Some(&mut self.rank_mut(number)?.puller)
    }

    pub(super) fn has_host_tier(&self) -> bool {
        self.ranks.values().any(|rank| rank.metrics.has_host_tier)
    }

    fn rank_mut(&mut self, number: Option<u32>) -> Option<&mut Rank> {
        match number {
            Some(number) => self.ranks.get_mut(&number),
            None => self.ranks.values_mut().next(),
        }
    }

    /// Records that a rank has received a request, whose prefill may take some time.
    pub(super) fn await_rank(&mut self, number: u32, prefill: Duration) {
        let Some(rank) = self.ranks.get_mut(&number) else { return };
        rank.due_us = Some(match rank.due_us {
            None => self.read_us + prefill.as_micros() as u64 + RANK_PATIENCE_US,
            Some(due_us) if self.read_us >= due_us + RANK_TRIAL_US => self.read_us,
            Some(due_us) => due_us,
        });
    }

    /// True if a rank has work, and computes nothing for a request. The progress of other ranks would hide that from
    /// the engine's health. Its gauges alone prove nothing, because they can show work after an abort.
    pub(super) fn is_stalled(&self, number: u32) -> bool {
        let Some(Rank { silent_since_us: Some(since_us), due_us: Some(due_us), .. }) = self.ranks.get(&number) else {
            return false;
        };
        self.read_us >= since_us + RANK_SILENCE_US && (*due_us..due_us + RANK_TRIAL_US).contains(&self.read_us)
    }

    /// When a rank last computed something, at the latest; `None` if it has no counter that shows that.
    pub(super) fn progress_at(&self, number: u32) -> Option<Instant> {
        self.ranks.get(&number)?.progress_at
    }

    /// Numbers of the ranks, in ascending order; empty if they aren't known.
    pub(super) fn ranks(&self) -> Vec<u32> {
        self.ranks.keys().copied().collect()
    }

    /// The number of the first rank, if there are several.
    pub(super) fn first_of_several_ranks(&self) -> Option<u32> {
        self.ranks.keys().next().copied().filter(|_| self.ranks.len() > 1)
    }

    /// The load of a rank, or of the engine's only rank.
    pub(super) fn of_rank(&self, number: Option<u32>) -> Option<RankLoad> {
        let Rank { metrics, hit_rate, .. } = self.rank(number)?;
        Some(RankLoad {
            running: metrics.running.map(|count| count as u32),
            waiting: metrics.waiting.map(|count| count as u32),
            kv_usage: metrics.kv_usage.and_then(share),
            capacity_tokens: metrics.capacity_tokens.map(|tokens| tokens as u64),
            hit_rate: metrics.hit_rate.and_then(share).or(hit_rate.get()),
            slots: metrics.slots,
        })
    }

    /// The metrics of a rank from which the ledger learns its capacity.
    pub(super) fn reading(&self, number: Option<u32>) -> Option<Reading> {
        let metrics = &self.rank(number)?.metrics;
        let computed_tokens = metrics.computed_tokens();
        let work = |generated_tokens| WorkCounters { steps: metrics.steps, generated_tokens, computed_tokens };
        Some(Reading {
            load: self.report(number)?,
            blocked_requests: metrics.pulls.blocked_requests.unwrap_or(0.0) as u32,
            work: metrics.generated_tokens.map(work),
            cache_tokens: metrics.capacity_tokens.filter(|tokens| *tokens > 0.0),
            max_running: metrics.max_running,
            adapter_places: metrics.adapter_places,
            shared_context_tokens: metrics.shared_context_tokens,
        })
    }

    fn rank(&self, number: Option<u32>) -> Option<&Rank> {
        match number {
            Some(number) => self.ranks.get(&number),
            None => self.ranks.values().next().filter(|_| self.ranks.len() == 1),
        }
    }

    /// The load of a rank for the ledger.
    pub(super) fn report(&self, number: Option<u32>) -> Option<LoadReport> {
        self.of_rank(number)?.report(self.read_us)
    }
}

impl RankLoad {
    /// The load for the ledger, as of a cluster time; `None` if the length of the queue isn't known.
    pub(super) fn report(self, reported_us: u64) -> Option<LoadReport> {
        let usage = f64::from(self.kv_usage.unwrap_or(0.0));
        let capacity = self.capacity_tokens.unwrap_or(0).min(u32::MAX.into());
        // The ledger counts the requests that wait for a slot by itself.
        let has_slots = self.slots.is_some() && self.running.is_some();
        let waiting_requests = self.waiting.or(has_slots.then_some(0))?;
        Some(LoadReport {
            reported_us,
            waiting_requests,
            // An engine that reports no count must not appear idle.
            running_requests: self.running.unwrap_or(1),
            running_tokens: usage * capacity as f64,
        })
    }
}

fn hits(metrics: &RankMetrics) -> f64 {
    metrics.hit_tokens + metrics.second_tier_hit_tokens
}

fn share(value: f64) -> Option<f32> {
    value.is_finite().then(|| value.clamp(0.0, 1.0) as f32)
}

#[cfg(test)]
mod tests {
    use super::*;
    use prefixd_kinds::{Kind, Pages};

    fn page(running: u32, usage: f64, generated: u32, hits: u32) -> Metrics {
        let mut text = String::new();
        for rank in [2, 3] {
            let values = [
                ("num_requests_running", f64::from(running)),
                ("num_requests_waiting", f64::from(rank)),
                ("kv_cache_usage_perc", usage),
                ("generation_tokens_total", generated.into()),
                ("prefix_cache_queries_total", 4.0 * f64::from(hits)),
                ("prefix_cache_hits_total", hits.into()),
            ];
            for (name, value) in values {
                text += &format!("vllm:{name}{{engine=\"{rank}\"}} {value}\n");
            }
        }
        Kind::Vllm.load(&Pages::repeated(Kind::Vllm.profile().load_pages, text)).unwrap()
    }

    #[test]
    fn a_start_time_or_falling_counters_show_a_new_process() {
        let mut load = Load::default();
        for (hits, started_at, read_us, started_us) in [
            (10, None, 1_000_000, 0),
            (20, Some(9.0), 2_000_000, 0),
            (20, Some(2.5), 3_000_000, 2_500_000),
            (0, None, 4_000_000, 4_000_000),
        ] {
            load.record(&Metrics { started_at, ..page(1, 0.1, 5, hits) }, read_us);
            assert_eq!(load.started_us, started_us, "at {read_us}");
        }
    }

    #[test]
    fn the_hits_of_transfers_are_subtracted_once() {
        let mut load = Load::default();
        load.record(&page(1, 0.1, 5, 0), 1);
        load.discount_hits(Some(2), 150);
        for (hits, repeated) in [(100, 100.0), (200, 50.0), (300, 0.0)] {
            let cache = load.record(&page(1, 0.1, 5, hits), 2).cache;
            assert_eq!((cache.queried, cache.found), (800.0 - repeated, 200.0 - repeated));
        }
    }

    #[test]
    fn tokens_and_chunks_are_progress_and_new_requests_are_not() {
        let mut load = Load::default();
        for (metrics, has_advanced) in [
            (page(1, 0.1, 5, 0), false),
            (page(1, 0.1, 5, 0), false),
            (page(2, 0.2, 5, 10), false),
            (page(2, 0.3, 5, 10), true),
            (page(2, 0.3, 6, 10), true),
        ] {
            assert_eq!(load.record(&metrics, 1).activity.unwrap().has_advanced, has_advanced);
        }
        let rank = load.of_rank(Some(3)).unwrap();
        assert_eq!((load.ranks(), rank.waiting, rank.hit_rate), (vec![2, 3], Some(3), Some(0.25)));
        assert_eq!(load.of_rank(None), None);
    }

    #[test]
    fn a_silent_rank_has_stalled_only_if_it_leaves_a_request_unanswered() {
        let mut load = Load::default();
        let mut is_stalled_at = |second: u64, generated, prefill_s: Option<u64>| {
            load.record(&page(1, 0.1, generated, 10), second * 1_000_000);
            if let Some(seconds) = prefill_s {
                load.await_rank(3, Duration::from_secs(seconds));
            }
            load.is_stalled(3)
        };
        for (second, generated, prefill_s, expected) in [
            (0, 5, None, false),
            (1, 5, None, false),
            (100, 5, Some(20), false),
            (124, 5, Some(60), false),
            (125, 5, None, true),
            (154, 5, None, true),
            (155, 5, None, false),
            (160, 5, Some(0), true),
            (161, 6, Some(0), false),
            (162, 6, None, false),
            (171, 6, None, false),
            (172, 6, None, true),
        ] {
            assert_eq!(is_stalled_at(second, generated, prefill_s), expected, "at {second} s");
        }
    }
}
