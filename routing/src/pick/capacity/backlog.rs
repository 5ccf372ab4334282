//! Measures how fast replicas compute prompts while they have a *backlog*: requests that wait only for earlier prompts.
//!
//! An engine computes a limited number of tokens in a step, so a backlog also takes the fixed time of many steps. The
//! [step time](crate::pick::step_time) doesn't know that limit, and overestimates the rate if the steps are small.

use crate::pick::capacity::{Capacity, PoolStatistics, Typical};
use crate::pick::decaying::DecayingSum;
use crate::pick::input::Reading;

/// Weight of the step time's estimate, in microseconds of backlog.
const PRIOR_US: f64 = 1e6;
/// Largest factor by which a backlog counts as slower than that estimate, so that a stalled engine does little harm.
const MAX_SLOWDOWN: f64 = 8.0;

/// The time of a pool's recent backlogs, converted to a typical replica, and their prompt tokens. Both decay slowly,
/// because the router's queue prevents further backlogs.
#[derive(Debug, Default)]
pub(super) struct Backlogs {
    us: DecayingSum<300>,
    tokens: DecayingSum<300>,
}

impl Backlogs {
    /// Microseconds of a prompt token on a replica that has a backlog. `token_us` is the step time's estimate.
    pub(super) fn token_us(&self, now_us: u64, token_us: f64) -> f64 {
        let measured_us = (self.us.at(now_us) + PRIOR_US) / (self.tokens.at(now_us) + PRIOR_US / token_us);
        measured_us.max(token_us)
    }
}

impl Capacity {
    /// Learns from the time between a reading and `now_us`, in which the counters have risen by `computed_tokens`.
    pub(super) fn measure_backlog(
        &mut self,
        before: Reading,
        now_us: u64,
        computed_tokens: f64,
        pool: &mut PoolStatistics,
    ) {
        let typical = pool.typical(now_us);
        if !self.has_backlog(before, &typical) {
            self.backlog_us = 0;
            return;
        }
        self.backlog_us += now_us - before.load.reported_us;
        // Engines count a prompt all at once, when it is complete.
        if computed_tokens > 0.0 {
            let typical_us = std::mem::take(&mut self.backlog_us) as f64 / self.pace(&typical).unwrap_or(1.0);
            let longest_us = MAX_SLOWDOWN * computed_tokens * typical.step_time.token_us();
            pool.backlogs.us.add(now_us, typical_us.min(longest_us));
            pool.backlogs.tokens.add(now_us, computed_tokens);
        }
    }

    /// True if requests keep waiting in the engine, although it has a slot, memory and the adapter for one more. A brief
    /// queue doesn't show that the engine stays busy until the next reading.
    fn has_backlog(&self, reading: Reading, typical: &Typical) -> bool {
        let load = reading.load;
        let has_slot = load.running_requests < reading.max_running.unwrap_or(self.most_running);
        let has_memory = reading.cache_tokens.is_none_or(|tokens| load.running_tokens + typical.prompt_tokens < tokens);
        self.has_lasting_queue(load.reported_us)
            && load.waiting_requests > reading.blocked_requests
            && has_slot
            && has_memory
            && self.has_adapter_places()
            && !self.has_remote_prefills
    }
}
