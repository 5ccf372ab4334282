//! Continuous batching, as in vLLM.
//!
//! Each step computes one token of every answer in progress, and fills up with parts of prompts. A request waits until
//! the step has tokens left, and there are a slot, a place for its adapter, and memory for its prompt. Only then is its
//! prompt looked up in the cache, and a [`Transfer`] of blocks that are elsewhere begins.
//!
//! Memory is allocated token by token. When none is left, the newest request is preempted: it returns to the queue, and
//! later computes again what has been evicted in between. A request that is alone always gets its memory.

use super::kv_cache::{CacheChange, KvCache, StoredBlocks};
use super::profile::{Profile, Step};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// The work for one request.
#[derive(Debug, Default)]
pub struct Sequence {
    /// Number that no other request on the engine has.
    pub request: usize,
    /// Tokens of the prompt, at least 1.
    pub prompt_tokens: u64,
    /// Tokens of the answer, at least 1.
    pub answer_tokens: u64,
    /// Full blocks of the prompt. If they continue into the answer, the answer is cached too.
    pub blocks: Arc<[u64]>,
    /// `None` for the base model.
    pub adapter: Option<Arc<str>>,
    /// Lower values go first, if the engine has priorities.
    pub priority: i32,
    /// Where to get the blocks that the GPUs lack.
    pub source: Source,
    /// True if the memory stays allocated for a decode engine, until [`Scheduler::remove`].
    pub keeps_memory: bool,
}

/// Location of blocks that an engine's GPUs lack.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// The engine's own host tier.
    #[default]
    Host,
    /// The host tier of a peer. The blocks are pulled into the own host tier first.
    Peer,
    /// A prefill engine.
    Prefill,
}

/// Blocks that a request waits for, while other requests go on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Transfer {
    /// The request.
    pub request: usize,
    /// Location of the blocks.
    pub source: Source,
    /// Leading tokens that needn't be transferred.
    pub local_tokens: u64,
}

/// Changes by a step.
#[derive(Debug, Default, PartialEq)]
pub struct StepResult {
    /// Requests that ran for the first time, and the tokens of their prompts that were cached or transferred.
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

/// Counters since the start of the engine.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Totals {
    /// Steps that have ended.
    pub steps: u64,
    /// Times that a running request was returned to the queue.
    pub preemptions: u64,
    /// Tokens of all answers.
    pub generated_tokens: u64,
    /// Tokens of the prompts that are completely computed.
    pub prompt_tokens: u64,
    /// Tokens of the prompts that were admitted.
    pub queried_tokens: u64,
    /// The part that the GPUs had cached.
    pub hit_tokens: u64,
    /// The part that was neither cached nor transferred.
    pub uncached_tokens: u64,
}

/// A sequence and its progress.
#[derive(Default)]
struct Entry {
    sequence: Sequence,
    /// Position in the order of arrival.
    arrival: u64,
    /// The first step that is scheduled after its arrival.
    first_step: u64,
    has_run: bool,
    generated_tokens: u64,
    /// Leading tokens that have memory. They include the tokens of the current step.
    allocated_tokens: u64,
    /// Leading blocks that it holds in the cache.
    held_blocks: usize,
    /// Tokens that it has computed in all steps.
    computed_tokens: u64,
}

impl Entry {
    fn length(&self) -> u64 {
        self.sequence.prompt_tokens + self.generated_tokens
    }

    /// Tokens to compute before the next token of the answer.
    fn remaining_tokens(&self) -> u64 {
        self.length() - self.allocated_tokens
    }

    /// The lowest rank is admitted first, and the highest is preempted first.
    fn rank(&self) -> (i32, u64) {
        (self.sequence.priority, self.arrival)
    }
}

/// The requests and the caches of one engine.
pub struct Scheduler {
    profile: Profile,
    cache: KvCache,
    host: KvCache,
    /// Time until which the API server is busy.
    server_busy_us: u64,
    arrivals: u64,
    /// Ordered by rank.
    waiting: VecDeque<Entry>,
    running: Vec<Entry>,
    /// Requests that wait for a transfer.
    blocked: BTreeMap<usize, Entry>,
    /// Requests whose blocks have reached the GPUs. They have their memory, so they go before the waiting requests.
    loaded: VecDeque<Entry>,
    /// Finished requests that keep their memory.
    kept: BTreeMap<usize, Entry>,
    new_transfers: Vec<Transfer>,
    result: StepResult,
    totals: Totals,
}

