//! Replays a recording with its own rate, policy and number of engines, and compares the result with what was recorded.

use super::Recording;
use crate::Options;
use crate::results::{quantile_s, warm_up_requests};
use crate::simulation::{Outcome, Setup, simulate};
use crate::sizing::{Sizing, Targets};
use crate::trace::Request;
use prefixd_routing::journal::TraceLine;
use prefixd_simulator::model::{Profile, Step};
use serde::Serialize;

/// Largest difference between a simulated and a recorded time, as a share of the recorded time.
const MAX_TIME_ERROR: f64 = 0.35;
/// Resolution of the arrival times of a trace. Smaller differences don't count.
const RESOLUTION_S: f64 = 0.001;
/// Largest difference between the simulated and the recorded share of cached tokens.
const MAX_CACHED_ERROR: f64 = 0.15;

/// A recording beside its simulation. The requests that only fill the caches are left out of both.
#[derive(Debug, Serialize)]
pub struct Check {
    /// Number of all served requests.
    pub requests: usize,
    /// Number of the engines.
    pub engines: usize,
    /// The simulated policy, as in `--routing`.
    pub routing: &'static str,
    /// Prefill rate of a simulated engine, for a prompt of the mean length.
    pub prompt_tokens_per_s: f64,
    /// Decode rate of a single request with such a prompt.
    pub output_tokens_per_s: f64,
    /// Cache size of a simulated engine.
    pub cache_tokens: u64,
    /// True if the recorded engines reported their cache size.
    pub is_cache_size_reported: bool,
    /// Requests that a simulated engine runs at once.
    pub slots: usize,
    /// The times that the recording has.
    pub times: Vec<CheckedTime>,
    /// Share of the prompt tokens that were cached in the recording.
    pub recorded_cached: f64,
    /// The same in the simulation.
    pub simulated_cached: f64,
}

/// A statistic of the recorded and of the simulated requests.
#[derive(Debug, Serialize)]
pub struct CheckedTime {
    /// The time and the statistic, such as `first token, p90`.
    pub name: String,
    /// Seconds in the recording.
    pub recorded_s: f64,
    /// Seconds in the simulation.
    pub simulated_s: f64,
}

impl CheckedTime {
    /// Returns by which share of the recorded time the simulated time is longer.
    pub fn error(&self) -> f64 {
        (self.simulated_s - self.recorded_s) / self.recorded_s.max(RESOLUTION_S)
    }

    fn agrees(&self) -> bool {
        self.error().abs() <= MAX_TIME_ERROR || (self.simulated_s - self.recorded_s).abs() < RESOLUTION_S
    }
}

impl Check {
    /// Describes where the simulation is too far from the recording to support a verdict.
    pub fn disagreements(&self) -> Vec<String> {
        let mut disagreements = Vec::new();
        let mut errors = Vec::new();
        for time in self.times.iter().filter(|time| !time.agrees()) {
            errors.push(format!("{}: {:+.0}%", time.name, 100.0 * time.error()));
        }
        if !errors.is_empty() {
            disagreements.push(format!(
                "the simulated times disagree with the recorded times by more than {:.0}% ({})",
                100.0 * MAX_TIME_ERROR,
                errors.join("; ")
            ));
        }
        if (self.simulated_cached - self.recorded_cached).abs() > MAX_CACHED_ERROR {
            disagreements.push(format!(
                "the simulated cached share of {:.0}% disagrees with the recorded {:.0}%",
                100.0 * self.simulated_cached,
                100.0 * self.recorded_cached
            ));
        }
        disagreements
    }
}

/// The microseconds of some requests, each list in ascending order.
#[derive(Default)]
struct Latencies {
    first_token_us: Vec<u64>,
    between_tokens_us: Vec<u64>,
    end_to_end_us: Vec<u64>,
}

impl Latencies {
    /// Takes each line with the times of its first token and of its end. Only streams count for the tokens' times.
    fn new<'a>(requests: impl Iterator<Item = (&'a TraceLine, u64, u64)>) -> Self {
        let mut latencies = Self::default();
        for (line, first_token_us, end_us) in requests.filter(|(line, ..)| line.duration_us > 0) {
            latencies.end_to_end_us.push(end_us);
            if line.first_token_us.is_some() {
                let later_tokens = u64::from(line.output_length.saturating_sub(1));
                latencies.first_token_us.push(first_token_us);
                latencies.between_tokens_us.extend(end_us.saturating_sub(first_token_us).checked_div(later_tokens));
            }
        }
        latencies.first_token_us.sort_unstable();
        latencies.between_tokens_us.sort_unstable();
        latencies.end_to_end_us.sort_unstable();
        latencies
    }
}

