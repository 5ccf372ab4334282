//! Learns a replica's speed and its limit of slots from consecutive readings of its metrics.
//!
//! The counters show the work between two readings, and the tracked requests or the reported load show for how much of
//! that time the replica was busy. Both are summed into a [`Period`], which becomes one of the
//! [`Samples`].

use crate::pick::capacity::{Capacity, PoolStatistics, Typical};
use crate::pick::input::{LoadReport, Reading, WorkCounters};
use crate::pick::step_time::Samples;

/// Busy time after which a period ends, if no prefill is in progress. Engines count a prompt all at once, so a period
/// that ended within a prefill would have its time without its tokens.
const MIN_PERIOD_US: f64 = 1.5e6;
/// Busy time after which a period ends although prefills continue, as soon as a prompt has just been counted.
const PREFILL_PERIOD_US: f64 = 10e6;
/// Busy time after which a period always ends.
const MAX_PERIOD_US: f64 = 120e6;
/// Error of a busy time that is measured by tracked requests, whose time includes the network and the API server.
const TRACKING_ERROR_US: f64 = 300_000.0;
/// Error of a busy time that is inferred from two readings, as a multiple of the time between them.
const SAMPLING_ERROR: f64 = 1.5;
/// A replica that runs this many requests at two readings is assumed to have been busy all the time in between.
const STEADY_REQUESTS: u32 = 3;
/// Readings that are further apart aren't compared.
const MAX_GAP_US: u64 = 30_000_000;
/// Memory isn't the cause of a queue if less than this share of it is in use.
pub(super) const FREE_MEMORY_USAGE: f64 = 0.8;
/// Prefills aren't the cause of a queue if the busy time is less than this multiple of the decode time.
const SHORT_STEP_FACTOR: f64 = 3.0;

/// Busy time of a replica, and the work that it did in that time.
#[derive(Copy, Clone, Debug, Default)]
pub(super) struct Period {
    busy_us: f64,
    steps: f64,
    /// Prompt tokens and output tokens.
    tokens: f64,
    /// Tokens of context that the answers read.
    read_tokens: f64,
}

/// The time for which a replica worked between two readings.
struct BusyTime {
    us: f64,
    error_us: f64,
}

impl Capacity {
    /// Learns from the replica's metrics, unless a reading of the same or a later time is known. `is_computing_prompt`
    /// is true if a prefill may be in progress.
    pub(in crate::pick) fn read(&mut self, reading: Reading, is_computing_prompt: bool, pool: &mut PoolStatistics) {
        let now_us = reading.load.reported_us;
        if self.reading.is_some_and(|before| before.load.reported_us >= now_us) {
            return;
        }
        pool.has_counters |= reading.work.is_some();
        let before = self.reading.replace(reading).filter(|before| now_us < before.load.reported_us + MAX_GAP_US);
        let new_answers = std::mem::take(&mut self.new_answers);
        let load_before = before.unwrap_or(reading).load;
        let busy = self.take_busy_time(load_before, reading.load);
        let work = work_between(before, reading);
        let had_counters = before.is_some_and(|before| before.work.is_some());
        if work.is_none() && had_counters && reading.work.is_some() {
            self.coverage.record_fall(now_us);
        }
        if self.has_several_engines(now_us) {
            // The difference between the counters of two engines is no work, even if it is positive.
            self.samples = Samples::default();
            self.period = Period::default();
            self.limited_us = None;
            return;
        }
        let Some(work) = work else {
            // The engine may have restarted with other limits.
            self.most_running = 0;
            self.prefill_bound.restart();
            self.limited_us = None;
            return;
        };
        let finished_answers = new_answers + load_before.requests() - reading.load.requests();
        pool.generated_tokens.add(now_us, work.generated_tokens);
        pool.finished_answers.add(now_us, finished_answers);

        let typical = pool.typical(now_us);
        let read_tokens = work.generated_tokens * self.mean_context_tokens(now_us, &typical);
        self.recent.computed_tokens.add(now_us, work.computed_tokens);
        self.recent.generated_tokens.add(now_us, work.generated_tokens);
        self.recent.read_tokens.add(now_us, read_tokens);
        self.recent.answers.add(now_us, finished_answers);
        let answer_work = typical.step_time.of_answers(work.generated_tokens, read_tokens);
        self.recent.latest_work.add(now_us, work.computed_tokens + answer_work);

        // Without a counter of steps, each step is assumed to generate one token for each running request.
        let mean_running = f64::from(load_before.running_requests).midpoint(reading.load.running_requests.into());
        let steps = work.steps.unwrap_or(work.generated_tokens / mean_running.max(1.0));
        if work.generated_tokens > 0.0 || busy.us > 0.0 {
            self.samples.add_error(busy.error_us);
        }
        self.period.busy_us += busy.us;
        self.period.steps += steps;
        self.period.tokens += work.computed_tokens + work.generated_tokens;
        self.period.read_tokens += read_tokens;
        self.end_period_if_complete(is_computing_prompt, work.computed_tokens);

        let step_time = typical.step_time;
        // A step that generates no token only computes a chunk of a prompt.
        let decode_steps = steps.min(work.generated_tokens);
        let decode_tokens = decode_steps * step_time.fixed() + answer_work;
        let token_us = step_time.token_us() * self.pace(&typical).unwrap_or(1.0);
        let decode_us = decode_tokens * token_us;
        let has_short_steps = SHORT_STEP_FACTOR * decode_us > busy.us;
        self.find_slots(load_before, reading, has_short_steps);
        let prefill_token_us = token_us * self.prefill_slowdown(now_us, &typical);
        self.measure_prefills(before.unwrap_or(reading), now_us, work.computed_tokens, prefill_token_us);
    }