impl Scheduler {
    /// Creates an idle engine with empty caches.
    pub fn new(profile: Profile) -> Self {
        Self {
            profile,
            cache: KvCache::new(profile.cache_tokens, profile.block_tokens),
            host: KvCache::new(profile.host_tokens, profile.block_tokens),
            server_busy_us: 0,
            arrivals: 0,
            waiting: VecDeque::new(),
            running: Vec::new(),
            blocked: BTreeMap::new(),
            loaded: VecDeque::new(),
            kept: BTreeMap::new(),
            new_transfers: Vec::new(),
            result: StepResult::default(),
            totals: Totals::default(),
        }
    }

    /// Passes a prompt through the API server, which handles one at a time. Returns when to [`Scheduler::submit`] it.
    pub fn receive(&mut self, now_us: u64, prompt_tokens: u64) -> u64 {
        self.server_busy_us = self.server_busy_us.max(now_us) + self.profile.server_us(prompt_tokens);
        self.server_busy_us
    }

    /// Adds a request to the queue.
    pub fn submit(&mut self, mut sequence: Sequence) {
        if !self.profile.has_priorities {
            sequence.priority = 0;
        }
        let is_next_step_scheduled = self.profile.schedules_ahead && !self.running.is_empty();
        let first_step = if is_next_step_scheduled { self.totals.steps + 2 } else { 0 };
        self.arrivals += 1;
        self.enqueue(Entry { sequence, arrival: self.arrivals, first_step, ..Entry::default() });
    }

    /// Ends a request in any state, and frees its memory. Returns the tokens that it has computed.
    pub fn remove(&mut self, request: usize) -> u64 {
        let is_wanted = |entry: &Entry| entry.sequence.request == request;
        let found = if let Some(at) = self.running.iter().position(is_wanted) {
            Some(self.running.remove(at))
        } else if let Some(at) = self.loaded.iter().position(is_wanted) {
            self.loaded.remove(at)
        } else if let Some(entry) = self.kept.remove(&request).or_else(|| self.blocked.remove(&request)) {
            Some(entry)
        } else {
            self.waiting.iter().position(is_wanted).and_then(|at| self.waiting.remove(at))
        };
        let Some(mut entry) = found else { return 0 };
        self.free(&mut entry);
        entry.computed_tokens
    }

    /// Returns the transfers that [`Scheduler::begin_step`] has asked for.
    pub fn take_transfers(&mut self) -> Vec<Transfer> {
        std::mem::take(&mut self.new_transfers)
    }

    /// Continues a request after a transfer that has provided its prompt up to a number of tokens.
    pub fn end_transfer(&mut self, request: usize, tokens: u64) {
        let Some(mut entry) = self.blocked.remove(&request) else { return };
        if std::mem::take(&mut entry.sequence.source) == Source::Peer {
            offload(&mut self.host, &entry.sequence, tokens / self.profile.block_tokens, &mut self.result);
            self.enqueue(entry);
        } else {
            self.loaded.push_back(entry);
        }
    }

    /// Returns the leading tokens of a prompt that are in the host tier.
    pub fn host_tokens(&self, blocks: &[u64]) -> u64 {
        self.host.cached_prefix(blocks) as u64 * self.profile.block_tokens
    }

    /// Returns the requests that wait, also for a transfer.
    pub fn waiting(&self) -> impl Iterator<Item = &Sequence> {
        self.waiting.iter().chain(self.blocked.values()).chain(&self.loaded).map(|entry| &entry.sequence)
    }

    /// Returns the running requests, each with the number of its generated tokens.
    pub fn running(&self) -> impl Iterator<Item = (&Sequence, u64)> {
        self.running.iter().map(|entry| (&entry.sequence, entry.generated_tokens))
    }

    /// Returns the tokens that requests hold in the KV cache.
    pub fn running_tokens(&self) -> u64 {
        self.cache.running_tokens()
    }