impl Recording {
    /// Simulates the recorded fleet with engines of this profile. `trace` has the requests of this recording.
    pub fn check(&self, trace: &[Request], profile: Profile, seed: u64) -> Check {
        let lines = self.measured_lines();
        let all_outcomes = self.replay(trace, profile, seed);
        let outcomes = &all_outcomes[warm_up_requests(all_outcomes.len())..];
        let recorded = self.recorded_latencies();
        let simulated = Latencies::new(lines.iter().zip(outcomes).map(|(line, outcome)| {
            (line, outcome.answered_us - outcome.arrived_us, outcome.finished_us - outcome.arrived_us)
        }));
        let mut times = compare("first token", &recorded.first_token_us, &simulated.first_token_us);
        times.extend(compare("between tokens", &recorded.between_tokens_us, &simulated.between_tokens_us));
        times.extend(compare("end to end", &recorded.end_to_end_us, &simulated.end_to_end_us));

        let tokens = lines.iter().map(|line| u64::from(line.input_length)).sum::<u64>().max(1);
        let mean_tokens = tokens.div_ceil(lines.len() as u64);
        let mut prefill = Step::default();
        prefill.add_prompt(mean_tokens, 0);
        let decode = Step { tokens: 1, answer_context: mean_tokens, prompt_context: 0.0 };
        Check {
            requests: self.lines.len(),
            engines: self.engines,
            routing: self.policy.policy.as_str(),
            prompt_tokens_per_s: 1e6 * mean_tokens as f64 / profile.step_us(&prefill) as f64,
            output_tokens_per_s: 1e6 / profile.step_us(&decode) as f64,
            cache_tokens: profile.cache_tokens,
            is_cache_size_reported: self.reported_cache_tokens().is_some(),
            slots: profile.slots,
            times,
            recorded_cached: lines.iter().map(|line| f64::from(line.cached_length)).sum::<f64>() / tokens as f64,
            simulated_cached: outcomes.iter().map(|outcome| outcome.cached_tokens as f64).sum::<f64>() / tokens as f64,
        }
    }

    /// Describes how a sizing for the recorded load contradicts the recording, if it does. That happens when a target
    /// lies between a recorded and a simulated time.
    pub fn contradiction(&self, targets: Targets, sizing: &Sizing) -> Option<String> {
        let recorded = self.recorded_latencies();
        if recorded.first_token_us.is_empty() {
            return None;
        }
        let ttft_s = quantile_s(&recorded.first_token_us, targets.percentile / 100.0);
        let tpot_s = quantile_s(&recorded.between_tokens_us, targets.percentile / 100.0);
        let has_met_targets = ttft_s <= targets.ttft_s && tpot_s <= targets.tpot_s;
        let needed_engines = match sizing.other_policies.get(self.policy.name) {
            Some(engines) => *engines,
            None => sizing.combined.map(|fleet| fleet.engines),
        };
        let would_meet_targets = needed_engines.is_some_and(|needed| needed <= self.engines);
        if would_meet_targets == has_met_targets {
            return None;
        }
        Some(format!(
            "the recorded engines {} the targets with {:.0} ms to the first token and {:.1} ms between tokens, \
             but the simulation disagrees",
            if has_met_targets { "met" } else { "missed" },
            1e3 * ttft_s,
            1e3 * tpot_s
        ))
    }

    /// Returns an outcome for each line.
    pub(super) fn replay(&self, trace: &[Request], profile: Profile, seed: u64) -> Vec<Outcome> {
        let engines = self.engines;
        let options = Options { engines, copies: None, profile, loads: Vec::new(), full_rate: None, seed };
        let (requests, rate) = options.fixed_workload(trace);
        simulate(Setup { requests: &requests, profile, engines, prefill_engines: 0, seed }, self.policy, rate)
    }

    fn measured_lines(&self) -> &[TraceLine] {
        &self.lines[warm_up_requests(self.lines.len())..]
    }

    fn recorded_latencies(&self) -> Latencies {
        let lines = self.measured_lines().iter();
        Latencies::new(lines.map(|line| (line, line.first_token_us.unwrap_or(0), line.duration_us)))
    }
}

/// Compares the means and the 90th percentiles of sorted times, if there are any.
fn compare(name: &str, recorded_us: &[u64], simulated_us: &[u64]) -> Vec<CheckedTime> {
    if recorded_us.is_empty() {
        return Vec::new();
    }
    let mean_s = |times_us: &[u64]| times_us.iter().map(|us| *us as f64 / 1e6).sum::<f64>() / times_us.len() as f64;
    vec![
        CheckedTime {
            name: format!("{name}, mean"),
            recorded_s: mean_s(recorded_us),
            simulated_s: mean_s(simulated_us),
        },
        CheckedTime {
            name: format!("{name}, p90"),
            recorded_s: quantile_s(recorded_us, 0.9),
            simulated_s: quantile_s(simulated_us, 0.9),
        },
    ]
}
