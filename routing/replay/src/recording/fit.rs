//! Derives the recorded engines from a recording: their speed, their slots and the size of their caches. It also names
//! every input that the recording leaves open.

use super::speed::{Sample, Speed};
use super::{MAX_ASSUMED_SHARE, Recording, median_of_field};
use crate::trace::Request;
use prefixd_routing::journal::TraceLine;
use prefixd_simulator::model::Profile;

/// Fewest requests to which a speed can be fitted.
const MIN_FITTED_REQUESTS: usize = 20;
/// Fewest streams that show the times of both phases.
const MIN_STREAMS: usize = 10;
/// Most times that the slowest engine may take as long as the fastest.
const MAX_SPREAD_OF_ENGINES: f64 = 1.5;
/// Limits of the tokens of a step that are tried besides the default.
const OTHER_STEP_TOKENS: [u64; 3] = [128, 512, 8_192];
/// Factor between the cache sizes that are tried.
const CACHE_GROWTH: f64 = 1.5;
/// Share of the prompt tokens by which the hits of a fitted cache may fall short.
const CACHED_SHORTFALL: f64 = 0.02;
/// Upper limit of any plausible part of a step.
const MAX_STEP_US: f64 = 10e6;

/// The engines that best reproduce a recording.
#[derive(Debug)]
pub struct Fit {
    /// Their speed and limits.
    pub profile: Profile,
    /// What had to be assumed about the engines or their routing.
    pub assumptions: Vec<String>,
}

impl Recording {
    /// Returns `preset` with the cache size and the limit of running requests that the nodes measured, if they did.
    pub fn with_measured_limits(&self, preset: Profile) -> Profile {
        let slots = median_of_field(&self.lines, |line| line.engine.slots);
        Profile {
            cache_tokens: self.reported_cache_tokens().unwrap_or(preset.cache_tokens),
            slots: slots.map_or(preset.slots, |slots| slots.ceil() as usize),
            ..preset
        }
    }

    /// Fits engines to the recorded times and cache hits. `trace` has the requests of this recording. `preset` has the
    /// size of their blocks, and the values of which a recording says nothing.
    pub fn fit(&self, trace: &[Request], preset: Profile, seed: u64) -> Fit {
        let mut assumptions = self.assumptions_about_the_fleet();
        let base = self.reported_engine(preset);
        let Some(sample) = Sample::new(&self.lines, self.engines) else {
            assumptions.push("the trace has no times, so the speed of the engines is assumed: record it again".into());
            return Fit { profile: base, assumptions };
        };
        let speed = self.fit_speed_and_limits(&sample, base);
        assumptions.extend(self.assumptions_about_the_speed(&sample, &speed));
        let mut profile = speed.profile;
        if !profile.reports_cache_size {
            let running_requests = profile.slots.min(sample.peak_requests());
            profile.cache_tokens = self.smallest_cache_tokens(trace, profile, running_requests, seed);
        }
        Fit { profile, assumptions }
    }

    pub(super) fn reported_cache_tokens(&self) -> Option<u64> {
        median_of_field(&self.lines, |line| line.engine.cache_tokens).map(|tokens| tokens.ceil() as u64)
    }

    /// The engines as they described themselves. The speed from their counters is a starting point of the fit.
    fn reported_engine(&self, preset: Profile) -> Profile {
        let mut profile = self.with_measured_limits(preset);
        profile.reports_cache_size = self.reported_cache_tokens().is_some();
        if let Some(slots) = median_of_field(&self.lines, |line| Some(line.reported_slots.into())) {
            profile.reported_slots = slots as u32;
            profile.slots = slots as usize;
        }
        let median_us =
            |value: fn(&TraceLine) -> Option<f64>| Some(median_of_field(&self.lines, value)?.min(MAX_STEP_US));
        if let Some(overhead) = median_us(|line| line.engine.step_us)
            && let Some(token) = median_us(|line| line.engine.token_us)
        {
            let kv_read = median_us(|line| line.engine.read_us).unwrap_or(0.0);
            profile = Profile { overhead, weights: 0.0, token, attention: 0.0, kv_read, ..profile };
        }
        profile
    }

    /// Fits the speed with the reported limits. A limit is replaced if another value explains the times clearly better.
    fn fit_speed_and_limits(&self, sample: &Sample, mut base: Profile) -> Speed {
        let peak_requests = sample.peak_requests();
        let has_slots = base.reported_slots > 0 || self.lines.iter().any(|line| line.engine.slots.is_some());
        if !has_slots && !base.reports_cache_size {
            // An engine that reports no limit is credited only with the requests that it has had at once.
            base.slots = peak_requests;
        }
        let mut best = sample.fit(base);
        for slots in possible_slots(sample.peak_streams(), peak_requests) {
            if slots != base.slots.min(peak_requests) {
                keep_better(&mut best, sample.fit(Profile { slots, ..base }));
            }
        }
        for step_tokens in OTHER_STEP_TOKENS {
            let other = sample.fit(Profile { step_tokens, ..best.profile });
            keep_better(&mut best, other);
        }
        best
    }

