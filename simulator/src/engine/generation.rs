//! The work for one request: its wait for a slot, its prefill, and the tokens of its answer.

use super::behavior::Fault;
use super::{BLOCK, Blocks, Engine, MAX_ANSWER_TOKENS, text};
use prefixd_index::fingerprint;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

/// Steps of a prefill in a second. A stall takes effect between two steps.
const PREFILL_STEPS_PER_SECOND: usize = 10;

/// How far a request has come.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Waiting,
    Running,
    Finished,
}

/// A request that the engine has accepted. Dropping it before [`Generation::finish`] cancels it.
pub(super) struct Generation {
    engine: Arc<Engine>,
    /// Number that no other answer of this engine has.
    pub(super) number: u64,
    prompt: Vec<u32>,
    answer_tokens: usize,
    /// The answer so far.
    words: Vec<String>,
    phase: Phase,
    slot: Option<OwnedSemaphorePermit>,
    computed_tokens: usize,
    /// End of the latest step. The next step is timed from here, so that late timers don't add up.
    step_end: Instant,
}

impl Generation {
    /// Puts a request into the engine's queue.
    pub(super) fn new(engine: Arc<Engine>, prompt: Vec<u32>, answer_tokens: usize) -> Self {
        engine.metrics.waiting.fetch_add(1, Relaxed);
        Self {
            number: engine.answers.fetch_add(1, Relaxed),
            engine,
            prompt,
            answer_tokens,
            words: Vec::new(),
            phase: Phase::Waiting,
            slot: None,
            computed_tokens: 0,
            step_end: Instant::now(),
        }
    }

    /// Computes the prompt after all earlier ones. Returns the number of tokens that were cached.
    pub(super) async fn prefill(&mut self) -> usize {
        let engine = Arc::clone(&self.engine);
        self.slot = Arc::clone(&engine.slots).acquire_owned().await.ok();
        let _turn = engine.prefill_turn.lock().await;
        engine.control.wait_for_end_of_stall().await;
        engine.metrics.waiting.fetch_sub(1, Relaxed);
        engine.metrics.running.fetch_add(1, Relaxed);
        self.phase = Phase::Running;
        self.step_end = Instant::now();

        if self.is_fatal() {
            engine.control.count().crashes += 1;
            engine.crash.cancel();
            return std::future::pending().await;
        }

        let chain: Vec<u64> = fingerprint::chain(&self.prompt, BLOCK).collect();
        let found = engine.blocks.lock().await.cache.cached_prefix(&chain);
        // An engine always computes the last token.
        let cached = found.min(self.prompt.len().saturating_sub(1) / BLOCK) * BLOCK;
        let rate = engine.config.prefill_rate;
        let mut remaining = self.prompt.len() - cached;
        let mut page_lock = None;
        if engine.behavior.has_blocking_prefill {
            page_lock = Some(engine.page_lock.lock().await);
        }
        while remaining > 0 {
            let tokens = remaining.min((rate as usize).div_ceil(PREFILL_STEPS_PER_SECOND));
            self.compute(tokens, rate).await;
            remaining -= tokens;
        }
        drop(page_lock);
        store(&mut *engine.blocks.lock().await, &self.prompt, &chain).await;
        // Like vLLM, the engine counts a prompt only when all of it is computed.
        engine.metrics.prompt_tokens.fetch_add(self.prompt.len() as u64, Relaxed);
        engine.metrics.cached_tokens.fetch_add(cached as u64, Relaxed);
        cached
    }

    /// Computes the next word of the answer. Returns `None` if the answer is complete.
    pub(super) async fn next_word(&mut self) -> Option<String> {
        if self.words.len() == self.answer_tokens {
            return None;
        }
        // The first token is a result of the prefill.
        if !self.words.is_empty() {
            self.compute(1, self.engine.config.decode_rate).await;
        }
        self.engine.metrics.generation_tokens.fetch_add(1, Relaxed);
        let word = format!("w{}", self.number * MAX_ANSWER_TOKENS as u64 + self.words.len() as u64);
        self.words.push(word.clone());
        Some(word)
    }

    /// Adds the answer to the cache, frees the slot, and returns the answer.
    pub(super) async fn finish(mut self) -> String {
        let answer = self.words.join(" ");
        let mut tokens = std::mem::take(&mut self.prompt);
        tokens.extend(text::words(&answer));
        let chain: Vec<u64> = fingerprint::chain(&tokens, BLOCK).collect();
        store(&mut *self.engine.blocks.lock().await, &tokens, &chain).await;
        self.phase = Phase::Finished;
        answer
    }

    /// Takes the time for some tokens at `rate` tokens a second, and then waits while the engine is stalled.
    async fn compute(&mut self, tokens: usize, rate: u32) {
        self.step_end += Duration::from_secs_f64(tokens as f64 / f64::from(rate));
        tokio::time::sleep_until(self.step_end).await;
        if self.engine.control.fault() == Some(Fault::Stall) {
            self.engine.control.wait_for_end_of_stall().await;
            self.step_end = Instant::now();
        }
        self.computed_tokens += tokens;
    }

    /// True if the prompt crashes the engine.
    fn is_fatal(&self) -> bool {
        let Some(word) = &self.engine.behavior.fatal_word else { return false };
        text::words(word).any(|token| self.prompt.contains(&token))
    }
}

impl Drop for Generation {
    fn drop(&mut self) {
        let engine = &self.engine;
        match self.phase {
            Phase::Waiting => engine.metrics.waiting.fetch_sub(1, Relaxed),
            Phase::Running | Phase::Finished => engine.metrics.running.fetch_sub(1, Relaxed),
        };
        if self.answer_tokens <= 1 {
            return;
        }
        let mut counters = engine.control.count();
        if self.phase == Phase::Finished {
            counters.answered += 1;
        } else if !engine.crash.is_cancelled() {
            counters.cancelled += 1;
            counters.cancelled_tokens += self.computed_tokens;
        }
    }
}

/// Stores the blocks of a prompt, and sends the events.
async fn store(blocks: &mut Blocks, tokens: &[u32], chain: &[u64]) {
    let served = blocks.cache.serve(chain);
    let Some(publisher) = &mut blocks.publisher else { return };
    if !served.evicted.is_empty() {
        publisher.remove(&served.evicted).await;
    }
    let new = served.hit_blocks..served.cached_blocks;
    if !new.is_empty()
        && let Some(names) = chain.get(new.clone())
        && let Some(tokens) = tokens.get(new.start * BLOCK..new.end * BLOCK)
    {
        let parent = new.start.checked_sub(1).and_then(|parent| chain.get(parent)).copied();
        publisher.store(parent, names, tokens).await;
    }
}
