//! What a replica can take: its decode time, its memory, its slots and its places for adapters.
//!
//! [`Capacity`] follows the requests in flight and the metrics of one replica, and [`PoolStatistics`] has what the replicas of a
//! pool have in common. Together they give the [`Outlook`] of a new request. A replica that reports nothing has a
//! typical speed and no limits, so that only its requests in flight count.

mod utilization;
mod window;

use crate::pick::decaying::DecayingSum;
use crate::pick::input::{LoadReport, MAX_UNPROVEN_TOKENS, Reading, Request, WorkCounters};
use crate::pick::measured::Measured;
use crate::pick::step_time::{Samples, StepTime};
use hashbrown::HashMap;
use utilization::RecentWork;
use window::Window;
use xxhash_rust::xxh3::xxh3_64;

/// Tokens of an answer before anything is known, the weight of that prior in answers, and the cap on the mean.
const USUAL_ANSWER_TOKENS: f64 = 256.0;
const PRIOR_ANSWERS: f64 = 2.0;
const MAX_ANSWER_TOKENS: f64 = 4_096.0;
/// Most answers that count for one request.
const MAX_ANSWERS: u32 = 64;
/// Share of a mean answer by which the memory of each running request is expected to grow before others end.
const GROWTH_SHARE: f64 = 0.125;
/// Standard deviation of the memory of a request, relative to the mean. One deviation of the batch's sum is kept free.
const MEMORY_MARGIN: f64 = 0.7;
/// Busy time in one sample. Replicas count a prompt all at once, so a sample ends between two prefills. Under constant
/// prefills, it is longer and ends when a prompt has just been counted.
const MIN_PERIOD_US: f64 = 1.5e6;
const PREFILL_PERIOD_US: f64 = 10e6;
const MAX_PERIOD_US: f64 = 120e6;
/// Error of a busy time that tracked requests show, since it includes the network and the API server.
const TRACKING_ERROR_US: f64 = 300_000.0;
/// Error of a busy time that only two readings show, as a multiple of their distance. With this many running requests
/// in both, the replica was hardly idle in between.
const SAMPLING_ERROR: f64 = 1.5;
const STEADY_REQUESTS: u32 = 3;
/// Readings that are further apart say nothing about the time between them.
const MAX_GAP_US: u64 = 30_000_000;
/// A queue shows a limit of slots if the memory is at most this full, and a step takes at most this many times as long
/// as its answers do.
const FREE_MEMORY_USAGE: f64 = 0.8;
const SHORT_STEP_FACTOR: f64 = 3.0;
/// Time after which a limit of slots is tested again.
const SLOTS_VALID_US: u64 = 120_000_000;
/// Time for which an adapter counts as being in use, and the number of adapters that are remembered.
const ADAPTER_USE_US: u64 = 60_000_000;
const MAX_ADAPTERS: usize = 1_024;

/// What a request occupies on its replica until it ends.
#[derive(Copy, Clone, Debug)]
pub(super) struct Footprint {
    pub(super) answers: u32,
    prompt_tokens: u32,
    /// Hash of its adapter.
    adapter: Option<u64>,
}

impl Footprint {
    pub(super) fn of(request: &Request) -> Self {
        Self {
            answers: request.answers.clamp(1, MAX_ANSWERS),
            prompt_tokens: request.tokens.max(request.claim.tokens).min(MAX_UNPROVEN_TOKENS),
            adapter: (!request.adapter.is_empty()).then(|| xxh3_64(request.adapter.as_bytes())),
        }
    }
}

/// Answers, and the sum of their prompt tokens. A prefix that several answers share counts for each.
#[derive(Copy, Clone, Debug, Default)]
struct Batch {
    answers: f64,
    prompt_tokens: f64,
}

impl Batch {
    fn add(&mut self, request: Footprint) {
        self.answers += f64::from(request.answers);
        self.prompt_tokens += f64::from(request.answers * request.prompt_tokens);
    }

