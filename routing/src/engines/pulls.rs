//! Pull statistics: the transfer rate of each rank, and the health of each engine as a source.

use crate::engines::backoff::Backoff;
use crate::pick::decaying::DecayingSum;
use prefixd_kinds::metrics::RankMetrics;
use std::time::Duration;

/// The prior for the pull time per token in microseconds (128 KiB at 100 Gb/s), and the prior's weight in tokens.
const USUAL_US_PER_TOKEN: f64 = 10.0;
const PRIOR_TOKENS: f64 = 8_000.0;
/// Slowest time per token that counts, so that a wrong counter is forgotten in time.
const MAX_US_PER_TOKEN: f64 = 10_000.0;
/// Time of a pull besides its tokens. Both engines act only between their steps.
const ROUND_TRIPS_US: f64 = 10_000.0;
/// Growth of the used cache between two readings, besides generated tokens, that shows a prefill.
const PREFILL_TOKENS: f64 = 512.0;
/// Consecutive empty pulls after which the source is considered failed.
const MAX_MISSES: u32 = 3;
/// Time for which a source is avoided. It doubles with each further failure.
type SourceBackoff = Backoff<30, 600>;

/// The pulls that one rank makes.
#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct Puller {
    pub(crate) reading: Reading,
    /// Expected tokens of this node's pulls, summed over all pulls, the pulls that ended before the reading, and the
    /// pulls that ended since.
    pub(crate) begun_tokens: u64,
    pub(crate) ended_tokens: u64,
    pub(crate) just_ended_tokens: u64,
    /// Recent pulls for all nodes. They decay, so that slow pulls are tried again.
    tokens: DecayingSum<120>,
    time_us: DecayingSum<120>,
}

/// The pull statistics in the latest metrics of a rank.
#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct Reading {
    /// Cluster time at which they were requested.
    pub(crate) at_us: u64,
    /// Tokens pulled since the engine's start.
    pub(crate) pulled_tokens: f64,
    pub(crate) has_running: bool,
    pub(crate) has_waiting: bool,
    /// True if a request may be waiting for blocks.
    pub(crate) has_blocked: bool,
    /// True if other prompts take up the steps. A request then counts as blocked even after its pull.
    pub(crate) is_saturated: bool,
}

impl Puller {
    /// Learns from two consecutive readings.
    pub(super) fn record(&mut self, before: &RankMetrics, now: &RankMetrics, at_us: u64) {
        let tokens = (now.pulls.tokens - before.pulls.tokens).min(u32::MAX.into());
        let time_us = (now.pulls.seconds - before.pulls.seconds) * 1e6;
        if tokens > 0.0 && time_us > 0.0 {
            self.tokens.add(at_us, tokens);
            self.time_us.add(at_us, time_us.min(tokens * MAX_US_PER_TOKEN));
        }
        self.ended_tokens = self.begun_tokens.min(self.ended_tokens + std::mem::take(&mut self.just_ended_tokens));
        let blocked = now.pulls.blocked_requests.or(now.waiting);
        let has_running = now.running > Some(0.0);
        let is_prefilling = prefill_level(now) - prefill_level(before) >= PREFILL_TOKENS;
        self.reading = Reading {
            at_us,
            pulled_tokens: now.pulls.tokens,
            has_running,
            has_waiting: now.waiting > Some(0.0),
            has_blocked: blocked > Some(0.0),
            is_saturated: has_running && (is_prefilling || now.waiting > now.pulls.blocked_requests),
        };
    }

    /// Estimated time of a pull in microseconds.
    pub(crate) fn time_us(&self, now_us: u64, tokens: u32) -> u32 {
        let time_us = self.time_us.at(now_us) + PRIOR_TOKENS * USUAL_US_PER_TOKEN;
        let us_per_token = time_us / (self.tokens.at(now_us) + PRIOR_TOKENS);
        (ROUND_TRIPS_US + us_per_token * f64::from(tokens)) as u32
    }
}

/// A number of tokens that only prefills raise.
fn prefill_level(metrics: &RankMetrics) -> f64 {
    metrics.kv_usage.unwrap_or(0.0) * metrics.capacity_tokens.unwrap_or(0.0) - metrics.work_counter.unwrap_or(0.0)
}

/// The results of the latest pulls from an engine.
#[derive(Debug, Default)]
pub(crate) struct SourceHealth {
    misses_in_a_row: u32,
    backoff: SourceBackoff,
    /// True once the log has said why the engine's address is unusable.
    pub(crate) is_address_reported: bool,
}

impl SourceHealth {
    pub(crate) fn is_avoided(&self) -> bool {
        self.backoff.is_active()
    }

    pub(crate) fn record_success(&mut self) {
        self.misses_in_a_row = 0;
        if !self.is_avoided() {
            self.backoff = SourceBackoff::default();
        }
    }

    /// Records a pull that brought no blocks. Returns the time for which the engine is newly avoided.
    pub(crate) fn record_miss(&mut self) -> Option<Duration> {
        self.misses_in_a_row = self.misses_in_a_row.saturating_add(1);
        if self.misses_in_a_row >= MAX_MISSES { self.record_failure() } else { None }
    }

    /// Records a pull that hung. Returns the time for which the engine is newly avoided.
    pub(crate) fn record_failure(&mut self) -> Option<Duration> {
        if self.is_avoided() {
            return None;
        }
        Some(self.backoff.start())
    }
}
