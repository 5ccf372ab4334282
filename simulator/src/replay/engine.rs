//! Simulated engine: continuous batching in steps, first come first served.
//!
//! Each step computes one token for every answer in progress, and fills up with parts of prompts. A request waits until
//! the step has room for it, and the KV cache for its prompt and its whole answer. Only then its prompt is looked up in
//! the cache.

use crate::replay::kv_cache::{CacheChange, KvCache, StoredBlocks};
use crate::replay::model::{MAX_RUNNING, Model, Step};
use crate::replay::workload::Request;
use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::sync::Arc;

/// An engine. Requests are given by their number in the workload.
pub struct Engine<'a> {
    requests: &'a [Request],
    model: Model,
    cache: KvCache,
    waiting: VecDeque<usize>,
    /// Admitted requests whose prompt isn't complete.
    prompts: VecDeque<Prefill>,
    /// Last step and number of the requests whose answer is in progress.
    answers: BinaryHeap<Reverse<(u64, usize)>>,
    /// Tokens of these requests so far.
    answer_context: u64,
    steps: u64,
    result: StepResult,
}

/// Prompt that is being computed.
struct Prefill {
    request: usize,
    done_tokens: u64,
    /// Tokens that the current step adds.
    step_tokens: u64,
    stored_blocks: usize,
}

/// Changes by a step.
#[derive(Debug, Default, PartialEq)]
pub struct StepResult {
    /// Requests that were admitted, and the tokens of their prompts that were cached.
    pub admitted: Vec<(usize, u64)>,
    /// Requests that got their first token.
    pub answered: Vec<usize>,
    /// Requests that got their last token.
    pub finished: Vec<usize>,
    /// Change of the cache.
    pub cache: CacheChange,
}

impl<'a> Engine<'a> {
    /// Creates an idle engine with an empty cache.
    pub fn new(model: Model, requests: &'a [Request]) -> Self {
        Self {
            requests,
            model,
            cache: KvCache::new(&model),
            waiting: VecDeque::new(),
            prompts: VecDeque::new(),
            answers: BinaryHeap::new(),
            answer_context: 0,
            steps: 0,
            result: StepResult::default(),
        }
    }

    /// Adds a request to the queue.
    pub fn submit(&mut self, request: usize) {
        self.waiting.push_back(request);
    }

    /// Returns the number of requests that wait.
    pub fn waiting_requests(&self) -> usize {
        self.waiting.len()
    }

    /// Returns the prompt tokens of the requests that wait.
    pub fn waiting_tokens(&self) -> u64 {
        self.waiting.iter().map(|request| self.requests[*request].tokens).sum()
    }

    /// Returns the number of requests that were admitted.
    pub fn running_requests(&self) -> usize {
        self.prompts.len() + self.answers.len()
    }

    /// Returns the tokens that running requests hold in the KV cache.
    pub fn running_tokens(&self) -> u64 {
        self.cache.running_tokens()
    }

    /// Begins a step, and returns its duration in microseconds. `None` if there is nothing to do.
    pub fn begin_step(&mut self) -> Option<u64> {
        let answers = self.answers.len() as u64;
        let mut step = Step { tokens: answers, answer_context: self.answer_context, prompt_context: 0.0 };
        let mut at = 0;
        while step.tokens < self.model.step_tokens && (at < self.prompts.len() || self.admit_next()) {
            if let Some(prompt) = self.prompts.get_mut(at) {
                let rest = self.requests[prompt.request].tokens - prompt.done_tokens;
                prompt.step_tokens = rest.min(self.model.step_tokens - step.tokens);
                step.add_prompt(prompt.step_tokens, prompt.done_tokens);
            }
            at += 1;
        }
        (step.tokens > 0).then(|| self.model.step_us(&step))
    }

    /// Admits the request that has waited longest, if there is memory for it.
    fn admit_next(&mut self) -> bool {
        let Some(&number) = self.waiting.front() else { return false };
        if self.running_requests() >= MAX_RUNNING {
            return false;
        }
        let request = &self.requests[number];
        let cached = self.cache.cached_prefix(&request.blocks);
        let cached_tokens = cached as u64 * self.model.block_tokens;
        let private_tokens = request.tokens - cached_tokens + request.answer_tokens;
        let Some(evicted) = self.cache.admit(&request.blocks[..cached], private_tokens) else { return false };
        self.waiting.pop_front();
        // The last token is always computed.
        let done_tokens = cached_tokens.min(request.tokens - 1);
        self.prompts.push_back(Prefill { request: number, done_tokens, step_tokens: 0, stored_blocks: cached });
        self.result.admitted.push((number, done_tokens));
        self.result.cache.evicted.extend(evicted);
        true
    }

    /// Ends the step that was begun.
    pub fn end_step(&mut self) -> StepResult {
        self.steps += 1;
        self.answer_context += self.answers.len() as u64;
        self.store_blocks();
        while let Some(prompt) = self.prompts.front()
            && prompt.done_tokens == self.requests[prompt.request].tokens
        {
            let request = &self.requests[prompt.request];
            self.answers.push(Reverse((self.steps + request.answer_tokens - 1, prompt.request)));
            self.answer_context += request.tokens + 1;
            self.result.answered.push(prompt.request);
            self.prompts.pop_front();
        }
        while let Some(&Reverse((last_step, number))) = self.answers.peek()
            && last_step <= self.steps
        {
            let request = &self.requests[number];
            self.answers.pop();
            self.answer_context -= request.tokens + request.answer_tokens;
            self.cache.release(&request.blocks, request.tokens % self.model.block_tokens + request.answer_tokens);
            self.result.finished.push(number);
        }
        std::mem::take(&mut self.result)
    }

    /// Stores the blocks that the step has completed.
    fn store_blocks(&mut self) {
        for prompt in self.prompts.iter_mut().take_while(|prompt| prompt.step_tokens > 0) {
            prompt.done_tokens += std::mem::take(&mut prompt.step_tokens);
            let complete = (prompt.done_tokens / self.model.block_tokens) as usize;
            if complete > prompt.stored_blocks {
                let new = prompt.stored_blocks..complete;
                let prompt_blocks = &self.requests[prompt.request].blocks;
                prompt_blocks[new.clone()].iter().for_each(|block| self.cache.store(*block));
                self.result.cache.stored.push(StoredBlocks { prompt: Arc::clone(prompt_blocks), new });
                prompt.stored_blocks = complete;
            }
        }
    }
}

#[cfg(test)]
mod tests;