    /// The smallest cache that has room for the running requests, and gives the recorded hits.
    fn smallest_cache_tokens(&self, trace: &[Request], profile: Profile, running_requests: usize, seed: u64) -> u64 {
        let mut lengths: Vec<u64> = trace.iter().map(|request| request.input_tokens + request.output_tokens).collect();
        lengths.sort_unstable();
        let longest = lengths[lengths.len() - 1];
        let long = lengths[lengths.len() * 9 / 10];
        let mut cache_tokens = longest.max(long * running_requests as u64).max(profile.block_tokens);

        let all_tokens = cache_tokens + lengths.iter().sum::<u64>();
        let check = |cache_tokens: u64| self.check(trace, Profile { cache_tokens, ..profile }, seed);
        let unlimited = check(all_tokens);
        let wanted = unlimited.recorded_cached.min(unlimited.simulated_cached) - CACHED_SHORTFALL;
        while cache_tokens < all_tokens && check(cache_tokens).simulated_cached < wanted {
            cache_tokens = (CACHE_GROWTH * cache_tokens as f64).ceil() as u64;
        }
        cache_tokens
    }

    fn assumptions_about_the_fleet(&self) -> Vec<String> {
        let is_common = |has_property: &dyn Fn(&TraceLine) -> bool| {
            let count = self.lines.iter().filter(|line| has_property(line)).count();
            count as f64 > MAX_ASSUMED_SHARE * self.lines.len() as f64
        };
        let mut assumptions = Vec::new();
        if self.lines.len() < MIN_FITTED_REQUESTS {
            assumptions.push(format!("{} requests are too few to fit a speed: record for longer", self.lines.len()));
        }
        if self.engines > 1 && is_common(&|line| line.routing != Some(self.policy.policy)) {
            assumptions.push(format!(
                "the trace names several policies or none, so {} is assumed: record it again with one policy",
                self.policy.policy.as_str()
            ));
        }
        if is_common(&|line| line.engines != self.engines) {
            assumptions.push(format!(
                "the number of engines changed, so {} are assumed: record while the number is constant",
                self.engines
            ));
        }
        if is_common(&|line| line.has_separate_prefill) {
            assumptions.push("the engines had roles, but combined engines are assumed: set --engine-model".into());
        }
        assumptions
    }

    fn assumptions_about_the_speed(&self, sample: &Sample, speed: &Speed) -> Vec<String> {
        let mut assumptions = Vec::new();
        if sample.streams() < MIN_STREAMS && !sample.separates_phases(speed) {
            assumptions.push(
                "the times don't separate the prefill from the decode, so the time to the first token is assumed: \
                 record some streamed requests"
                    .into(),
            );
        }
        let spread = sample.spread_of_engines(&speed.profile);
        if spread > MAX_SPREAD_OF_ENGINES {
            assumptions.push(format!(
                "one engine took {spread:.1} times as long as another, but equal engines are assumed: \
                 record a pool of equal engines"
            ));
        }
        if self.has_estimated_hits() && !speed.is_clearly_better_than(&sample.without_cache_hits().fit(speed.profile)) {
            assumptions.push(
                "the cache hits are assumed, because the engines didn't report them and the times don't confirm them: \
                 enable KV events, or cached tokens in the usage"
                    .into(),
            );
        }
        assumptions
    }

    /// True if a considerable share of the prompt tokens counts as cached only because the router expected that.
    fn has_estimated_hits(&self) -> bool {
        let tokens: f64 = self.lines.iter().map(|line| f64::from(line.input_length)).sum();
        let estimated = self.lines.iter().filter(|line| line.is_cached_length_estimated);
        estimated.map(|line| f64::from(line.cached_length)).sum::<f64>() > MAX_ASSUMED_SHARE * tokens
    }
}

/// The numbers of slots to try: both bounds, and the powers of two between them.
fn possible_slots(fewest: usize, most: usize) -> Vec<usize> {
    (fewest..=most).filter(|slots| *slots == fewest || *slots == most || slots.is_power_of_two()).collect()
}

fn keep_better(best: &mut Speed, other: Speed) {
    if other.is_clearly_better_than(best) {
        *best = other;
    }
}

#[cfg(test)]
mod tests;
