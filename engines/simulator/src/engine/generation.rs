//! One request on its way through the API server and the scheduler.

use super::answer::{Answer, Api};
use super::steps::{Member, Update};
use super::{Engine, text};
use crate::model::{Sequence, Source, Transfer};
use prefixd_index::fingerprint;
use serde_json::Value;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::sync::mpsc;

/// Tokens of an answer unless the request says otherwise.
const ANSWER_TOKENS: usize = 16;
/// Tokens of the longest answer.
const MAX_ANSWER_TOKENS: usize = 32_768;

/// What a request asks for.
pub struct Task {
    /// The engine's model, or an adapter.
    pub model: String,
    /// Tokens of the prompt.
    pub prompt: Vec<u32>,
    /// Length of the answer.
    pub answer_tokens: usize,
}

impl Task {
    /// Reads a request of any API.
    pub fn parse(engine: &Engine, request: &Value) -> Self {
        let model = request["model"].as_str().unwrap_or(&engine.config.model).to_owned();
        Self { model, prompt: text::prompt(request), answer_tokens: answer_tokens(request) }
    }
}

/// Returns the length of the answer that a request asks for.
fn answer_tokens(request: &Value) -> usize {
    for name in ["max_tokens", "max_completion_tokens", "max_output_tokens", "min_tokens"] {
        if let Some(limit) = request[name].as_u64() {
            return limit.clamp(1, MAX_ANSWER_TOKENS as u64) as usize;
        }
    }
    ANSWER_TOKENS
}

/// A request that the engine has accepted. Dropping it before the end of its answer cancels it.
pub struct Generation {
    engine: Arc<Engine>,
    /// Number that no other answer of this engine has.
    pub number: usize,
    /// Writes the response.
    pub answer: Answer,
    /// Names of the blocks of the prompt and the answer.
    pub blocks: Arc<[u64]>,
    prompt_tokens: usize,
    adapter: Option<Arc<str>>,
    /// The whole answer, and how many of its words are generated and returned.
    words: Vec<String>,
    generated: usize,
    returned: usize,
    updates: mpsc::UnboundedReceiver<Update>,
}

impl Generation {
    /// Accepts a request.
    pub fn new(engine: Arc<Engine>, api: Api, task: Task) -> Self {
        let Task { model, prompt, answer_tokens } = task;
        let number = engine.answers.fetch_add(1, Relaxed) as usize;
        let words: Vec<String> = (0..answer_tokens).map(|at| format!("w{}", number * MAX_ANSWER_TOKENS + at)).collect();
        let prompt_tokens = prompt.len();
        let mut tokens = prompt;
        text::push_words(&mut tokens, &words.join(" "));
        let tokens: Arc<[u32]> = tokens.into();
        let adapter: Option<Arc<str>> = (model != engine.config.model).then(|| model.as_str().into());
        let salt = text::block_salt(adapter.as_deref());
        let blocks = fingerprint::chain(&tokens, engine.block_tokens()).map(|hash| hash ^ salt).collect();
        let (sender, updates) = mpsc::unbounded_channel();
        engine.batch.lock().members.insert(number, Member { tokens, adapter: adapter.clone(), updates: sender });
        let answer = Answer::new(api, number as u64, model, prompt_tokens, answer_tokens);
        Self { engine, number, answer, blocks, prompt_tokens, adapter, words, generated: 0, returned: 0, updates }
    }

    /// Submits the request, and waits for its first token.
    pub(super) async fn prefill(&mut self) {
        self.receive().await;
        self.submit(0, Source::Host);
        self.wait_for_words().await;
    }

    /// Waits until the prompt has passed the API server.
    pub async fn receive(&self) {
        let engine = &self.engine;
        let now_us = engine.origin.elapsed().as_micros() as u64;
        let received_us = engine.batch.lock().scheduler.receive(now_us, self.prompt_tokens.max(1) as u64);
        if received_us > now_us {
            tokio::time::sleep_until(engine.origin + Duration::from_micros(received_us)).await;
        }
    }

    /// Adds the request to the scheduler's queue.
    pub fn submit(&self, priority: i32, source: Source) {
        self.engine.batch.lock().scheduler.submit(Sequence {
            request: self.number,
            prompt_tokens: self.prompt_tokens.max(1) as u64,
            answer_tokens: self.words.len() as u64,
            blocks: Arc::clone(&self.blocks),
            adapter: self.adapter.clone(),
            priority,
            source,
            keeps_memory: false,
        });
        self.engine.has_work.notify_one();
    }

    /// Waits until the answer has new words, and loads blocks from the host tier when the scheduler asks for them.
    pub async fn wait_for_words(&mut self) {
        while let Some(transfer) = self.wait_for_words_or_transfer().await {
            let tokens = self.engine.batch.lock().scheduler.host_tokens(self.reusable_blocks());
            let load_us = self.engine.config.profile.load_us(tokens.saturating_sub(transfer.local_tokens));
            tokio::time::sleep(Duration::from_micros(load_us)).await;
            self.end_transfer(tokens);
        }
    }

    /// Waits until the answer has new words, or returns the transfer that the scheduler asks for before them.
    pub async fn wait_for_words_or_transfer(&mut self) -> Option<Transfer> {
        while self.generated <= self.returned {
            match self.updates.recv().await {
                Some(Update::Fetch(transfer)) => return Some(transfer),
                Some(Update::Admitted(tokens)) => self.answer.cached_tokens = tokens as usize,
                Some(Update::Generated(tokens)) => self.generated = tokens as usize,
                Some(Update::Finished) | None => self.generated = self.words.len(),
            }
        }
        None
    }

    /// Omits the first words from a stream, like reasoning that the engine doesn't show. The last word is never omitted.
    pub fn hide_words(&mut self, count: usize) {
        self.returned = count.min(self.words.len().saturating_sub(1));
    }

    /// Returns the blocks that a transfer can provide. The last token of the prompt is always computed.
    pub fn reusable_blocks(&self) -> &[u64] {
        &self.blocks[..self.prompt_tokens.saturating_sub(1) / self.engine.block_tokens()]
    }

    /// Continues after a transfer that has provided the prompt up to a number of tokens.
    pub fn end_transfer(&self, tokens: u64) {
        self.engine.batch.lock().scheduler.end_transfer(self.number, tokens);
        self.engine.has_work.notify_one();
    }

    /// Waits for the next words of the answer. Returns `None` if the answer is complete.
    pub(super) async fn next_words(&mut self) -> Option<String> {
        if self.is_complete() {
            return None;
        }
        self.wait_for_words().await;
        let words = self.words[self.returned..self.generated].join(" ");
        self.returned = self.generated;
        Some(words)
    }

    /// True if all words were returned.
    pub fn is_complete(&self) -> bool {
        self.returned == self.words.len()
    }

    /// Returns the whole answer.
    pub(super) fn text(&self) -> String {
        self.words.join(" ")
    }
}

impl Drop for Generation {
    fn drop(&mut self) {
        let mut batch = self.engine.batch.lock();
        batch.scheduler.remove(self.number);
        batch.dropped.push(self.number);
        self.engine.has_work.notify_one();
    }
}