    /// Returns the counters.
    pub fn totals(&self) -> Totals {
        self.totals
    }

    /// Begins a step, and returns its duration in microseconds. `None` if there is nothing to do.
    pub fn begin_step(&mut self) -> Option<u64> {
        let may_admit = !self.preempt();
        let last_step = if self.running.is_empty() { u64::MAX } else { self.totals.steps };
        let mut step = Step::default();
        let mut at = 0;
        while step.tokens < self.profile.step_tokens {
            if at < self.running.len() {
                self.schedule(at, &mut step);
                at += 1;
            } else if !may_admit || !self.admit_next(last_step) {
                break;
            }
        }
        if self.profile.reads_shared_blocks_once {
            step.answer_context = step.answer_context.min(self.cache.running_tokens());
        }
        (step.tokens > 0).then(|| self.profile.step_us(&step))
    }

    /// Ends the step that was begun.
    pub fn end_step(&mut self) -> StepResult {
        let block_tokens = self.profile.block_tokens;
        self.totals.steps += 1;
        for entry in self.running.iter_mut().filter(|entry| entry.remaining_tokens() == 0) {
            entry.generated_tokens += 1;
            self.totals.generated_tokens += 1;
            if entry.generated_tokens == 1 {
                self.totals.prompt_tokens += entry.sequence.prompt_tokens;
                self.result.answered.push(entry.sequence.request);
                offload(&mut self.host, &entry.sequence, entry.allocated_tokens / block_tokens, &mut self.result);
            }
        }
        let is_finished = |entry: &Entry| entry.generated_tokens >= entry.sequence.answer_tokens;
        while let Some(at) = self.running.iter().position(is_finished) {
            let mut entry = self.running.remove(at);
            self.result.finished.push(entry.sequence.request);
            offload(&mut self.host, &entry.sequence, entry.allocated_tokens / block_tokens, &mut self.result);
            if entry.sequence.keeps_memory {
                self.kept.insert(entry.sequence.request, entry);
            } else {
                self.free(&mut entry);
            }
        }
        std::mem::take(&mut self.result)
    }

    fn enqueue(&mut self, entry: Entry) {
        let position = self.waiting.partition_point(|other| other.rank() < entry.rank());
        self.waiting.insert(position, entry);
    }

    /// Returns requests to the queue until the others have memory for the next step. True if there was such a request.
    fn preempt(&mut self) -> bool {
        let before = self.totals.preemptions;
        while self.running.len() > 1 && !self.cache.has_room(&[], self.profile.step_tokens) {
            let needed_tokens = self.running.iter().map(Entry::remaining_tokens).sum();
            if self.cache.has_room(&[], needed_tokens) {
                break;
            }
            let Some(last) = (0..self.running.len()).max_by_key(|at| self.running[*at].rank()) else { break };
            let mut entry = self.running.remove(last);
            self.free(&mut entry);
            self.enqueue(entry);
            self.totals.preemptions += 1;
        }
        self.totals.preemptions > before
    }

    /// Adds the next tokens of a running request to the step. Later requests of the step can already use its blocks.
    fn schedule(&mut self, at: usize, step: &mut Step) {
        let entry = &mut self.running[at];
        let tokens = entry.remaining_tokens().min(self.profile.step_tokens - step.tokens);
        if tokens == 1 {
            step.tokens += 1;
            step.answer_context += entry.allocated_tokens + 1;
        } else {
            step.add_prompt(tokens, entry.allocated_tokens);
        }
        entry.allocated_tokens += tokens;
        entry.computed_tokens += tokens;
        self.cache.allocate(tokens, &mut self.result.cache.evicted);

        let Sequence { request, blocks, .. } = &entry.sequence;
        let full_blocks = blocks.len().min((entry.allocated_tokens / self.profile.block_tokens) as usize);
        if full_blocks == entry.held_blocks {
            return;
        }
        let filled = &blocks[entry.held_blocks..full_blocks];
        let new = entry.held_blocks + self.cache.cached_prefix(filled)..full_blocks;
        for block in filled {
            self.cache.store(*block);
        }
        entry.held_blocks = full_blocks;
        if !new.is_empty() {
            self.result.cache.stored.push(StoredBlocks { request: *request, prompt: Arc::clone(blocks), new });
        }
    }

