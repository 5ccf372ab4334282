//! Results of the simulation.

use crate::nodes::Lookups;
use crate::simulation::{Outcome, Setup};
use crate::workload::Request;
use serde::Serialize;

/// Share of the requests that only fill the caches.
const WARM_UP: f64 = 0.2;

/// Figures of a policy at one load.
#[derive(Debug, Serialize, PartialEq)]
pub struct PolicyResult {
    /// The policy.
    pub name: &'static str,
    /// Mean time to the first token, in seconds.
    pub mean_s: f64,
    /// Median.
    pub p50_s: f64,
    /// 90th percentile.
    pub p90_s: f64,
    /// 99th percentile.
    pub p99_s: f64,
    /// Mean time from the arrival to the last token, in seconds.
    pub end_to_end_s: f64,
    /// Longest time to the first token of any request.
    pub max_s: f64,
    /// Requests per second, from the first arrival to the last token.
    pub requests_per_s: f64,
    /// Share of the prompt tokens that were cached.
    pub cached: f64,
    /// Share of the prompt tokens that were pulled from a peer. They also count as cached.
    pub pulled: f64,
    /// Prompt tokens that the busiest engine computed, divided by the mean.
    pub busiest_over_mean: f64,
}

/// Results at one load.
#[derive(Debug, Serialize)]
pub struct LoadResult {
    /// Load; 1 is the highest rate that the engines keep up with if prefixd chooses.
    pub load: f64,
    /// The same as a rate.
    pub requests_per_s: f64,
    /// Lookups of prefixd's policy in a running cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lookups: Option<Lookups>,
    /// One result per policy; prefixd is first.
    pub policies: Vec<PolicyResult>,
}

/// Results of prefixd with one number of engines.
#[derive(Debug, Serialize)]
pub struct FleetResult {
    /// Number of engines.
    pub engines: usize,
    /// One result for each way in which prefixd can route.
    pub policies: Vec<PolicyResult>,
}

/// Results of all loads.
#[derive(Debug, Serialize)]
pub struct Results {
    /// Number of engines.
    pub engines: usize,
    /// Copies of the trace.
    pub copies: usize,
    /// Copies that a fleet of this size should get. With fewer, each engine has fewer conversations.
    pub wanted_copies: usize,
    /// Number of requests, copies of the trace included.
    pub requests: usize,
    /// Seed of random choices and delays.
    pub seed: u64,
    /// Rate at load 1.
    pub full_load_requests_per_s: f64,
    /// One result per load.
    pub loads: Vec<LoadResult>,
}

impl PolicyResult {
    /// Computes the figures from the outcomes of all requests, without those that only fill the caches.
    pub fn new(name: &'static str, setup: Setup<'_>, outcomes: &[Outcome]) -> Self {
        let measured = || measured(setup, outcomes);
        let mut waits_us: Vec<u64> = measured().map(|(outcome, _)| outcome.answered_us - outcome.arrived_us).collect();
        waits_us.sort_unstable();
        let quantile = |share| quantile_s(&waits_us, share);
        let mut computed = vec![0; setup.engines];
        let (mut tokens, mut cached_tokens) = (0, 0);
        for (outcome, request) in measured() {
            tokens += request.tokens;
            cached_tokens += outcome.cached_tokens;
            computed[outcome.prefill_engine] += request.tokens - outcome.cached_tokens;
        }
        let total_us: u64 = measured().map(|(outcome, _)| outcome.finished_us - outcome.arrived_us).sum();
        let busiest = computed.iter().max().copied().unwrap_or(0);
        let mean = (tokens - cached_tokens) as f64 / setup.engines as f64;
        Self {
            name,
            mean_s: waits_us.iter().sum::<u64>() as f64 / 1e6 / waits_us.len().max(1) as f64,
            p50_s: quantile(0.5),
            p90_s: quantile(0.9),
            p99_s: quantile(0.99),
            end_to_end_s: total_us as f64 / 1e6 / waits_us.len().max(1) as f64,
            max_s: outcomes.iter().map(|one| one.answered_us - one.arrived_us).max().unwrap_or(0) as f64 / 1e6,
            requests_per_s: outcomes.len() as f64 * 1e6
                / outcomes.iter().fold(1, |end, one| one.finished_us.max(end)) as f64,
            cached: cached_tokens as f64 / tokens.max(1) as f64,
            pulled: measured().map(|(outcome, _)| outcome.pulled_tokens).sum::<u64>() as f64 / tokens.max(1) as f64,
            busiest_over_mean: busiest as f64 / mean.max(1.0),
        }
    }
}

impl Results {
    /// Number of hints of a running cluster for blocks that the engine never had.
    pub fn wrong_hints(&self) -> u64 {
        self.loads.iter().filter_map(|load| load.lookups).map(|lookups| lookups.wrong_hints).sum()
    }
}

/// Returns the requests with their outcomes, without those that only fill the caches.
pub fn measured<'a>(setup: Setup<'a>, outcomes: &'a [Outcome]) -> impl Iterator<Item = (&'a Outcome, &'a Request)> {
    outcomes.iter().zip(setup.requests).skip(warm_up_requests(outcomes.len()))
}

/// Returns how many of the first requests only fill the caches.
pub fn warm_up_requests(requests: usize) -> usize {
    (requests as f64 * WARM_UP) as usize
}

/// Returns a quantile of sorted microseconds, in seconds.
pub fn quantile_s(sorted_us: &[u64], share: f64) -> f64 {
    let rank = (share * sorted_us.len() as f64).ceil() as usize;
    sorted_us.get(rank.saturating_sub(1)).map_or(0.0, |time_us| *time_us as f64 / 1e6)
}
