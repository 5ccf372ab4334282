//! Models the limits of a replica: its decode time, its memory, its slots and its places for adapters.
//!
//! [`Capacity`] tracks the requests in flight and the metrics of one replica, and [`PoolStatistics`] has what the
//! replicas of a pool have in common. Together they give the [`Outlook`] of a new request. A replica that reports
//! nothing has a typical speed and no limits, so that only its requests in flight count.
//!
//! An *answer* is one sequence that the engine generates, and a *step* is one iteration of its scheduler. A request is
//! *tracked* if a node observes its response, and will therefore see its end.

mod coverage;
mod learning;
mod prefill_bound;
mod utilization;
mod window;

use crate::pick::decaying::DecayingSum;
use crate::pick::input::{LoadReport, MAX_UNPROVEN_TOKENS, Reading, Request};
use crate::pick::measured::Measured;
use crate::pick::step_time::{Samples, StepTime};
use coverage::Coverage;
use hashbrown::HashMap;
use learning::Period;
use prefill_bound::PrefillBound;
use utilization::RecentWork;
use window::{SLOW_GROWTH, Window};
use xxhash_rust::xxh3::xxh3_64;

/// Assumed length of an answer in tokens, and the number of observed answers that this assumption is worth.
const USUAL_ANSWER_TOKENS: f64 = 256.0;
const PRIOR_ANSWERS: f64 = 2.0;
/// Cap on the mean length of an answer.
const MAX_ANSWER_TOKENS: f64 = 4_096.0;
/// Maximum number of answers that count for one request.
const MAX_ANSWERS: u32 = 64;
/// The same for all prompts of a batch.
const MAX_BATCH_ANSWERS: u32 = 1_024;
/// Expected growth of a running answer before other answers end and free their memory, as a share of the mean length.
const GROWTH_SHARE: f64 = 0.125;
/// Standard deviation of the memory of an answer, relative to the mean.
const MEMORY_DEVIATION: f64 = 0.7;
/// How long an observed limit of slots is trusted. Afterwards the replica receives more requests, which tests the
/// limit.
const SLOTS_VALID_US: u64 = 120_000_000;
/// How long an adapter counts as being in use after its latest request.
const ADAPTER_USE_US: u64 = 60_000_000;
/// Maximum number of adapters that are remembered for a pool.
const MAX_ADAPTERS: usize = 1_024;

/// What a request occupies on its replica until it ends.
#[derive(Copy, Clone, Debug)]
pub(super) struct Footprint {
    pub(super) answers: u32,
    prompt_tokens: u32,
    /// See [`Request::max_answer_tokens`].
    max_answer_tokens: u32,
    /// Hash of the adapter's name; `None` for the base model.
    adapter: Option<u64>,
}

impl Footprint {
    pub(super) fn of(request: &Request) -> Self {
        let prompts = request.prompts.max(1);
        Self {
            answers: request.answers.clamp(1, MAX_ANSWERS.saturating_mul(prompts).min(MAX_BATCH_ANSWERS)),
            prompt_tokens: (request.tokens.max(request.claim.tokens) / prompts).min(MAX_UNPROVEN_TOKENS),
            max_answer_tokens: request.max_answer_tokens,
            adapter: (!request.adapter.is_empty()).then(|| xxh3_64(request.adapter.as_bytes())),
        }
    }
}

/// A number of answers, and the sum of their prompt tokens. A prefix that several answers share counts for each.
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

/// Statistics of a pool's recent requests, and the speed of its typical replica.
#[derive(Debug, Default)]
pub(super) struct PoolStatistics {
    pub(super) step_time: StepTime,
    /// The lowest [`Capacity::pace`] among the pool's replicas.
    fastest_pace: Option<f64>,
    /// Recent output tokens and finished answers, from the replicas whose metrics count tokens.
    generated_tokens: DecayingSum<60>,
    finished_answers: DecayingSum<60>,
    /// Recent requests, and their prompt tokens.
    requests: DecayingSum<60>,
    prompt_tokens: DecayingSum<60>,
    /// True once the metrics of any replica have counted tokens.
    has_counters: bool,
    /// In a pool without counters, the tokens by which the limits of recent requests are below [`USUAL_ANSWER_TOKENS`].
    tokens_below_usual: DecayingSum<60>,
    /// Time of the latest request for each adapter.
    adapters: HashMap<u64, u64>,
}

