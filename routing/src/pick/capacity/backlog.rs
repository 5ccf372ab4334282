//! Measures how fast a replica computes prompts while it has a *backlog*: requests that keep waiting only for earlier
//! prompts.
//!
//! An engine computes a limited number of tokens in a step, so a backlog also takes the fixed time of many steps. The
//! [step time](crate::pick::step_time) doesn't know that limit, and overestimates the rate if the steps are small.

use crate::pick::capacity::window::USABLE_ROOM;
use crate::pick::capacity::{Capacity, Typical};
use crate::pick::decaying::DecayingSum;
use crate::pick::input::Reading;

/// Weight of the step time's estimate, in microseconds of backlog.
const PRIOR_US: f64 = 1e6;
/// Largest factor by which a backlog counts as slower than that estimate, so that a stalled engine does little harm.
const MAX_SLOWDOWN: f64 = 8.0;
/// Number by which the readings with signs of a backlog must exceed those without. Single readings also show a request
/// that has just arrived, or a slot that has just become free.
const MIN_SIGNS: u32 = 6;

/// The recent backlogs of a replica.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// Readings with signs of a backlog minus those without, from 0 to twice [`MIN_SIGNS`].
    signs: u32,
    /// The longest prompts that were sent since the latest reading without a queue, and between the last two of them.
    longest_prompts: [u32; 2],
    /// Time of the current backlog since the counters last included a prompt.
    uncounted_us: u64,
    /// The time of the backlogs, and the prompt tokens that were computed in it.
    us: DecayingSum<120>,
    tokens: DecayingSum<120>,
}

impl Backlog {
    /// Records a prompt that was just sent.
    pub(super) fn send(&mut self, prompt_tokens: u32) {
        self.longest_prompts[0] = self.longest_prompts[0].max(prompt_tokens);
    }

    /// Forgets the measurements, because the engine may have restarted with other steps.
    pub(super) fn restart(&mut self) {
        *self = Self { longest_prompts: self.longest_prompts, ..Self::default() };
    }
}

impl Capacity {
    /// The factor by which a backlog takes longer than the step time gives for its tokens alone; at least 1.
    pub(in crate::pick) fn backlog_slowdown(&self, now_us: u64, typical: &Typical) -> f64 {
        let Some(token_us) = self.counted_us_per_token(typical) else { return 1.0 };
        let predicted_us = self.backlog.tokens.at(now_us) * token_us;
        ((self.backlog.us.at(now_us) + PRIOR_US) / (predicted_us + PRIOR_US)).clamp(1.0, MAX_SLOWDOWN)
    }

    /// Learns from the time between a reading and `now_us`, in which the counters have risen by `computed_tokens`.
    pub(super) fn measure_backlog(&mut self, before: Reading, now_us: u64, computed_tokens: f64) {
        let has_signs = self.has_signs_of_backlog(before);
        let backlog = &mut self.backlog;
        backlog.signs =
            if has_signs { (backlog.signs + 1).min(2 * MIN_SIGNS) } else { backlog.signs.saturating_sub(1) };
        if before.load.waiting_requests == 0 {
            backlog.longest_prompts = [0, backlog.longest_prompts[0]];
        }
        if !has_signs || backlog.signs < MIN_SIGNS {
            backlog.uncounted_us = 0;
            return;
        }
        backlog.uncounted_us += now_us - before.load.reported_us;
        // Engines count a prompt all at once, when it is complete.
        if computed_tokens > 0.0 {
            backlog.us.add(now_us, std::mem::take(&mut backlog.uncounted_us) as f64);
            backlog.tokens.add(now_us, computed_tokens);
        }
    }

    /// True if requests wait in the engine, although it has slots, memory and the adapter for any one of them. The
    /// prompts of other clients have unknown lengths.
    fn has_signs_of_backlog(&self, reading: Reading) -> bool {
        let load = reading.load;
        let slots = reading.max_running.unwrap_or(self.most_running);
        let [latest, earlier] = self.backlog.longest_prompts;
        let needed_tokens = load.running_tokens + f64::from(latest.max(earlier));
        load.waiting_requests > reading.blocked_requests
            && f64::from(load.running_requests) < USABLE_ROOM * f64::from(slots)
            && reading.cache_tokens.is_none_or(|tokens| needed_tokens < tokens)
            && self.has_adapter_places()
            && !self.has_other_clients()
            && !self.has_remote_prefills
    }
}
