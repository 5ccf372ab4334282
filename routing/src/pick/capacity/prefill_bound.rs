//! Measures how fast a replica computes prompts while it is *prefill-bound*: requests keep waiting in it, and only
//! for earlier prompts.
//!
//! An engine computes a limited number of tokens in a step, so a long prompt also takes the fixed time of many steps.
//! The [step time](crate::pick::step_time) doesn't know that limit, and overestimates the rate if the steps are small.
//!
//! Some engines count all tokens of a prompt when its prefill begins, and others count them later. The time between two
//! rises of the counter can thus belong to either rise, so both are summed, and the larger sum is used.

use crate::pick::capacity::learning::FREE_MEMORY_USAGE;
use crate::pick::capacity::window::USABLE_ROOM;
use crate::pick::capacity::{Capacity, Typical};
use crate::pick::decaying::DecayingSum;
use crate::pick::input::Reading;

/// Weight of the step time's estimate, in microseconds of measurements.
const PRIOR_US: f64 = 1e6;
/// Largest factor by which prefills count as slower than that estimate.
const MAX_SLOWDOWN: f64 = 8.0;
/// An interval that takes more than this multiple of its expected time is a stall, and is not measured.
const STALL_FACTOR: f64 = 8.0;
/// Time is measured only while the score is at least this high, because a single reading can also show a request
/// that has just arrived, or a slot that has just become free.
const MIN_SCORE: u32 = 6;

/// The recent intervals in which a replica was prefill-bound.
#[derive(Debug, Default)]
pub(super) struct PrefillBound {
    /// Readings that looked prefill-bound minus those that didn't, from 0 to twice [`MIN_SCORE`].
    score: u32,
    /// The longest prompts that were sent since the latest reading without a queue, and between the last two of them.
    longest_prompts: [u32; 2],
    /// The current interval, unless some reading in it wasn't prefill-bound.
    interval: Option<Interval>,
    /// The time of the measured intervals, and the prompt tokens that were counted at their starts and at their ends.
    us: DecayingSum<120>,
    start_tokens: DecayingSum<120>,
    end_tokens: DecayingSum<120>,
}

/// The time between two rises of the counter of computed prompt tokens.
#[derive(Copy, Clone, Debug)]
struct Interval {
    start_us: u64,
    /// The size of the first rise.
    start_tokens: f64,
}

impl PrefillBound {
    /// Records a prompt that was just sent.
    pub(super) fn send(&mut self, prompt_tokens: u32) {
        self.longest_prompts[0] = self.longest_prompts[0].max(prompt_tokens);
    }

    /// Forgets the measurements, because the engine may have restarted with other steps.
    pub(super) fn restart(&mut self) {
        *self = Self { longest_prompts: self.longest_prompts, ..Self::default() };
    }

    /// Measures the current interval, which ends with a rise of the counter by `tokens`, and starts the next one.
    fn end_interval(&mut self, now_us: u64, tokens: f64, token_us: f64) {
        let Some(ended) = self.interval.replace(Interval { start_us: now_us, start_tokens: tokens }) else { return };
        let us = (now_us - ended.start_us) as f64;
        if us <= STALL_FACTOR * ended.start_tokens.max(tokens) * token_us {
            self.us.add(now_us, us);
            self.start_tokens.add(now_us, ended.start_tokens);
            self.end_tokens.add(now_us, tokens);
        }
    }
}

impl Capacity {
    /// The factor by which prefills take longer than their tokens alone, according to the step time; at least 1.
    pub(in crate::pick) fn prefill_slowdown(&self, now_us: u64, typical: &Typical) -> f64 {
        let Some(token_us) = self.counted_us_per_token(typical) else { return 1.0 };
        let bound = &self.prefill_bound;
        let predicted_us = bound.start_tokens.at(now_us).max(bound.end_tokens.at(now_us)) * token_us;
        ((bound.us.at(now_us) + PRIOR_US) / (predicted_us + PRIOR_US)).clamp(1.0, MAX_SLOWDOWN)
    }

    /// Learns from the time between a reading and `now_us`, in which the counters have risen by `computed_tokens`.
    /// `token_us` is the replica's expected time for a prompt token, including its slowdown.
    pub(super) fn measure_prefills(&mut self, before: Reading, now_us: u64, computed_tokens: f64, token_us: f64) {
        let looks_bound = self.looks_prefill_bound(before);
        let bound = &mut self.prefill_bound;
        bound.score = if looks_bound { (bound.score + 1).min(2 * MIN_SCORE) } else { bound.score.saturating_sub(1) };
        if before.load.waiting_requests == 0 {
            bound.longest_prompts = [0, bound.longest_prompts[0]];
        }
        if !looks_bound || bound.score < MIN_SCORE {
            bound.interval = None;
        }
        if computed_tokens > 0.0 {
            bound.end_interval(now_us, computed_tokens, token_us);
        }
    }

    /// True if requests wait in the engine, although it has slots, memory and the adapter for any one of them. The
    /// prompts of other clients have unknown lengths. So do preempted requests, so the memory must not be nearly full.
    fn looks_prefill_bound(&self, reading: Reading) -> bool {
        let load = reading.load;
        let slots = reading.max_running.unwrap_or(self.most_running);
        let [latest, earlier] = self.prefill_bound.longest_prompts;
        let needed_tokens = load.running_tokens + f64::from(latest.max(earlier));
        let has_memory = |tokens: f64| needed_tokens < tokens && load.running_tokens < FREE_MEMORY_USAGE * tokens;
        load.waiting_requests > reading.blocked_requests
            && f64::from(load.running_requests) < USABLE_ROOM * f64::from(slots)
            && reading.cache_tokens.is_none_or(has_memory)
            && self.has_adapter_places()
            && !self.has_other_clients()
            && !self.has_remote_prefills
    }
}