/// The current means of a pool, which stand in for what is unknown about a request or a replica.
#[derive(Copy, Clone, Debug)]
pub(super) struct Typical {
    step_time: StepTime,
    /// Mean length of an answer and of a prompt.
    answer_tokens: f64,
    prompt_tokens: f64,
    /// Number of adapters in use.
    adapters: usize,
    /// The untracked answers of a replica, as the mean over the replicas that report their load.
    untracked: Batch,
    /// The highest limit of slots among the replicas that report their load; infinite if one has no known limit.
    slots: Option<f64>,
    /// The highest finite limit of slots among those replicas.
    known_slots: Option<f64>,
    fastest_pace: f64,
}

impl PoolStatistics {
    /// Records a new request.
    pub(super) fn add(&mut self, now_us: u64, request: Footprint) {
        self.requests.add(now_us, 1.0);
        self.prompt_tokens.add(now_us, request.prompt_tokens.into());
        if !self.has_counters && request.max_answer_tokens > 0 {
            self.tokens_below_usual.add(now_us, (USUAL_ANSWER_TOKENS - f64::from(request.max_answer_tokens)).max(0.0));
        }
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
        let mean_below_usual = self.tokens_below_usual.at(now_us) / (self.requests.at(now_us) + PRIOR_ANSWERS);
        let assumed_tokens = (USUAL_ANSWER_TOKENS - mean_below_usual).max(1.0);
        let generated_tokens = self.generated_tokens.at(now_us) + PRIOR_ANSWERS * assumed_tokens;
        let answers = self.finished_answers.at(now_us).max(0.0) + PRIOR_ANSWERS;
        Typical {
            step_time: self.step_time,
            answer_tokens: (generated_tokens / answers).min(MAX_ANSWER_TOKENS),
            prompt_tokens: self.prompt_tokens.at(now_us) / self.requests.at(now_us).max(1.0),
            adapters: self.adapters.len(),
            untracked: Batch::default(),
            slots: None,
            known_slots: None,
            fastest_pace: self.fastest_pace.unwrap_or(1.0),
        }
    }
}

impl Typical {
    /// Sets the untracked load and the slots from the given replicas. A replica without load reports is assumed to have
    /// these values, so that it looks neither idle nor unlimited.
    pub(super) fn with_load_of<'c>(self, now_us: u64, replicas: impl Iterator<Item = &'c Capacity> + Clone) -> Self {
        let reporting = replicas.clone().filter(|replica| replica.report.is_some());
        let limits = reporting.map(|replica| replica.slots(now_us));
        let slots = limits.clone().reduce(f64::max);
        let known_slots = limits.filter(|slots| slots.is_finite()).reduce(f64::max);
        let mut mean = Batch::default();
        let mut count = 0.0;
        for replica in replicas {
            let Some(batch) = replica.untracked(now_us, &self) else { continue };
            count += 1.0;
            mean.answers += (batch.answers - mean.answers) / count;
            mean.prompt_tokens += (batch.prompt_tokens - mean.prompt_tokens) / count;
        }
        Self { untracked: mean, slots, known_slots, ..self }
    }

    /// The time that a batch adds to each step, in computed tokens. Its answers are half done on average.
    fn step_share(&self, batch: Batch) -> f64 {
        self.step_time.of_answers(batch.answers, batch.prompt_tokens + batch.answers * self.answer_tokens / 2.0)
    }
}

/// The prediction for a request's answer on a replica. Times are expressed as the prompt tokens that the replica could
/// compute in that time.
#[derive(Copy, Clone, Debug, Default)]
pub(super) struct Outlook {
    /// Number of answers that are already in flight.
    pub(super) other_answers: f64,
    /// Time from the first token of the request to its last.
    pub(super) duration: f64,
    /// Total time that the request's answers add to the other answers.
    pub(super) slowdown: f64,
    /// Time until the request has a slot, memory and a place for its adapter.
    pub(super) wait: f64,
    /// True if the request's adapter isn't running yet, and the pool uses more adapters than the replica has places.
    pub(super) takes_scarce_place: bool,
}

