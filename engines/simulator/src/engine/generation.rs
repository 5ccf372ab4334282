//! One request on its way through the API server and the scheduler.

use super::steps::{Member, Update};
use super::transfer::{Deferral, Transfer, TransferError};
use super::{Engine, MAX_ANSWER_TOKENS, text};
use crate::model::{self, Sequence, Source};
use prefixd_index::fingerprint;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// Time from which a transfer counts as hung.
const HUNG_TRANSFER: Duration = Duration::from_millis(1_800);
/// Time from reading an engine's metrics until a cancellation arrives that is based on them. Any timeout can expire
/// within this time after a hung transfer has continued.
const OBSERVATION_DELAY: Duration = Duration::from_millis(250);

/// What a request asks for.
pub(super) struct Task {
    pub(super) prompt: Vec<u32>,
    pub(super) answer_tokens: usize,
    pub(super) adapter: Option<Arc<str>>,
    pub(super) priority: u64,
    /// True if the prompt crashes the engine.
    pub(super) is_fatal: bool,
    pub(super) transfer: Transfer,
}

/// A request that the engine has accepted. Dropping it before the end of its answer cancels it.
pub(super) struct Generation {
    engine: Arc<Engine>,
    /// Number that no other answer of this engine has.
    pub(super) number: usize,
    task: Task,
    /// Names of the blocks of the prompt and the answer.
    blocks: Arc<[u64]>,
    /// The whole answer, and how many of its words are generated and returned.
    words: Vec<String>,
    generated: usize,
    returned: usize,
    updates: mpsc::UnboundedReceiver<Update>,
    cached_tokens: usize,
    is_awaiting_blocks: bool,
    /// When a transfer that hung has continued.
    resumed_at: Option<Instant>,
}

impl Generation {
    pub(super) fn new(engine: Arc<Engine>, task: Task) -> Self {
        let number = engine.answers.fetch_add(1, Relaxed) as usize;
        let words: Vec<String> =
            (0..task.answer_tokens).map(|at| format!("w{}", number * MAX_ANSWER_TOKENS + at)).collect();
        let answer = words.iter().flat_map(|word| text::words(word));
        let tokens: Arc<[u32]> = task.prompt.iter().copied().chain(answer).collect();
        let salt = text::block_salt(task.adapter.as_deref());
        let blocks = fingerprint::chain(&tokens, engine.block_tokens()).map(|hash| hash ^ salt).collect();
        let (sender, updates) = mpsc::unbounded_channel();
        engine
            .batch
            .lock()
            .members
            .insert(number, Member { tokens, adapter: task.adapter.clone(), is_fatal: task.is_fatal, updates: sender });
        Self {
            is_awaiting_blocks: engine.is_sglang(),
            engine,
            number,
            task,
            blocks,
            words,
            generated: 0,
            returned: 0,
            resumed_at: None,
            updates,
            cached_tokens: 0,
        }
    }

    /// Submits the request, and waits for its first token. Returns the number of cached tokens for the usage.
    pub(super) async fn prefill(&mut self) -> Result<usize, TransferError> {
        let engine = &self.engine;
        let prompt_tokens = self.task.prompt.len().max(1) as u64;
        let now_us = engine.origin.elapsed().as_micros() as u64;
        let received_us = engine.batch.lock().scheduler.receive(now_us, prompt_tokens);
        if received_us > now_us {
            tokio::time::sleep_until(engine.origin + Duration::from_micros(received_us)).await;
        }
        let mut decoder = None;
        if let Some((channel, room)) = engine.side_channel.as_ref().zip(self.task.transfer.room) {
            let _deferral = Deferral::begin(engine);
            decoder = Some(channel.wait_for_decoder(room).await);
        }
        engine.batch.lock().scheduler.submit(Sequence {
            request: self.number,
            prompt_tokens,
            answer_tokens: self.words.len() as u64,
            blocks: Arc::clone(&self.blocks),
            adapter: self.task.adapter.clone(),
            priority: self.task.priority,
            source: self.task.transfer.kind(),
            keeps_memory: false,
        });
        engine.has_work.notify_one();
        self.wait_for_words().await?;
        if let Some(decoder) = decoder {
            _ = decoder.send(self.blocks.len().max(1));
        }
        Ok(self.task.transfer.remote_cached_tokens.unwrap_or(self.cached_tokens))
    }

    /// Waits for the next words of the answer. Returns `None` if the answer is complete.
    pub(super) async fn next_words(&mut self) -> Option<String> {
        if self.returned == self.words.len() {
            return None;
        }
        self.wait_for_words().await.ok()?;
        let words = self.words[self.returned..self.generated].join(" ");
        self.returned = self.generated;
        Some(words)
    }

    /// Ends the request, and returns the answer.
    pub(super) fn finish(self) -> String {
        self.words.join(" ")
    }

    async fn wait_for_words(&mut self) -> Result<(), TransferError> {
        while self.generated == self.returned {
            match self.updates.recv().await {
                Some(Update::Fetch(transfer)) => self.fetch(transfer).await?,
                Some(Update::Admitted(tokens)) => self.cached_tokens = tokens as usize,
                Some(Update::Generated(tokens)) => self.generated = tokens as usize,
                Some(Update::Finished) | None => self.generated = self.words.len(),
            }
        }
        Ok(())
    }

    /// Gets the blocks that the scheduler has asked for.
    async fn fetch(&mut self, transfer: model::Transfer) -> Result<(), TransferError> {
        let engine = &self.engine;
        let reusable = &self.blocks[..self.task.prompt.len().saturating_sub(1) / engine.block_tokens()];
        let tokens = if let Some(source) = self.task.transfer.source.take() {
            self.is_awaiting_blocks = true;
            let began = Instant::now();
            let blocks = source.fetch(engine, reusable).await?;
            self.resumed_at = (began.elapsed() >= HUNG_TRANSFER).then(Instant::now);
            self.is_awaiting_blocks = false;
            (blocks.min(reusable.len()) * engine.block_tokens()) as u64
        } else {
            engine.batch.lock().scheduler.host_tokens(reusable)
        };
        let new_tokens = tokens.saturating_sub(transfer.local_tokens);
        if transfer.source == Source::Host {
            tokio::time::sleep(Duration::from_micros(engine.config.profile.load_us(new_tokens))).await;
        } else if new_tokens > 0 {
            tokio::time::sleep(Duration::from_micros(engine.config.profile.transfer_us(new_tokens))).await;
            engine.control.count().transfers_completed += 1;
            engine.metrics.transferred_tokens.fetch_add(new_tokens, Relaxed);
        }
        engine.batch.lock().scheduler.end_transfer(self.number, tokens);
        engine.has_work.notify_one();
        Ok(())
    }
}

impl Drop for Generation {
    fn drop(&mut self) {
        let engine = &self.engine;
        let mut batch = engine.batch.lock();
        let computed_tokens = batch.scheduler.remove(self.number);
        batch.dropped.push(self.number);
        engine.has_work.notify_one();
        if self.words.len() <= 1 {
            return;
        }
        let seems_hung = self.is_awaiting_blocks || self.resumed_at.is_some_and(|at| at.elapsed() < OBSERVATION_DELAY);
        let mut counters = engine.control.count();
        if self.returned == self.words.len() {
            counters.answered += 1;
        } else if !seems_hung && !engine.crash.is_cancelled() {
            counters.cancelled += 1;
            counters.cancelled_tokens += computed_tokens as usize;
        }
    }
}