    /// Admits the next request that has arrived for `last_step`, or begins its transfer. A request without memory
    /// blocks the queue, whereas a request without a place for its adapter is passed over.
    fn admit_next(&mut self, last_step: u64) -> bool {
        if self.running.len() >= self.profile.slots {
            return false;
        }
        if let Some(entry) = self.loaded.pop_front() {
            self.start(entry);
            return true;
        }
        let Some(at) = self.next_waiting(last_step) else { return false };
        let entry = &self.waiting[at];
        let block_tokens = self.profile.block_tokens;
        // The last token is always computed.
        let reusable_tokens = entry.length() - 1;
        let reusable_blocks = entry.sequence.blocks.len().min((reusable_tokens / block_tokens) as usize);
        let reusable = &entry.sequence.blocks[..reusable_blocks];
        let cached_blocks = self.cache.cached_prefix(reusable);
        let cached_tokens = cached_blocks as u64 * block_tokens;
        let local_tokens = cached_tokens.max(self.host_tokens(reusable));
        let source = entry.sequence.source;
        let is_alone = self.cache.running_tokens() == 0;
        let fits = is_alone || self.cache.has_room(&reusable[..cached_blocks], entry.length() - cached_tokens);
        if !fits && source != Source::Peer {
            return false;
        }
        let Some(mut entry) = self.waiting.remove(at) else { return false };
        if source == Source::Peer {
            self.block(entry, local_tokens);
            return true;
        }

        entry.held_blocks = cached_blocks;
        entry.allocated_tokens = if source == Source::Prefill { reusable_tokens } else { local_tokens };
        self.cache.acquire(&entry.sequence.blocks[..cached_blocks]);
        self.cache.allocate(entry.allocated_tokens - cached_tokens, &mut self.result.cache.evicted);
        if source == Source::Prefill || local_tokens > cached_tokens {
            self.block(entry, cached_tokens);
        } else {
            self.start(entry);
        }
        true
    }

    /// Position of the first waiting request that has arrived for `last_step`, and whose adapter has a place.
    fn next_waiting(&self, last_step: u64) -> Option<usize> {
        if self.waiting.is_empty() {
            return None;
        }
        let adapters: BTreeSet<_> = self.running.iter().filter_map(|entry| entry.sequence.adapter.as_ref()).collect();
        let has_place = |adapter| adapters.len() < self.profile.adapter_places || adapters.contains(adapter);
        let has_arrived = |entry: &Entry| entry.first_step <= last_step;
        self.waiting
            .iter()
            .position(|entry| has_arrived(entry) && entry.sequence.adapter.as_ref().is_none_or(has_place))
    }

    fn block(&mut self, entry: Entry, local_tokens: u64) {
        let Sequence { request, source, .. } = entry.sequence;
        self.new_transfers.push(Transfer { request, source, local_tokens });
        self.blocked.insert(request, entry);
    }

    fn start(&mut self, mut entry: Entry) {
        if !entry.has_run {
            entry.has_run = true;
            self.totals.queried_tokens += entry.sequence.prompt_tokens;
            self.totals.hit_tokens += entry.held_blocks as u64 * self.profile.block_tokens;
            self.totals.uncached_tokens += entry.remaining_tokens();
            self.result.admitted.push((entry.sequence.request, entry.allocated_tokens));
        }
        self.running.push(entry);
    }

    fn free(&mut self, entry: &mut Entry) {
        let private_tokens = entry.allocated_tokens - entry.held_blocks as u64 * self.profile.block_tokens;
        self.cache.release(&entry.sequence.blocks[..entry.held_blocks], private_tokens);
        entry.allocated_tokens = 0;
        entry.held_blocks = 0;
    }
}

/// Copies the leading blocks of a sequence to the host tier.
fn offload(host: &mut KvCache, sequence: &Sequence, blocks: u64, result: &mut StepResult) {
    let change = host.insert(sequence.request, &sequence.blocks, sequence.blocks.len().min(blocks as usize));
    if change != CacheChange::default() {
        result.host.push(change);
    }
}

#[cfg(test)]
mod tests;