/// The requests in flight on one replica, and the limits that the replica has shown.
#[derive(Debug, Default)]
pub(super) struct Capacity {
    /// The tracked requests.
    tracked: Batch,
    /// Number of tracked requests for each adapter.
    adapters: HashMap<u64, u32>,
    /// Untracked requests that were sent after the latest report.
    unreported: Batch,
    /// The largest number of tracked answers since the latest report.
    most_tracked: f64,
    /// The smallest number of tracked answers since the latest report.
    least_tracked: f64,
    /// Number of tracked answers that the engine didn't count in its latest report, and in the report before it. An
    /// answer that is missing from both has ended in the engine, and its client has probably stopped reading.
    uncounted_answers: [f64; 2],
    /// Answers in the latest report beyond the tracked answers, such as those of clients that bypass the router.
    untracked_answers: f64,
    /// The latest load, which may come from a sidecar.
    report: Option<LoadReport>,
    /// The latest metrics that this node has read.
    reading: Option<Reading>,
    /// Answers that were sent after the latest reading.
    new_answers: f64,
    /// Since when the replica has had tracked requests without interruption, or the time of the latest reading if that
    /// is later.
    busy_since_us: u64,
    /// Time since the latest reading in which the replica had tracked requests, up to when it last had none.
    ended_busy_us: u64,
    /// True if tracked requests may be waiting for a prefill replica.
    pub(super) has_remote_prefills: bool,
    /// Busy time and work that aren't in `samples` yet.
    period: Period,
    /// True if a prefill may have been in progress at the latest reading.
    was_computing_prompt: bool,
    pub(super) samples: Samples,
    /// The most requests that have run at once.
    most_running: u32,
    /// When a queue last showed that `most_running` is the limit of slots.
    limited_us: Option<u64>,
    window: Window,
    prefill_bound: PrefillBound,
    coverage: Coverage,
    recent: RecentWork,
}

impl Capacity {
    /// Records a request that was just sent.
    pub(super) fn send(&mut self, now_us: u64, request: Footprint, uncached_tokens: u32) {
        self.window.uncached_tokens.add(now_us, uncached_tokens.into());
        self.window.sent.add(now_us, 1.0);
        self.prefill_bound.send(request.prompt_tokens);
        self.unreported.add(request);
        self.new_answers += f64::from(request.answers);
    }

    /// Records that an untracked request has ended, or is tracked from now on.
    pub(super) fn remove_unreported(&mut self, request: Footprint) {
        self.unreported.remove(request);
    }

    /// Forgets an old untracked request that was sent at `sent_us`, unless a report has already replaced it.
    pub(super) fn expire_unreported(&mut self, sent_us: u64, request: Footprint) {
        if self.report.is_none_or(|report| report.reported_us < sent_us) {
            self.unreported.remove(request);
        }
    }

    /// Records that the replica hasn't worked on a request.
    pub(super) fn withdraw(&mut self, request: Footprint) {
        self.new_answers -= f64::from(request.answers);
    }

