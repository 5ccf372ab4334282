//! The tokenizers of a node, with the threads and the limits that all their users share.

use crate::{Chat, LocalModel, LocalModels, RenderError, TextWorkers};
use arc_swap::ArcSwap;
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Limits for tokenizing.
#[derive(Copy, Clone, Debug)]
pub struct TokenLimits {
    /// Longest text of a lookup, in bytes.
    pub max_bytes: usize,
    /// Maximum number of prompts that are being tokenized or wait for it. The router may exceed the limit
    /// for prompts that it sends to lightly used engines for tokenization.
    pub max_concurrent: usize,
    /// Timeout of one tokenization.
    pub timeout: Duration,
    /// How long the router waits for the tokens of a small request. Tokenization then continues in the background.
    pub request_wait: Duration,
}

/// Reason why a text has no token ids. It never contains a part of the text.
#[derive(Copy, Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenizeError {
    /// The node has no tokenizer for the model.
    #[error("there is no tokenizer for the model")]
    UnknownModel,
    /// The text is longer than [`TokenLimits::max_bytes`].
    #[error("the text is too long")]
    TooLong,
    /// The tenant has used up its share of [`TokenLimits::max_concurrent`].
    #[error("the tenant has too many texts in progress")]
    TooMany,
    /// The deadline passed.
    #[error("the deadline has passed")]
    Late,
    /// The chat template or the tokenizer refused the text, or panicked.
    #[error("the text can't be tokenized")]
    Failed,
}

/// The models of a node and the threads that tokenize. A node has one such value, so that lookups, prompt templates and
/// routed requests share one set of limits.
pub struct Tokenizers {
    models: ArcSwap<LocalModels>,
    limits: TokenLimits,
    workers: TextWorkers,
}

impl Tokenizers {
    /// Creates the tokenizers. Threads start only when there is work.
    pub fn new(models: LocalModels, limits: TokenLimits) -> Self {
        Self { models: ArcSwap::from_pointee(models), limits, workers: TextWorkers::new(limits.max_concurrent) }
    }

    /// Returns the current models.
    pub fn models(&self) -> Arc<LocalModels> {
        self.models.load_full()
    }

    /// Replaces the models. Texts in progress keep theirs.
    pub fn set_models(&self, models: LocalModels) {
        self.models.store(Arc::new(models));
    }

    /// Returns the model with this name. Its methods block, so call them only on the [`Self::workers`].
    pub fn model(&self, name: &str) -> Option<Arc<LocalModel>> {
        self.models.load().get(name).cloned()
    }

    /// Threads that tokenize. Other work on texts shares them.
    pub fn workers(&self) -> &TextWorkers {
        &self.workers
    }

    /// Limits for tokenizing.
    pub fn limits(&self) -> TokenLimits {
        self.limits
    }

    /// Returns the token ids of a chat whose only message is `text`, from the user.
    ///
    /// # Errors
    /// See [`TokenizeError`].
    pub async fn message_tokens(
        &self,
        tenant: &str,
        model: &str,
        text: &str,
        deadline: Instant,
    ) -> Result<Vec<u32>, TokenizeError> {
        let tokenize = |model: &LocalModel, text: &str| {
            let messages = json!([{ "role": "user", "content": text }]);
            model.chat_tokens(&Chat::of_messages(&messages))
        };
        self.run(tenant, model, text, deadline, tokenize).await
    }

    /// Returns the token ids of `text` as the prompt of a completion, including special tokens.
    ///
    /// # Errors
    /// See [`TokenizeError`].
    pub async fn completion_tokens(
        &self,
        tenant: &str,
        model: &str,
        text: &str,
        deadline: Instant,
    ) -> Result<Vec<u32>, TokenizeError> {
        self.run(tenant, model, text, deadline, LocalModel::encode_with_special_tokens).await
    }

    /// Runs `tokenize` on a worker, within the limits.
    async fn run(
        &self,
        tenant: &str,
        model: &str,
        text: &str,
        deadline: Instant,
        tokenize: fn(&LocalModel, &str) -> Result<Vec<u32>, RenderError>,
    ) -> Result<Vec<u32>, TokenizeError> {
        let model = self.model(model).ok_or(TokenizeError::UnknownModel)?;
        if text.len() > self.limits.max_bytes {
            return Err(TokenizeError::TooLong);
        }
        let slot = self.workers.admit(tenant).ok_or(TokenizeError::TooMany)?;
        let text = text.to_owned();
        // The cause is discarded, because it may quote the text.
        let work = slot.run(move || tokenize(&model, &text).map_err(|_| TokenizeError::Failed));
        let finished = tokio::time::timeout_at(deadline, work).await.map_err(|_| TokenizeError::Late)?;
        // `None` means that `tokenize` panicked.
        finished.unwrap_or(Err(TokenizeError::Failed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prefixd_test_support::model::write_model;

    #[tokio::test]
    async fn refuses_what_exceeds_a_limit() {
        let dir = tempfile::tempdir().unwrap();
        write_model(&dir.path().join("m"));
        let limits =
            TokenLimits { max_bytes: 2, max_concurrent: 1, timeout: Duration::ZERO, request_wait: Duration::ZERO };
        let with_limits = |limits| Tokenizers::new(LocalModels::load(dir.path()).unwrap().0, limits);
        let later = Instant::now() + Duration::from_secs(60);
        let thread_count = 0;
        let workers = TextWorkers::with_threads(limits.max_concurrent, thread_count);
        let without_threads = Tokenizers { workers, ..with_limits(limits) };
        for (tokenizers, model, deadline, expected_count) in [
            (with_limits(limits), "m", later, Ok(3)),
            (with_limits(TokenLimits { max_bytes: 1, ..limits }), "m", later, Err(TokenizeError::TooLong)),
            (with_limits(TokenLimits { max_concurrent: 0, ..limits }), "m", later, Err(TokenizeError::TooMany)),
            (with_limits(limits), "../m", later, Err(TokenizeError::UnknownModel)),
            (without_threads, "m", Instant::now(), Err(TokenizeError::Late)),
        ] {
            let tokens = tokenizers.message_tokens("t", model, "w1", deadline).await;
            assert_eq!(tokens.map(|tokens| tokens.len()), expected_count);
        }
    }
}