    fn remove(&mut self, request: Footprint) {
        self.answers = (self.answers - f64::from(request.answers)).max(0.0);
        self.prompt_tokens = (self.prompt_tokens - f64::from(request.answers * request.prompt_tokens)).max(0.0);
    }
}

/// The requests and the typical replica of a pool.
#[derive(Debug, Default)]
pub(super) struct PoolStatistics {
    pub(super) step_time: StepTime,
    /// The lowest measured pace.
    fastest_pace: Option<f64>,
    /// Recent tokens and answers of the replicas that count their tokens.
    generated_tokens: DecayingSum<60>,
    finished_answers: DecayingSum<60>,
    /// Recent requests, and their prompt tokens.
    requests: DecayingSum<60>,
    prompt_tokens: DecayingSum<60>,
    /// Time of the latest request for each adapter.
    adapters: HashMap<u64, u64>,
}

/// The current means of a pool.
#[derive(Copy, Clone, Debug)]
pub(super) struct Typical {
    step_time: StepTime,
    answer_tokens: f64,
    prompt_tokens: f64,
    adapters: usize,
    /// The answers that no node tracks, as the mean of the replicas that report their load.
    untracked: Batch,
    /// The most slots of these replicas.
    slots: Option<f64>,
    fastest_pace: f64,
}

impl PoolStatistics {
    /// Records a new request.
    pub(super) fn add(&mut self, now_us: u64, request: Footprint) {
        self.requests.add(now_us, 1.0);
        self.prompt_tokens.add(now_us, request.prompt_tokens.into());
        if let Some(adapter) = request.adapter
            && (self.adapters.len() < MAX_ADAPTERS || self.adapters.contains_key(&adapter))
        {
            self.adapters.insert(adapter, now_us);
        }
    }

    /// Fits the time of a step to the samples of the pool's replicas, and forgets unused adapters.
    pub(super) fn refresh(&mut self, now_us: u64, replicas: &[&Samples]) {
        self.step_time = self.step_time.refit(replicas);
        self.fastest_pace = replicas.iter().filter_map(|samples| samples.pace(self.step_time)).reduce(f64::min);
        self.adapters.retain(|_, used_us| now_us < *used_us + ADAPTER_USE_US);
    }

    pub(super) fn typical(&self, now_us: u64) -> Typical {
        let generated_tokens = self.generated_tokens.at(now_us) + PRIOR_ANSWERS * USUAL_ANSWER_TOKENS;
        let answers = self.finished_answers.at(now_us).max(0.0) + PRIOR_ANSWERS;
        Typical {
            step_time: self.step_time,
            answer_tokens: (generated_tokens / answers).min(MAX_ANSWER_TOKENS),
            prompt_tokens: self.prompt_tokens.at(now_us) / self.requests.at(now_us).max(1.0),
            adapters: self.adapters.len(),
            untracked: Batch::default(),
            slots: None,
            fastest_pace: self.fastest_pace.unwrap_or(1.0),
        }
    }
}

impl Typical {
    /// Adds the mean untracked load and the slots of some replicas, so that a replica without reports looks neither idle nor
    /// unlimited.
    pub(super) fn with_load_of<'c>(self, now_us: u64, replicas: impl Iterator<Item = &'c Capacity> + Clone) -> Self {
        let reporting = replicas.clone().filter(|replica| replica.report.is_some());
        let slots = reporting.map(|replica| replica.slots(now_us)).reduce(f64::max);
        let mut mean = Batch::default();
        for (batch, count) in replicas.filter_map(|replica| replica.untracked(now_us, &self)).zip(1_u32..) {
            mean.answers += (batch.answers - mean.answers) / f64::from(count);
            mean.prompt_tokens += (batch.prompt_tokens - mean.prompt_tokens) / f64::from(count);
        }
        Self { untracked: mean, slots, ..self }
    }

    /// The time that a batch adds to each step, in computed tokens. Its answers are half done on average.
    fn step_share(&self, batch: Batch) -> f64 {
        self.step_time.of_answers(batch.answers, batch.prompt_tokens + batch.answers * self.answer_tokens / 2.0)
    }
}

