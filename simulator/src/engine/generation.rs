//! The work for one request: its wait for a slot, its prefill, and the tokens of its answer.

use super::behavior::{Connector, Fault};
use super::transfer::{Transfer, TransferError};
use super::{BLOCK, CacheChange, Engine, MAX_ANSWER_TOKENS, text};
use prefixd_index::fingerprint;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::sync::{MutexGuard, OwnedSemaphorePermit};
use tokio::time::Instant;

/// Steps of a prefill in a second. A stall takes effect between two steps.
const PREFILL_STEPS_PER_SECOND: usize = 10;
/// Time for which a request keeps its slot and its turn while it waits for blocks.
const TRANSFER_PATIENCE: Duration = Duration::from_millis(50);

/// How far a request has come.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Waiting,
    /// Later requests overtake the request while it waits for the blocks of another engine.
    AwaitingBlocks,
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
    transfer: Transfer,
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
    pub(super) fn new(engine: Arc<Engine>, prompt: Vec<u32>, answer_tokens: usize, transfer: Transfer) -> Self {
        engine.metrics.waiting.fetch_add(1, Relaxed);
        Self {
            number: engine.answers.fetch_add(1, Relaxed),
            engine,
            prompt,
            answer_tokens,
            transfer,
            words: Vec::new(),
            phase: Phase::Waiting,
            slot: None,
            computed_tokens: 0,
            step_end: Instant::now(),
        }
    }

    /// Waits for a slot, and for the end of all earlier prefills.
    async fn wait_for_turn<'e>(&mut self, engine: &'e Engine) -> MutexGuard<'e, ()> {
        self.phase = Phase::Waiting;
        self.slot = Arc::clone(&engine.slots).acquire_owned().await.ok();
        let turn = engine.prefill_turn.lock().await;
        engine.control.wait_for_end_of(Fault::Stall).await;
        turn
    }

    /// Returns the request's turn, and the number of leading blocks from another engine. As in vLLM, a transfer begins
    /// only when the scheduler reaches the request, which counts as waiting until the blocks have arrived.
    async fn schedule<'e>(
        &mut self,
        engine: &'e Engine,
        chain: &[u64],
    ) -> Result<(MutexGuard<'e, ()>, usize), TransferError> {
        let turn = self.wait_for_turn(engine).await;
        let Some(source) = self.transfer.source.take() else { return Ok((turn, 0)) };
        self.phase = Phase::AwaitingBlocks;
        let mut fetch = pin!(source.fetch(engine, chain));
        if let Ok(blocks) = tokio::time::timeout(TRANSFER_PATIENCE, &mut fetch).await {
            return Ok((turn, blocks?));
        }
        drop(turn);
        self.slot = None;
        let blocks = fetch.await?;
        Ok((self.wait_for_turn(engine).await, blocks))
    }

    /// Computes the prompt after all earlier ones. Returns the number of cached tokens for the usage.
    pub(super) async fn prefill(&mut self) -> Result<usize, TransferError> {
        let engine = Arc::clone(&self.engine);
        let chain: Vec<u64> = fingerprint::chain(&self.prompt, BLOCK).collect();
        let (_turn, remote_blocks) = self.schedule(&engine, &chain).await?;
        engine.metrics.waiting.fetch_sub(1, Relaxed);
        engine.metrics.running.fetch_add(1, Relaxed);
        self.phase = Phase::Running;
        self.step_end = Instant::now();

        if self.is_fatal() {
            engine.control.count().crashes += 1;
            engine.crash.cancel();
            return std::future::pending().await;
        }

        let found = engine.blocks.lock().await.cache.cached_prefix(&chain);
        // An engine always computes the last token.
        let reusable_blocks = self.prompt.len().saturating_sub(1) / BLOCK;
        let cached = found.min(reusable_blocks) * BLOCK;
        let transferred = (remote_blocks.min(reusable_blocks) * BLOCK).saturating_sub(cached);
        if transferred > 0 {
            engine.control.count().transfers_completed += 1;
        }
        let rate = engine.config.prefill_rate;
        let mut remaining = self.prompt.len() - cached - transferred;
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
        store(&engine, &self.prompt, &chain).await;
        // Like vLLM, the engine counts a prompt only when all of it is computed.
        engine.metrics.prompt_tokens.fetch_add(self.prompt.len() as u64, Relaxed);
        engine.metrics.cached_tokens.fetch_add(cached as u64, Relaxed);
        engine.metrics.transferred_tokens.fetch_add(transferred as u64, Relaxed);
        Ok(self.transfer.remote_cached_tokens.unwrap_or(cached + transferred))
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
        store(&self.engine, &tokens, &chain).await;
        self.phase = Phase::Finished;
        answer
    }

    /// Takes the time for some tokens at `rate` tokens a second, and then waits while the engine is stalled.
    async fn compute(&mut self, tokens: usize, rate: u32) {
        self.step_end += Duration::from_secs_f64(tokens as f64 / f64::from(rate));
        tokio::time::sleep_until(self.step_end).await;
        if self.engine.control.fault() == Some(Fault::Stall) {
            self.engine.control.wait_for_end_of(Fault::Stall).await;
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
            Phase::Waiting | Phase::AwaitingBlocks => engine.metrics.waiting.fetch_sub(1, Relaxed),
            Phase::Running | Phase::Finished => engine.metrics.running.fetch_sub(1, Relaxed),
        };
        if self.answer_tokens <= 1 {
            return;
        }
        let mut counters = engine.control.count();
        if self.phase == Phase::Finished {
            counters.answered += 1;
        } else if self.phase != Phase::AwaitingBlocks && !engine.crash.is_cancelled() {
            counters.cancelled += 1;
            counters.cancelled_tokens += self.computed_tokens;
        }
    }
}

/// Stores the blocks of a prompt, and sends the events.
async fn store(engine: &Engine, tokens: &[u32], chain: &[u64]) {
    let has_host_tier = engine.behavior.connector == Some(Connector::PeerTier);
    let mut blocks = engine.blocks.lock().await;
    let served = blocks.cache.serve(chain);
    if let Some(changes) = &engine.changes {
        let stored = chain[served.hit_blocks..served.cached_blocks].to_vec();
        _ = changes.send(CacheChange { evicted: served.evicted.clone(), stored });
    }
    let Some(publisher) = &mut blocks.publisher else { return };
    if !served.evicted.is_empty() {
        publisher.remove(&served.evicted).await;
        if has_host_tier {
            publisher.remove_from_host(&served.evicted).await;
        }
    }
    let new = served.hit_blocks..served.cached_blocks;
    if !new.is_empty()
        && let Some(names) = chain.get(new.clone())
        && let Some(tokens) = tokens.get(new.start * BLOCK..new.end * BLOCK)
    {
        let parent = new.start.checked_sub(1).and_then(|parent| chain.get(parent)).copied();
        publisher.store(parent, names, tokens).await;
        if has_host_tier {
            publisher.store_on_host(names).await;
        }
    }
}