    /// Records that a request is tracked from now on.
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
        self.least_tracked = self.least_tracked.min(self.tracked.answers);
        if self.tracked.answers == 0.0 {
            self.ended_busy_us += now_us.saturating_sub(self.busy_since_us);
        }
        if let Some(adapter) = request.adapter
            && let Some(count) = self.adapters.get_mut(&adapter)
        {
            *count -= 1;
            if *count == 0 {
                self.adapters.remove(&adapter);
            }
        }
    }

    /// Number of tracked answers.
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
        let token_us = self.counted_us_per_token(typical);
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

    /// The latest load report, unless it is too old or describes only one of several engines.
    pub(super) fn current_report(&self, now_us: u64) -> Option<LoadReport> {
        self.report.filter(|report| report.is_valid(now_us) && !self.has_several_engines(now_us))
    }

    /// Records a new load report.
    pub(super) fn report(&mut self, report: LoadReport) {
        self.untracked_answers = (report.requests() - self.most_tracked).max(0.0);
        self.uncounted_answers = [0.0, self.uncounted_answers[0]];
        // A request that waits for its separate prefill hasn't reached this replica.
        if !self.has_remote_prefills {
            self.uncounted_answers[0] = (self.least_tracked - report.requests()).max(0.0);
            let steadily_tracked = self.tracked.answers.min(self.window.tracked);
            self.coverage.report(report.reported_us, report.requests(), steadily_tracked);
        }
        self.window.report(report, self.blocked_requests(), self.tracked.answers);
        self.most_tracked = self.tracked.answers;
        self.least_tracked = self.tracked.answers;
        self.unreported = Batch::default();
        self.report = Some(report);
    }

    /// False if the tracked requests use more adapters than the replica can run at once.
    fn has_adapter_places(&self) -> bool {
        self.adapter_places().is_none_or(|places| self.adapters.len() <= places)
    }

    /// Number of adapters that can run at once; `None` if no limit is known.
    fn adapter_places(&self) -> Option<usize> {
        Some(self.reading?.adapter_places? as usize)
    }

    /// The replica's time for any work, relative to a typical replica; `None` if its counters haven't shown that.
    pub(super) fn pace(&self, typical: &Typical) -> Option<f64> {
        self.samples.pace(typical.step_time)
    }

    /// Microseconds of a prompt token according to the counters; `None` if they haven't shown that.
    pub(super) fn counted_us_per_token(&self, typical: &Typical) -> Option<f64> {
        Some(self.pace(typical)? * typical.step_time.token_us())
    }

    /// The pace to assume until the counters show it. A replica with counters is assumed to be as fast as the fastest,
    /// because a replica that looked slow would never get enough work to be measured.
    pub(super) fn prior_pace(&self, typical: &Typical) -> f64 {
        let has_counters = self.reading.is_some_and(|reading| reading.work.is_some());
        if has_counters { typical.fastest_pace } else { 1.0 }
    }

    /// Predicts the answer of a request that would have to compute `uncached` tokens.
    pub(super) fn outlook(&self, now_us: u64, request: Footprint, uncached: f64, typical: &Typical) -> Outlook {
        let others = self.batch(now_us, typical);
        let mut own = Batch::default();
        own.add(request);
        let slots = self.assumed_slots(now_us, typical);
        let max_running = slots.min(self.answers_that_fit(now_us, others, own, uncached, typical));

        // Answers beyond the limit wait, and don't lengthen the steps.
        let running = others.answers.min(max_running.max(1.0));
        let running_share = running / others.answers.max(1.0);
        let step = typical.step_time.fixed() + running_share * typical.step_share(others) + typical.step_share(own);
        let duration = typical.answer_tokens * step;
        let slowdown = typical.answer_tokens * others.answers * typical.step_share(own);

        // The request starts once enough other answers have ended. One ends every `duration / running`.
        let ends_to_await = (others.answers + own.answers - max_running).max(0.0).min(others.answers);
        let mut wait = ends_to_await * duration / running.max(1.0);
        let mut takes_scarce_place = false;
        let needs_new_place = request.adapter.is_some_and(|adapter| !self.adapters.contains_key(&adapter));
        if needs_new_place && let Some(places) = self.adapter_places() {
            let missing_places = (self.adapters.len() + 1).saturating_sub(places);
            wait += missing_places as f64 * duration;
            takes_scarce_place = typical.adapters > places;
        }
        Outlook { other_answers: others.answers, duration, slowdown, wait, takes_scarce_place }
    }

    /// True if a request would overflow the context that the slots share. The engine doesn't queue such a
    /// request, but fails it together with the running requests.
    pub(super) fn overflows_context(&self, now_us: u64, request: Footprint, typical: &Typical) -> bool {
        let Some(context_tokens) = self.reading.and_then(|reading| reading.shared_context_tokens) else { return false };
        let mut batch = self.batch(now_us, typical);
        let is_alone = batch.answers == 0.0;
        batch.add(request);
        !is_alone && batch.prompt_tokens + batch.answers * typical.answer_tokens > f64::from(context_tokens)
    }

    /// All answers in flight, tracked or not.
    fn batch(&self, now_us: u64, typical: &Typical) -> Batch {
        let untracked = self.untracked(now_us, typical).unwrap_or(typical.untracked);
        let [latest, previous] = self.uncounted_answers;
        let counted = (self.tracked.answers - latest.min(previous)).max(0.0);
        let counted_share = counted / self.tracked.answers.max(1.0);
        Batch {
            answers: counted + untracked.answers,
            prompt_tokens: counted_share * self.tracked.prompt_tokens + untracked.prompt_tokens,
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

    /// Number of requests that can run at once, as reported or observed; infinite if no limit is known.
    fn slots(&self, now_us: u64) -> f64 {
        if let Some(reported) = self.reading.and_then(|reading| reading.max_running) {
            return reported.into();
        }
        let was_limit_observed = self.limited_us.is_some_and(|limited_us| now_us < limited_us + SLOTS_VALID_US);
        if was_limit_observed { self.most_running.into() } else { f64::INFINITY }
    }

    /// The limit of slots with which answers are predicted. A replica that hasn't shown a limit is assumed to have that
    /// of the others, unless it has run more requests. It would otherwise seem to have room for a whole burst.
    fn assumed_slots(&self, now_us: u64, typical: &Typical) -> f64 {
        if self.report.is_none() {
            return typical.slots.unwrap_or(f64::INFINITY);
        }
        let slots = self.slots(now_us);
        match typical.known_slots {
            Some(known_slots) if slots.is_infinite() => known_slots.max(SLOW_GROWTH * f64::from(self.most_running)),
            _ => slots,
        }
    }

    /// Number of answers that fit into the KV cache at once, including the `own` answers of a new request that must
    /// compute `uncached` tokens. Infinite if the size or the usage of the cache is unknown.
    ///
    /// ```text
    /// fit = own answers + (cache - own tokens) / (tokens per other + growth) - margin
    ///
    /// growth           = GROWTH_SHARE × mean answer
    /// tokens per other = reported tokens in use / requests that hold memory
    /// shared           = max(0, mean prompt of the others + mean answer / 2 - tokens per other)
    /// own tokens       = max(uncached, own prompt - shared) + own answers × growth
    /// margin           = MEMORY_DEVIATION × √(other answers)
    /// ```
    ///
    /// Without sharing, each other answer would hold its prompt and half of a mean answer. `shared` is the amount by
    /// which the reported memory falls short of that, and the new request is assumed to share as many tokens. The
    /// margin is one standard deviation of the others' total memory.
    fn answers_that_fit(&self, now_us: u64, others: Batch, own: Batch, uncached: f64, typical: &Typical) -> f64 {
        let Some(Reading { cache_tokens: Some(cache_tokens), blocked_requests, .. }) = self.reading else {
            return f64::INFINITY;
        };
        let Some(report) = self.report.filter(|report| report.is_valid(now_us)) else { return f64::INFINITY };
        let growth = GROWTH_SHARE * typical.answer_tokens;
        let mean_prompt = others.prompt_tokens / others.answers.max(1.0);
        let holders = report.running_requests.saturating_add(blocked_requests);
        let tokens_per_other = if holders == 0 { mean_prompt } else { report.running_tokens / f64::from(holders) };
        let shared = (mean_prompt + typical.answer_tokens / 2.0 - tokens_per_other).max(0.0);
        let own_prompt = own.prompt_tokens / own.answers;
        let own_tokens = (own_prompt - shared).max(uncached) + own.answers * growth;
        let margin = MEMORY_DEVIATION * others.answers.sqrt();
        own.answers + (cache_tokens - own_tokens) / (tokens_per_other + growth) - margin
    }
}

#[cfg(test)]
mod tests;