/// What a request can expect of a replica. Times are in tokens that the replica could compute instead.
#[derive(Copy, Clone, Debug, Default)]
pub(super) struct Outlook {
    /// Answers that are in flight.
    pub(super) other_answers: f64,
    /// Time from the first token of the request to its last.
    pub(super) duration: f64,
    /// Time that its answers add to all other answers.
    pub(super) slowdown: f64,
    /// Time until it has a slot, memory and a place for its adapter.
    pub(super) wait: f64,
    /// True if its adapter would take a further place, and the pool uses more adapters than the replica has places.
    pub(super) takes_scarce_place: bool,
}

/// The requests in flight on one replica, and the limits that the replica has shown.
#[derive(Debug, Default)]
pub(super) struct Capacity {
    /// Requests whose end a node will see, and their number for each adapter.
    tracked: Batch,
    adapters: HashMap<u64, u32>,
    /// Other requests that were sent after the latest report.
    unreported: Batch,
    /// The largest number of tracked answers since the latest report.
    most_tracked: f64,
    /// Answers in that report beyond the tracked answers, such as those of clients that bypass the router.
    untracked_answers: f64,
    /// The latest load, which may come from a sidecar.
    report: Option<LoadReport>,
    /// The latest metrics that this node has read.
    reading: Option<Reading>,
    /// Answers that were sent after that reading.
    new_answers: f64,
    /// Start of the current period with tracked requests, or the time of the latest reading if that is later.
    busy_since_us: u64,
    /// Total length of the periods with tracked requests that have ended since the latest reading.
    ended_busy_us: u64,
    /// True if tracked requests may be waiting for a prefill replica.
    pub(super) has_remote_prefills: bool,
    /// Busy time and work that aren't in `samples` yet.
    period_us: f64,
    period_work: [f64; 3],
    /// True if a prefill may have been in progress at the latest reading.
    was_computing_prompt: bool,
    pub(super) samples: Samples,
    /// The most requests that have run at once, and when a queue last showed that number to be a limit.
    most_running: u32,
    limited_us: Option<u64>,
    window: Window,
    recent: RecentWork,
}

impl Capacity {
    /// Records a request that was just sent.
    pub(super) fn send(&mut self, now_us: u64, request: Footprint, uncached_tokens: u32) {
        self.window.uncached_tokens.add(now_us, uncached_tokens.into());
        self.window.sent.add(now_us, 1.0);
        self.unreported.add(request);
        self.new_answers += f64::from(request.answers);
    }

    /// Records that a sent request has ended, or is tracked from now on.
    pub(super) fn remove_unreported(&mut self, request: Footprint) {
        self.unreported.remove(request);
    }

    /// Records that the replica hasn't worked on a request.
    pub(super) fn withdraw(&mut self, request: Footprint) {
        self.new_answers -= f64::from(request.answers);
    }

    /// Records that a node will see the end of a request.
    pub(super) fn track(&mut self, now_us: u64, request: Footprint) {
        if self.tracked.answers == 0.0 {
            self.busy_since_us = now_us;
        }
        self.tracked.add(request);
        self.most_tracked = self.most_tracked.max(self.tracked.answers);
        if let Some(adapter) = request.adapter {
            *self.adapters.entry(adapter).or_default() += 1;
        }
    }

