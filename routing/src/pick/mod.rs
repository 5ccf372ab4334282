//! Chooses the engine that gives a request its first token soonest, without making other requests wait longer.
//!
//! The cost of an engine is the work that is queued there, plus the tokens of the prompt that it would have to compute, plus a small
//! share of what it got recently, so that the load is spread while nothing is queued.
//! Tokens that only one engine has cached count for more when all engines are busy: whoever gives them up then makes the queues
//! longer. Near-ties are decided by a hash of the prompt's beginning, so that pickers that don't talk to each other keep a
//! conversation on one engine.
//!
//! All amounts are tokens, so the speed of the engines needn't be known. Time is an argument: the module has no clock.
//! docs/ROUTING.md explains the terms, and `prefixd replay` compares them with other ways of choosing.

mod cost;
mod input;
mod queue;

use cost::{Cost, Weights};
pub use input::{Candidate, LoadReport, PromptBlocks};
pub use queue::Booking;
use queue::{EngineQueue, Work};
use std::collections::HashMap;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Engines within this share of the prompt's length from the lowest cost are near-ties.
const TIE_SHARE: f64 = 0.2;
/// Requests over which the mean of uncached tokens is taken.
const MEAN_REQUESTS: f64 = 50.0;

/// Chosen engine.
#[derive(Copy, Clone, Debug, PartialEq)]
pub struct Choice {
    /// Position of the engine among the candidates.
    pub engine: usize,
    /// Tokens of the prompt that it is expected to have, sent blocks included.
    pub cached_tokens: u32,
    /// What was counted for the request, to tell the picker how it goes on.
    pub booking: Booking,
}

/// What has become of a request.
#[derive(Copy, Clone, Debug)]
pub enum Progress<'a> {
    /// All blocks of a prompt are known of which only the beginning was, so that its end can be recognized in the index.
    Tokenized(&'a Arc<[u64]>),
    /// The caller will tell when the request has ended.
    Started,
    /// The prompt is computed.
    FirstToken,
    /// The engine didn't work on the request.
    Rejected {
        /// Time in microseconds.
        now_us: u64,
    },
    /// A request that was started is no longer in flight.
    Ended,
}

/// What one picker knows of its engines, which it tells apart by name, and of the requests that it sent to them.
#[derive(Debug, Default)]
pub struct Picker {
    engines: HashMap<Arc<str>, EngineQueue>,
    /// Engines at which a request was lost since [`Picker::take_lost`].
    lost: Vec<Arc<str>>,
    /// Uncached tokens of a request, as a moving average.
    mean_uncached: f64,
    /// Requests in that average.
    averaged: f64,
    /// Number of requests so far.
    requests: u64,
    /// Costs of the candidates of the latest request.
    costs: Vec<Cost>,
}

impl Picker {
    /// Forgets the engines for whose names `keep` returns false.
    pub fn retain(&mut self, keep: impl Fn(&str) -> bool) {
        self.engines.retain(|name, _| keep(name));
    }

    /// Records the newest load of an engine.
    pub fn report(&mut self, engine: &Arc<str>, report: LoadReport) {
        self.queue(engine).report(report);
    }

