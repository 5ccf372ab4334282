//! The transfers of one request, and how the request is counted at its end.

use super::Engine;
use super::transfer::{Deferral, Transfer, TransferError};
use prefixd_simulator::engine::answer::Api;
use prefixd_simulator::engine::{Generation, Task};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::Instant;

/// Time from which a transfer counts as hung.
const HUNG_TRANSFER: Duration = Duration::from_millis(1_800);
/// Time from reading an engine's metrics until a cancellation arrives that is based on them. Any timeout can expire
/// within this time after a hung transfer has continued.
const OBSERVATION_DELAY: Duration = Duration::from_millis(250);

/// A request that the engine has accepted. Dropping it before the end of its answer cancels it.
pub(super) struct AcceptedRequest {
    engine: Arc<Engine>,
    pub(super) generation: Generation,
    transfer: Transfer,
    priority: i32,
    answer_tokens: usize,
    is_awaiting_blocks: bool,
    /// When a transfer that hung has continued.
    resumed_at: Option<Instant>,
}

impl AcceptedRequest {
    pub(super) fn new(engine: Arc<Engine>, api: Api, task: Task, transfer: Transfer, priority: i32) -> Self {
        let answer_tokens = task.answer_tokens;
        let generation = Generation::new(Arc::clone(&engine.base), api, task);
        let is_awaiting_blocks = engine.is_sglang();
        Self { engine, generation, transfer, priority, answer_tokens, is_awaiting_blocks, resumed_at: None }
    }

    /// Submits the request, and waits for its first token.
    pub(super) async fn prefill(&mut self) -> Result<(), TransferError> {
        self.generation.receive().await;
        let mut decoder = None;
        if let Some((channel, room)) = self.engine.side_channel.as_ref().zip(self.transfer.room) {
            let _deferral = Deferral::begin(&self.engine);
            decoder = Some(channel.wait_for_decoder(room).await);
        }
        self.generation.submit(self.priority, self.transfer.kind());
        if self.transfer.source.is_some() {
            self.fetch().await?;
        }
        self.generation.wait_for_words().await;
        self.generation.hide_words(self.engine.behavior.hidden_tokens);
        if let Some(decoder) = decoder {
            _ = decoder.send(self.generation.blocks.len().max(1));
        }
        if let Some(tokens) = self.transfer.remote_cached_tokens {
            self.generation.answer.cached_tokens = tokens;
        }
        Ok(())
    }

    /// Gets blocks from another engine, as soon as the scheduler asks for them.
    async fn fetch(&mut self) -> Result<(), TransferError> {
        let Some(wanted) = self.generation.wait_for_words_or_transfer().await else { return Ok(()) };
        let Some(source) = self.transfer.source.take() else { return Ok(()) };
        let engine = &self.engine;
        let reusable = self.generation.reusable_blocks();
        self.is_awaiting_blocks = true;
        let began = Instant::now();
        let blocks = source.fetch(engine, reusable).await?;
        self.resumed_at = (began.elapsed() >= HUNG_TRANSFER).then(Instant::now);
        self.is_awaiting_blocks = false;

        let tokens = (blocks.min(reusable.len()) * engine.block_tokens()) as u64;
        let new_tokens = tokens.saturating_sub(wanted.local_tokens);
        if new_tokens > 0 {
            tokio::time::sleep(Duration::from_micros(engine.base.config.profile.transfer_us(new_tokens))).await;
            engine.control.count().transfers_completed += 1;
            engine.metrics.transferred_tokens.fetch_add(new_tokens, Relaxed);
        }
        self.generation.end_transfer(tokens);
        Ok(())
    }
}

impl Drop for AcceptedRequest {
    fn drop(&mut self) {
        if self.answer_tokens <= 1 {
            return;
        }
        let engine = &self.engine;
        let computed_tokens = engine.base.batch.lock().scheduler.remove(self.generation.number);
        let seems_hung = self.is_awaiting_blocks || self.resumed_at.is_some_and(|at| at.elapsed() < OBSERVATION_DELAY);
        let mut counters = engine.control.count();
        if self.generation.is_complete() {
            counters.answered += 1;
        } else if !seems_hung && !engine.crash.is_cancelled() {
            counters.cancelled += 1;
            counters.cancelled_tokens += computed_tokens as usize;
        }
    }
}
