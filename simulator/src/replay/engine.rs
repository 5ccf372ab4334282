//! Simulated engine: continuous batching in steps, first come first served.
//!
//! Each step computes one token for every answer in progress, and fills up with parts of prompts. A request waits until
//! the step has room for it, and the KV cache for its prompt and its whole answer. Only then its prompt is looked up in
//! the cache, and a [`Transfer`] of blocks that are elsewhere begins. Other requests go on during a transfer.

use crate::replay::kv_cache::{CacheChange, KvCache, StoredBlocks};
use crate::replay::model::{MAX_RUNNING, Model, Step};
use crate::replay::workload::Request;
use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap, VecDeque};
use std::sync::Arc;

/// An engine. Requests are given by their number in the workload.
pub struct Engine<'a> {
    requests: &'a [Request],
    model: Model,
    cache: KvCache,
    waiting: VecDeque<usize>,
    host: KvCache,
    /// True if the engine only computes prompts, and holds each until [`Engine::release`].
    pub is_prefill_only: bool,
    /// Remote sources of waiting requests.
    sources: HashMap<usize, Source>,
    /// Transfers that the simulation has yet to begin.
    new_transfers: Vec<Transfer>,
    /// Number of requests that wait for a pull.
    pulling: usize,
    /// Admitted requests that wait for their blocks to reach the GPU.
    loading: HashMap<usize, Prefill>,
    /// Admitted requests whose prompt isn't complete.
    prompts: VecDeque<Prefill>,
    /// Last step and number of the requests whose answer is in progress.
    answers: BinaryHeap<Reverse<(u64, usize)>>,
    /// Tokens of these requests so far.
    answer_context: u64,
    steps: u64,
    result: StepResult,
}

/// Location of blocks that an engine's GPUs lack.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Source {
    /// The engine's own host tier.
    Host,
    /// The host tier of this peer. The blocks are pulled into the own host tier first.
    Peer(usize),
    /// This prefill engine.
    Prefill(usize),
}

/// Blocks that a request waits for.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Transfer {
    /// The request.
    pub request: usize,
    /// Location of the blocks.
    pub source: Source,
    /// Leading tokens that needn't be transferred.
    pub local_tokens: u64,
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
    /// Changes of the host tier, in order.
    pub host: Vec<CacheChange>,
}

impl<'a> Engine<'a> {
    /// Creates an idle engine with an empty cache.
    pub fn new(model: Model, requests: &'a [Request]) -> Self {
        Self {
            requests,
            model,
            cache: KvCache::new(&model),
            waiting: VecDeque::new(),
            host: KvCache::new(&model.with_cache_tokens(model.host_tokens)),
            is_prefill_only: false,
            sources: HashMap::new(),
            new_transfers: Vec::new(),
            pulling: 0,
            loading: HashMap::new(),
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

    /// Names the engine that has the blocks of a waiting request.
    pub fn set_source(&mut self, request: usize, source: Source) {
        self.sources.insert(request, source);
    }

    /// Returns the transfers that [`Engine::begin_step`] has asked for.
    pub fn take_transfers(&mut self) -> Vec<Transfer> {
        std::mem::take(&mut self.new_transfers)
    }

    /// Continues a request after a transfer that has provided its prompt up to a number of tokens.
    pub fn end_transfer(&mut self, request: usize, tokens: u64) {
        if let Some(prompt) = self.loading.remove(&request) {
            return self.prompts.push_back(prompt);
        }
        self.pulling -= 1;
        self.offload(request, tokens);
        self.waiting.push_front(request);
    }

    /// Returns the leading tokens of a request that are in the host tier.
    pub fn host_tokens(&self, request: usize) -> u64 {
        self.host.cached_prefix(&self.requests[request].blocks) as u64 * self.model.block_tokens
    }

    /// Copies the leading tokens of a request to the host tier.
    fn offload(&mut self, request: usize, tokens: u64) {
        let change = self.host.insert(&self.requests[request].blocks, (tokens / self.model.block_tokens) as usize);
        if change != CacheChange::default() {
            self.result.host.push(change);
        }
    }

    /// Frees the memory of a request whose prompt is computed.
    pub fn release(&mut self, number: usize) {
        let request = &self.requests[number];
        self.cache.release(&request.blocks, request.tokens % self.model.block_tokens + self.answer_tokens(request));
    }

    fn answer_tokens(&self, request: &Request) -> u64 {
        if self.is_prefill_only { 1 } else { request.answer_tokens }
    }

    /// Returns the number of requests that wait.
    pub fn waiting_requests(&self) -> usize {
        self.waiting.len() + self.pulling + self.loading.len()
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
                at += 1;
            }
        }
        (step.tokens > 0).then(|| self.model.step_us(&step))
    }

    /// Admits the request that has waited longest, if there is memory for it, or begins its pull.
    fn admit_next(&mut self) -> bool {
        let Some(&number) = self.waiting.front() else { return false };
        if self.running_requests() + self.loading.len() >= MAX_RUNNING {
            return false;
        }
        let request = &self.requests[number];
        let cached = self.cache.cached_prefix(&request.blocks);
        let cached_tokens = cached as u64 * self.model.block_tokens;
        let local_tokens = cached_tokens.max(self.host_tokens(number));
        if let Some(&source @ Source::Peer(_)) = self.sources.get(&number) {
            self.sources.remove(&number);
            self.waiting.pop_front();
            self.pulling += 1;
            self.new_transfers.push(Transfer { request: number, source, local_tokens });
            return true;
        }
        let private_tokens = request.tokens - cached_tokens + self.answer_tokens(request);
        let Some(evicted) = self.cache.admit(&request.blocks[..cached], private_tokens) else { return false };
        self.waiting.pop_front();
        let source = self.sources.remove(&number).unwrap_or(Source::Host);
        let available_tokens = if source == Source::Host { local_tokens } else { request.tokens };
        // The last token is always computed.
        let done_tokens = available_tokens.min(request.tokens - 1);
        let prompt = Prefill { request: number, done_tokens, step_tokens: 0, stored_blocks: cached };
        if source == Source::Host && local_tokens == cached_tokens {
            self.prompts.push_back(prompt);
        } else {
            self.loading.insert(number, prompt);
            self.new_transfers.push(Transfer { request: number, source, local_tokens: cached_tokens });
        }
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
            let number = prompt.request;
            let request = &self.requests[number];
            if !self.is_prefill_only {
                self.answers.push(Reverse((self.steps + request.answer_tokens - 1, number)));
                self.answer_context += request.tokens + 1;
            }
            self.result.answered.push(number);
            self.prompts.pop_front();
            self.offload(number, request.tokens);
        }
        while let Some(&Reverse((last_step, number))) = self.answers.peek()
            && last_step <= self.steps
        {
            let request = &self.requests[number];
            self.answers.pop();
            self.answer_context -= request.tokens + request.answer_tokens;
            self.release(number);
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