    /// Records that a request is no longer tracked.
    pub(super) fn untrack(&mut self, now_us: u64, request: Footprint) {
        self.tracked.remove(request);
        if self.tracked.answers == 0.0 {
            self.ended_busy_us += now_us.saturating_sub(self.busy_since_us);
        }
        let Some(adapter) = request.adapter else { return };
        match self.adapters.get_mut(&adapter) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = self.adapters.remove(&adapter),
        }
    }

    /// Answers in flight whose end a node will see.
    pub(super) fn tracked_answers(&self) -> f64 {
        self.tracked.answers
    }

    /// Answers that are tracked, reported, or sent since the latest report.
    pub(super) fn open_answers(&self) -> f64 {
        self.tracked.answers + self.untracked_answers + self.unreported.answers
    }

    /// The speed and the limits that the replica has shown.
    pub(super) fn measured(&self, now_us: u64, typical: &Typical) -> Measured {
        let times = typical.step_time;
        let token_us = self.pace(typical).map(|pace| pace * times.token_us());
        Measured {
            step_us: token_us.map(|token_us| token_us * times.fixed()),
            token_us,
            read_us: token_us.map(|token_us| token_us * times.of_answers(0.0, 1.0)),
            cache_tokens: self.reading.and_then(|reading| reading.cache_tokens),
            slots: Some(self.slots(now_us)).filter(|slots| slots.is_finite()),
        }
    }

    /// Prompt tokens of the tracked answers.
    pub(super) fn tracked_tokens(&self) -> f64 {
        self.tracked.prompt_tokens
    }

    /// Answers that are tracked or reported.
    pub(super) fn known_answers(&self) -> f64 {
        self.tracked.answers + self.untracked_answers
    }

    /// See [`Reading::blocked_requests`].
    pub(super) fn blocked_requests(&self) -> u32 {
        self.reading.map_or(0, |reading| reading.blocked_requests)
    }

    /// Records a new load report.
    pub(super) fn report(&mut self, report: LoadReport) {
        self.untracked_answers = (report.requests() - self.most_tracked).max(0.0);
        self.window.report(report, self.blocked_requests(), self.tracked.answers);
        self.most_tracked = self.tracked.answers;
        self.unreported = Batch::default();
        self.report = Some(report);
    }

    /// Learns from the replica's metrics. `is_computing_prompt` is true if a prefill may be in progress.
    pub(super) fn read(&mut self, reading: Reading, is_computing_prompt: bool, statistics: &mut PoolStatistics) {
        let now_us = reading.load.reported_us;
        if self.reading.is_some_and(|before| before.load.reported_us >= now_us) {
            return;
        }
        let before = self.reading.replace(reading).filter(|before| now_us < before.load.reported_us + MAX_GAP_US);
        let new_answers = std::mem::take(&mut self.new_answers);
        let (busy_us, error_us) = self.take_busy_us(before.unwrap_or(reading).load, reading.load);
        let Some((before, work)) = before.and_then(|before| Some((before.load, reading.work?.since(before.work?)?)))
        else {
            // The replica may have restarted with other limits.
            self.most_running = 0;
            self.limited_us = None;
            return;
        };
        statistics.generated_tokens.add(now_us, work.generated_tokens);
        let finished_answers = new_answers + before.requests() - reading.load.requests();
        statistics.finished_answers.add(now_us, finished_answers);

        let typical = statistics.typical(now_us);
        let batch = self.batch(now_us, &typical);
        let prompt_tokens =
            if batch.answers > 0.0 { batch.prompt_tokens / batch.answers } else { typical.prompt_tokens };
        let WorkCounters { steps, generated_tokens, computed_tokens } = work;
        let read_tokens = generated_tokens * (prompt_tokens + typical.answer_tokens / 2.0);
        self.recent.computed_tokens.add(now_us, computed_tokens);
        self.recent.generated_tokens.add(now_us, generated_tokens);
        self.recent.read_tokens.add(now_us, read_tokens);
        self.recent.answers.add(now_us, finished_answers);
        let mean_running = f64::from(before.running_requests).midpoint(reading.load.running_requests.into());
        let steps = steps.unwrap_or(generated_tokens / mean_running.max(1.0));
        if generated_tokens > 0.0 || busy_us > 0.0 {
            self.samples.add_error(error_us);
        }
        // The index shows the last block of a prompt before the counters do.
        let was_computing_prompt = std::mem::replace(&mut self.was_computing_prompt, is_computing_prompt);
        let full_period_us = if computed_tokens == 0.0 && (is_computing_prompt || was_computing_prompt) {
            MAX_PERIOD_US
        } else if is_computing_prompt {
            PREFILL_PERIOD_US
        } else {
            MIN_PERIOD_US
        };
        self.add_work(busy_us, [steps, computed_tokens + generated_tokens, read_tokens], full_period_us);

        let step_time = typical.step_time;
        let decode_tokens = steps * step_time.fixed() + step_time.of_answers(generated_tokens, read_tokens);
        let decode_us = decode_tokens * step_time.token_us() * self.pace(&typical).unwrap_or(1.0);
        self.find_slots(before, reading, SHORT_STEP_FACTOR * decode_us > busy_us);
    }

    /// The time for which the replica has worked between two readings, and the possible error. Tracked requests show
    /// that time if there are no others, and if no slow client keeps a request open throughout.
    fn take_busy_us(&mut self, before: LoadReport, now: LoadReport) -> (f64, f64) {
        let mut tracked_us = std::mem::take(&mut self.ended_busy_us);
        if self.tracked.answers > 0.0 {
            tracked_us += now.reported_us.saturating_sub(self.busy_since_us);
            self.busy_since_us = self.busy_since_us.max(now.reported_us);
        }
        let elapsed_us = now.reported_us - before.reported_us;
        let is_tracked = tracked_us > 0 && self.untracked_answers == 0.0 && !self.has_remote_prefills;
        self.has_remote_prefills &= self.tracked.answers > 0.0;
        if is_tracked && tracked_us < elapsed_us {
            return (tracked_us as f64, TRACKING_ERROR_US);
        }
        let busy_share = f64::from(before.running_requests > 0).midpoint(f64::from(now.running_requests > 0));
        let least_running = before.running_requests.min(now.running_requests);
        let was_always_busy = least_running >= if is_tracked { 1 } else { STEADY_REQUESTS };
        (busy_share * elapsed_us as f64, if was_always_busy { 0.0 } else { SAMPLING_ERROR * elapsed_us as f64 })
    }

    /// Adds steps, computed tokens and read tokens to the current period, and ends the period if it is long enough.
    fn add_work(&mut self, busy_us: f64, work: [f64; 3], full_period_us: f64) {
        self.period_us += busy_us;
        for (sum, new) in self.period_work.iter_mut().zip(work) {
            *sum += new;
        }
        if self.period_us < full_period_us {
            return;
        }
        let period_us = std::mem::take(&mut self.period_us);
        let work @ [steps, ..] = std::mem::take(&mut self.period_work);
        if steps >= 1.0 {
            self.samples.add(period_us, work);
        }
    }

    /// A lasting queue that neither prefills, transfers, memory nor adapters explain shows that all slots are taken.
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
        if is_at_maximum && has_queue && (has_no_other_cause || self.limited_us.is_some()) {
            self.limited_us = Some(now.load.reported_us);
        }
    }

    /// False if some requests wait for a place for their adapter.
    fn has_adapter_places(&self) -> bool {
        self.reading
            .and_then(|reading| reading.adapter_places)
            .is_none_or(|places| self.adapters.len() <= places as usize)
    }

    /// The replica's time for any work, relative to a typical replica; `None` if its counters haven't shown that.
    pub(super) fn pace(&self, typical: &Typical) -> Option<f64> {
        self.samples.pace(typical.step_time)
    }

    /// The pace to assume until the counters show it. A replica that looked slow would never get the work to be measured.
    pub(super) fn prior_pace(&self, typical: &Typical) -> f64 {
        if self.reading.is_some_and(|reading| reading.work.is_some()) { typical.fastest_pace } else { 1.0 }
    }

    /// The outlook of a request.
    pub(super) fn outlook(&self, now_us: u64, request: Footprint, uncached: f64, typical: &Typical) -> Outlook {
        let batch = self.batch(now_us, typical);
        let mut own = Batch::default();
        own.add(request);
        let slots = typical.slots.filter(|_| self.report.is_none()).unwrap_or(self.slots(now_us));
        let limit = slots.min(self.answers_that_fit(now_us, batch, own, uncached, typical));
        let running = batch.answers.min(limit.max(1.0));
        let running_share = running / batch.answers.max(1.0);
        let step = typical.step_time.fixed() + running_share * typical.step_share(batch) + typical.step_share(own);
        let duration = typical.answer_tokens * step;

        let needed_ends = (batch.answers + own.answers - limit).max(0.0).min(batch.answers);
        let mut wait = needed_ends * duration / running.max(1.0);
        let mut takes_scarce_place = false;
        if let Some(places) = self.reading.and_then(|reading| reading.adapter_places)
            && request.adapter.is_some_and(|adapter| !self.adapters.contains_key(&adapter))
        {
            wait += (self.adapters.len() + 1).saturating_sub(places as usize) as f64 * duration;
            takes_scarce_place = typical.adapters > places as usize;
        }
        let slowdown = typical.answer_tokens * batch.answers * typical.step_share(own);
        Outlook { other_answers: batch.answers, duration, slowdown, wait, takes_scarce_place }
    }

    /// True if a request would overflow the context that the slots share. The replica doesn't queue such a
    /// request, but fails it together with the running requests.
    pub(super) fn overflows_context(&self, now_us: u64, request: Footprint, typical: &Typical) -> bool {
        let Some(context_tokens) = self.reading.and_then(|reading| reading.shared_context_tokens) else { return false };
        let mut batch = self.batch(now_us, typical);
        let is_alone = batch.answers == 0.0;
        batch.add(request);
        !is_alone && batch.prompt_tokens + batch.answers * typical.answer_tokens > f64::from(context_tokens)
    }

    /// All answers in flight.
    fn batch(&self, now_us: u64, typical: &Typical) -> Batch {
        let untracked = self.untracked(now_us, typical).unwrap_or(typical.untracked);
        Batch {
            answers: self.tracked.answers + untracked.answers,
            prompt_tokens: self.tracked.prompt_tokens + untracked.prompt_tokens,
        }
    }

    /// The answers that no node tracks; `None` without a current report.
    fn untracked(&self, now_us: u64, typical: &Typical) -> Option<Batch> {
        let report = self.report.filter(|report| report.is_valid(now_us))?;
        let reported_tokens = self.untracked_answers * typical.prompt_tokens.max(report.tokens_per_request());
        Some(Batch {
            answers: self.untracked_answers + self.unreported.answers,
            prompt_tokens: reported_tokens + self.unreported.prompt_tokens,
        })
    }

    /// Requests that can run at once; infinite if no limit is known.
    fn slots(&self, now_us: u64) -> f64 {
        let found = self.limited_us.is_some_and(|at_us| now_us < at_us + SLOTS_VALID_US).then_some(self.most_running);
        self.reading.and_then(|reading| reading.max_running).or(found).map_or(f64::INFINITY, f64::from)
    }

    /// Answers for which the memory suffices, if those of a new request are among them; infinite if that isn't known.
    fn answers_that_fit(&self, now_us: u64, batch: Batch, own: Batch, uncached: f64, typical: &Typical) -> f64 {
        let Some(Reading { cache_tokens: Some(cache_tokens), blocked_requests, .. }) = self.reading else {
            return f64::INFINITY;
        };
        let Some(report) = self.report.filter(|report| report.is_valid(now_us)) else { return f64::INFINITY };
        let growth = GROWTH_SHARE * typical.answer_tokens;
        let unshared = batch.prompt_tokens / batch.answers.max(1.0);
        // The report shows how much of their prompts the requests share.
        let holders = report.running_requests.saturating_add(blocked_requests);
        let other_tokens = if holders == 0 { unshared } else { report.running_tokens / f64::from(holders) };
        let own_prompt = own.prompt_tokens / own.answers;
        let shared_tokens = (unshared + typical.answer_tokens / 2.0 - other_tokens).max(0.0);
        let own_tokens = (own_prompt - shared_tokens).max(uncached) + own.answers * growth;
        let margin = MEMORY_MARGIN * batch.answers.sqrt();
        own.answers + (cache_tokens - own_tokens) / (other_tokens + growth) - margin
    }
}

#[cfg(test)]
mod tests;