    /// Mean tokens that an answer in flight reads in each step: its prompt, and half of a typical answer.
    fn mean_context_tokens(&self, now_us: u64, typical: &Typical) -> f64 {
        let batch = self.batch(now_us, typical);
        let mean_prompt = if batch.answers > 0.0 { batch.prompt_tokens / batch.answers } else { typical.prompt_tokens };
        mean_prompt + typical.answer_tokens / 2.0
    }

    /// Measures the busy time between two readings, and starts the next measurement.
    fn take_busy_time(&mut self, before: LoadReport, now: LoadReport) -> BusyTime {
        let mut tracked_us = std::mem::take(&mut self.ended_busy_us);
        if self.tracked.answers > 0.0 {
            tracked_us += now.reported_us.saturating_sub(self.busy_since_us);
            self.busy_since_us = self.busy_since_us.max(now.reported_us);
        }
        let is_all_work_tracked = tracked_us > 0 && self.untracked_answers == 0.0 && !self.has_remote_prefills;
        if self.tracked.answers == 0.0 {
            self.has_remote_prefills = false;
        }
        // A request that is open all the time proves nothing, because its client may just be slow.
        let elapsed_us = now.reported_us - before.reported_us;
        if is_all_work_tracked && tracked_us < elapsed_us {
            return BusyTime { us: tracked_us as f64, error_us: TRACKING_ERROR_US };
        }

        let busy_share = f64::from(before.running_requests > 0).midpoint(f64::from(now.running_requests > 0));
        let steady_requests = if is_all_work_tracked { 1 } else { STEADY_REQUESTS };
        let was_always_busy = before.running_requests.min(now.running_requests) >= steady_requests;
        let error_us = if was_always_busy { 0.0 } else { SAMPLING_ERROR * elapsed_us as f64 };
        BusyTime { us: busy_share * elapsed_us as f64, error_us }
    }

    /// Turns the current period into a sample if it is long enough. `counted_tokens` are the prompt tokens by which the
    /// counters have just risen.
    fn end_period_if_complete(&mut self, is_computing_prompt: bool, counted_tokens: f64) {
        // The index shows the last block of a prompt before the counters include it, so the previous reading matters
        // too.
        let has_uncounted_prompt = counted_tokens == 0.0 && (is_computing_prompt || self.was_computing_prompt);
        self.was_computing_prompt = is_computing_prompt;
        let complete_us = if has_uncounted_prompt {
            MAX_PERIOD_US
        } else if is_computing_prompt {
            PREFILL_PERIOD_US
        } else {
            MIN_PERIOD_US
        };
        if self.period.busy_us < complete_us {
            return;
        }
        let period = std::mem::take(&mut self.period);
        if period.steps >= 1.0 {
            self.samples.add(period.busy_us, [period.steps, period.tokens, period.read_tokens]);
        }
    }

    /// Detects the limit of slots: a lasting queue that isn't explained by prefills, transfers, memory or adapters.
    fn find_slots(&mut self, before: LoadReport, now: Reading, has_short_steps: bool) {
        let running = now.load.running_requests;
        if running > self.most_running {
            self.most_running = running;
            self.limited_us = None;
        }
        let is_at_maximum = running > 0 && running == self.most_running && before.running_requests == running;
        let has_queue = before.waiting_requests.min(now.load.waiting_requests) > now.blocked_requests;
        let has_memory = now.cache_tokens.is_none_or(|tokens| now.load.running_tokens < FREE_MEMORY_USAGE * tokens);
        let has_no_other_cause = has_short_steps && has_memory && self.has_adapter_places();
        let is_known_limit = self.limited_us.is_some();
        if is_at_maximum && has_queue && (has_no_other_cause || is_known_limit) {
            self.limited_us = Some(now.load.reported_us);
        }
    }
}

/// The work between two readings; `None` if either is missing or has no counters, or the counters aren't comparable.
fn work_between(before: Option<Reading>, now: Reading) -> Option<WorkCounters> {
    now.work?.since(before?.work?)
}