    /// Chooses an engine for a request, and remembers the request. `is_cached` tells whether the candidate at a position
    /// has a block, according to the index. `None` if there is no candidate.
    pub fn pick(
        &mut self,
        now_us: u64,
        prompt: &PromptBlocks,
        candidates: &[Candidate<'_>],
        mut is_cached: impl FnMut(usize, u64) -> bool,
    ) -> Option<Choice> {
        let (length, mean_uncached) = (f64::from(prompt.tokens), self.mean_uncached);
        let mut works = Vec::with_capacity(candidates.len());
        self.costs.clear();
        for (at, candidate) in candidates.iter().enumerate() {
            let engine = self.queue(candidate.engine);
            works
                .push(engine.queued_work(now_us, mean_uncached, candidate.reports_cache, |block| is_cached(at, block)));
            let blocks = engine.with_sent_blocks(now_us, &prompt.blocks, candidate.cached_blocks);
            let cached = candidate.tokens(prompt, blocks);
            // An engine always computes at least the last token.
            let uncached = length - f64::from(cached).min(length - 1.0);
            let cost = Cost { queued: 0.0, sent: engine.sent_tokens(now_us), uncached, cached };
            if std::mem::take(&mut engine.has_lost_request) {
                self.lost.push(Arc::clone(candidate.engine));
            }
            self.costs.push(cost);
        }
        self.costs.iter_mut().zip(comparable(&works)).for_each(|(cost, queued)| cost.queued = queued);
        let weights = Weights::new(&self.costs)?;
        let total = |cost: &Cost| weights.total(cost);
        let lowest = self.costs.iter().map(total).min_by(f64::total_cmp)?;
        let shared = shared_tokens(prompt, candidates);
        let first_own = prompt.blocks.get((shared / prompt.block_tokens.max(1)) as usize);
        let key = first_own.or(prompt.blocks.last()).copied().unwrap_or(prompt.conversation);
        let near = || self.costs.iter().enumerate().filter(|(_, cost)| total(cost) <= lowest + TIE_SHARE * length);
        // A conversation that has begun stays where it is.
        let has_begun = near().any(|(_, cost)| cost.cached > shared);
        let near = near().filter(|(_, cost)| !has_begun || cost.cached > shared);
        let (best, &Cost { uncached, .. }) =
            near.max_by_key(|(at, _)| xxh3_64_with_seed(candidates[*at].engine.as_bytes(), key))?;
        self.averaged = (self.averaged + 1.0).min(MEAN_REQUESTS);
        self.mean_uncached += (uncached - self.mean_uncached) / self.averaged;
        self.requests += 1;
        let booking = Booking { request_id: self.requests, sent_us: now_us, tokens: length, uncached };
        let booking = self.queue(candidates[best].engine).send(booking, prompt, &candidates[best]);
        Some(Choice { engine: best, cached_tokens: prompt.tokens - uncached as u32, booking })
    }

    /// Removes and returns the engines at which a request was lost: its prompt never appeared in the index.
    pub fn take_lost(&mut self) -> Vec<Arc<str>> {
        std::mem::take(&mut self.lost)
    }

    /// Records how a request goes on.
    pub fn update(&mut self, engine: &str, booking: &Booking, progress: Progress<'_>) {
        let Some(engine) = self.engines.get_mut(engine) else { return };
        match progress {
            Progress::Tokenized(blocks) => engine.complete(booking, blocks),
            Progress::Started => engine.in_flight_tokens += booking.tokens,
            Progress::FirstToken => engine.computed(booking),
            Progress::Rejected { now_us } => engine.cancel(now_us, booking),
            Progress::Ended => engine.in_flight_tokens = (engine.in_flight_tokens - booking.tokens).max(0.0),
        }
    }

    fn queue(&mut self, engine: &Arc<str>) -> &mut EngineQueue {
        self.engines.entry(Arc::clone(engine)).or_default()
    }
}

/// Queued tokens of each engine, on one scale. An engine that shows nothing is taken to be as busy as the others on
/// average. If any lacks a load report, what this picker has sent counts for all, so that none is preferred for it.
fn comparable(works: &[Work]) -> impl Iterator<Item = f64> {
    let observed = || works.iter().filter_map(|work| work.observed);
    let mean = observed().sum::<f64>() / observed().count().max(1) as f64;
    let all_report = works.iter().all(|work| work.has_report);
    works.iter().map(move |work| work.observed.unwrap_or(mean) + if all_report { 0.0 } else { work.sent })
}

/// Number of leading tokens that more than half of the candidates have: what many prompts share.
fn shared_tokens(prompt: &PromptBlocks, candidates: &[Candidate<'_>]) -> u32 {
    let mut cached: Vec<u32> =
        candidates.iter().map(|candidate| candidate.tokens(prompt, candidate.cached_blocks)).collect();
    let middle = cached.len() / 2;
    if cached.is_empty() { 0 } else { *cached.select_nth_unstable_by(middle, |a, b| b.cmp(a)).1 }
}

#[cfg(test)]
mod tests;
