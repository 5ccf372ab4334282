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
use queue::EngineQueue;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Engines within this share of the prompt's length from the lowest cost are near-ties.
const TIE_SHARE: f64 = 0.2;
/// Requests over which the mean of uncached tokens is taken.
const MEAN_REQUESTS: f64 = 50.0;

/// Chosen engine.
#[derive(Copy, Clone, Debug, PartialEq)]
pub struct Choice {
    /// Number of the engine.
    pub engine: usize,
    /// Tokens of the prompt that it is expected to have, sent blocks included.
    pub cached_tokens: u32,
    /// Id of the request, for [`Picker::complete`].
    pub request_id: u64,
}

/// What one picker knows of the engines of a model, and of the requests that it sent to them.
#[derive(Debug, Default)]
pub struct Picker {
    engines: Vec<EngineQueue>,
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
    /// Replaces the list of engines. Those that were in it before keep their state.
    pub fn set_engines(&mut self, names: &[Arc<str>]) {
        let mut old = std::mem::take(&mut self.engines);
        let state = |name: &Arc<str>| match old.iter().position(|engine| engine.name() == name) {
            Some(at) => old.swap_remove(at),
            None => EngineQueue::new(Arc::clone(name)),
        };
        self.engines = names.iter().map(state).collect();
    }

    /// Records the newest load of an engine.
    pub fn report(&mut self, engine: usize, report: LoadReport) {
        if let Some(engine) = self.engines.get_mut(engine) {
            engine.report(report);
        }
    }

    /// Chooses an engine for a request, and remembers the request. `is_cached` tells whether an engine has a block, according to
    /// the index. `None` if there is no candidate.
    pub fn pick(
        &mut self,
        now_us: u64,
        prompt: &PromptBlocks,
        candidates: &[Candidate],
        mut is_cached: impl FnMut(usize, u64) -> bool,
    ) -> Option<Choice> {
        let length = f64::from(prompt.tokens);
        self.costs.clear();
        for &Candidate { engine: number, cached_blocks } in candidates {
            let engine = self.engines.get_mut(number)?;
            let queued = engine.queued_work(now_us, self.mean_uncached, |block| is_cached(number, block));
            let blocks = engine.with_sent_blocks(now_us, &prompt.blocks, cached_blocks);
            let cached = f64::from(blocks) * f64::from(prompt.block_tokens);
            // An engine always computes at least the last token.
            let uncached = length - cached.min(length - 1.0);
            self.costs.push(Cost { queued, sent: engine.sent_tokens(now_us), uncached, blocks });
        }
        let weights = Weights::new(&self.costs)?;
        let total = |cost: &Cost| weights.total(cost);
        let lowest = self.costs.iter().map(total).min_by(f64::total_cmp)?;
        let shared = shared_blocks(candidates);
        let key = prompt.blocks.get(shared as usize).or(prompt.blocks.last()).copied().unwrap_or_default();
        let near = || candidates.iter().zip(&self.costs).filter(|(_, cost)| total(cost) <= lowest + TIE_SHARE * length);
        // A conversation that has begun stays where it is.
        let has_begun = near().any(|(_, cost)| cost.blocks > shared);
        let rank = |candidate: &Candidate| {
            let name = self.engines.get(candidate.engine).map_or(&[][..], |engine| engine.name().as_bytes());
            xxh3_64_with_seed(name, key)
        };
        let near = near().filter(|(_, cost)| !has_begun || cost.blocks > shared);
        let (best, Cost { uncached, .. }) = near.max_by_key(|(candidate, _)| rank(candidate))?;
        let uncached = *uncached;
        self.averaged = (self.averaged + 1.0).min(MEAN_REQUESTS);
        self.mean_uncached += (uncached - self.mean_uncached) / self.averaged;
        self.requests += 1;
        let engine = self.engines.get_mut(best.engine)?;
        engine.send(self.requests, now_us, prompt, uncached, best.cached_blocks);
        let cached_tokens = prompt.tokens - uncached as u32;
        Some(Choice { engine: best.engine, cached_tokens, request_id: self.requests })
    }

    /// Sets all blocks of a request whose prompt wasn't complete, so that its end can be recognized in the index.
    pub fn complete(&mut self, request_id: u64, blocks: &Arc<[u64]>) {
        _ = self.engines.iter_mut().any(|engine| engine.complete(request_id, blocks));
    }
}

/// Number of leading blocks that more than half of the candidates have, according to the index: what many prompts share.
fn shared_blocks(candidates: &[Candidate]) -> u32 {
    let mut cached: Vec<u32> = candidates.iter().map(|candidate| candidate.cached_blocks).collect();
    let middle = cached.len() / 2;
    if cached.is_empty() { 0 } else { *cached.select_nth_unstable_by(middle, |a, b| b.cmp(a)).1 }
}

#[cfg(test)]
mod tests;
