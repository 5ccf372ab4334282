//! Token ids of a request's prompt. They come from the request itself, from the tokenizer of this node, or from an
//! engine's `/tokenize`.
//!
//! Only the first turn of a conversation waits for an engine. Later turns are routed by the cached tokens of the
//! previous turn, while the full prompt is tokenized in the background. Text is neither stored nor logged.

mod cache;
pub mod check;
pub mod local;
pub(crate) mod remote;
pub mod workers;

use crate::metrics::RouterMetrics;
use crate::request::prompt::{Content, Conversation, Prompt};
use crate::tokenize::cache::TokenCache;
use crate::tokenize::check::{TenantModel, TokenizerChecks, TokenizerState};
use crate::tokenize::local::{Chat, LocalModel, LocalModels};
use crate::tokenize::remote::{EngineClient, Target};
use crate::tokenize::workers::TextWorkers;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

/// Longest time that a request waits for an engine to tokenize its prompt.
const ENGINE_WAIT: Duration = Duration::from_millis(250);
/// Bytes of text for each token, for prompts that couldn't be tokenized.
pub(crate) const BYTES_PER_TOKEN: usize = 4;

/// Highest estimate of a prompt's tokens. Longer prompts don't fit into the context of most models, and a request may
/// say what it likes of its size.
const MAX_ESTIMATE: usize = 128 << 10;

/// Tokens of a prompt.
#[derive(Debug)]
pub struct PromptTokens {
    /// Token ids of the prompt or of its beginning; empty if none are known.
    pub ids: Arc<[u32]>,
    /// False if `ids` has only the beginning.
    pub is_complete: bool,
    /// Number of tokens of the whole prompt; estimated unless `is_complete`.
    pub length: usize,
    /// Task that finds the ids of the whole prompt, if `ids` comes from an earlier turn of the conversation.
    pub rest: Option<JoinHandle<Option<Arc<[u32]>>>>,
}

impl PromptTokens {
    /// Prompt whose token ids are all known.
    pub fn complete(ids: Arc<[u32]>) -> Self {
        Self { length: ids.len(), ids, is_complete: true, rest: None }
    }

    /// Prompt of which only the beginning and an estimate of the length are known.
    pub fn partial(ids: Arc<[u32]>, length: usize) -> Self {
        Self { length: length.min(MAX_ESTIMATE).max(ids.len()), ids, is_complete: false, rest: None }
    }
}

/// Limits for tokenizing.
#[derive(Copy, Clone, Debug)]
pub struct TokenLimits {
    /// Largest body.
    pub max_bytes: usize,
    /// Most prompts that are being tokenized or wait for it.
    pub max_concurrent: usize,
    /// Timeout of one tokenization.
    pub timeout: Duration,
}

/// Reason why a text has no token ids. It never contains a part of the text.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum TokenizeError {
    /// The node has no tokenizer for the model.
    UnknownModel,
    /// The text is longer than [`TokenLimits::max_bytes`].
    TooLong,
    /// The tenant has its share of [`TokenLimits::max_concurrent`].
    TooMany,
    /// The deadline passed.
    Late,
    /// The chat template or the tokenizer refused the text.
    Failed,
}

/// Finds the token ids of prompts, for gateways and for lookups, within one set of limits.
pub struct PromptTokenizer {
    local: LocalModels,
    engines: EngineClient,
    checks: TokenizerChecks,
    cache: TokenCache,
    limits: TokenLimits,
    workers: TextWorkers,
    metrics: Arc<RouterMetrics>,
}

impl PromptTokenizer {
    /// Creates a tokenizer that prefers the models of this node to the engines.
    pub(crate) fn new(local: LocalModels, limits: TokenLimits, metrics: Arc<RouterMetrics>) -> Self {
        Self {
            local,
            engines: EngineClient::default(),
            checks: TokenizerChecks::default(),
            cache: TokenCache::default(),
            limits,
            workers: TextWorkers::new(limits.max_concurrent),
            metrics,
        }
    }

    /// Threads that tokenize. Other work on texts shares them.
    pub fn workers(&self) -> &TextWorkers {
        &self.workers
    }

    /// Limits for tokenizing.
    pub fn limits(&self) -> TokenLimits {
        self.limits
    }

    /// Comparisons of the node's tokenizers with the engines.
    pub fn states(&self) -> Vec<(TenantModel, TokenizerState)> {
        self.checks.states()
    }

    /// Token ids of a text as the only message of a chat, from the tokenizer of this node.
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
        let model = Arc::clone(self.local.get(model).ok_or(TokenizeError::UnknownModel)?);
        if text.len() > self.limits.max_bytes {
            return Err(TokenizeError::TooLong);
        }
        let slot = self.workers.admit(tenant).ok_or(TokenizeError::TooMany)?;
        let messages = json!([{ "role": "user", "content": text }]);
        let tokens = slot.run(move || model.chat_tokens(&Chat::of_messages(&messages)).ok());
        let tokens = tokio::time::timeout_at(deadline.into(), tokens).await.map_err(|_| TokenizeError::Late)?;
        tokens.flatten().ok_or(TokenizeError::Failed)
    }

    /// Token ids of a request to a pool. Never fails: a prompt that can't be tokenized in time has only an estimated
    /// length. With `is_exact`, cached beginnings are not
    /// enough.
    pub(crate) async fn tokens(
        &self,
        target: Target<'_>,
        prompt: Arc<Prompt>,
        body_bytes: usize,
        is_exact: bool,
    ) -> PromptTokens {
        if let Content::TokenIds(ids) = &prompt.content {
            return PromptTokens::complete(Arc::clone(ids));
        }
        let partial = |ids: Arc<[u32]>, known_bytes: usize| {
            let length = ids.len() + body_bytes.saturating_sub(known_bytes) / BYTES_PER_TOKEN;
            PromptTokens::partial(ids, length)
        };
        let unknown = || partial(Arc::default(), 0);
        if body_bytes > self.limits.max_bytes {
            return unknown();
        }
        let local = self.local_model(&target);
        let prefixes = cache::prefixes(
            &[&target.model.tenant, &target.model.name, if local.is_some() { "node" } else { "engine" }],
            &prompt,
        );
        let Some(&whole) = prefixes.last() else { return unknown() };
        let has_media = matches!(&prompt.content, Content::Chat(chat) if chat.has_media);
        let found = |ids| if has_media { partial(ids, whole.bytes) } else { PromptTokens::complete(ids) };
        if let Some(ids) = self.cache.get(&whole.key) {
            return found(ids);
        }
        // The node tokenizes faster than an engine answers, so only the latter is avoided.
        let known = match is_exact || local.is_some() {
            true => None,
            false => prefixes.iter().rev().find_map(|prefix| Some(partial(self.cache.get(&prefix.key)?, prefix.bytes))),
        };
        let work = tokio::spawn(self.tokenize(local, target, prompt, whole.key));
        if let Some(known) = known {
            return PromptTokens { rest: Some(work), ..known };
        }
        let started = Instant::now();
        let wait = if is_exact { self.limits.timeout } else { ENGINE_WAIT };
        // After the timeout the work goes on, so that the next turn of the conversation finds its beginning.
        let ids = tokio::time::timeout(wait, work).await;
        self.metrics.tokenizations.inc();
        self.metrics.tokenization_seconds.inc_by(started.elapsed().as_secs_f64());
        match ids.ok().and_then(|ids| ids.ok().flatten()) {
            Some(ids) => found(ids),
            None => {
                self.metrics.failed_tokenizations.inc();
                unknown()
            }
        }
    }

    /// Tokenizer of this node for a model, unless it differs from that of the engines.
    fn local_model(&self, target: &Target<'_>) -> Option<Arc<LocalModel>> {
        self.local.get(&target.model.name).filter(|model| self.checks.allow(target, model, &self.engines)).cloned()
    }

    /// Tokenizes the prompt of a request, and adds the result to the cache.
    fn tokenize(
        &self,
        local: Option<Arc<LocalModel>>,
        target: Target<'_>,
        prompt: Arc<Prompt>,
        key: cache::Key,
    ) -> impl Future<Output = Option<Arc<[u32]>>> + Send + 'static {
        let (client, engines, model) = (self.engines.clone(), target.engines, Arc::clone(&target.model.name));
        let (cache, slot, timeout) =
            (self.cache.clone(), self.workers.admit(&target.model.tenant), self.limits.timeout);
        async move {
            let slot = slot?;
            let work = async {
                let Some(local) = local else {
                    return client.tokenize(&engines, &engine_request(&prompt, &model)?).await;
                };
                let tokens = move || match &prompt.content {
                    Content::TokenIds(ids) => Ok(ids.to_vec()),
                    Content::Text(text) => local.completion_tokens(text),
                    Content::Chat(conversation) => local.chat_tokens(&chat(conversation)),
                };
                slot.run(tokens).await?.ok()
            };
            let ids: Arc<[u32]> = tokio::time::timeout(timeout, work).await.ok()??.into();
            cache.insert(key, Arc::clone(&ids));
            Some(ids)
        }
    }
}

fn chat(conversation: &Conversation) -> Chat<'_> {
    Chat {
        messages: &conversation.messages,
        tools: conversation.tools.as_ref(),
        add_generation_prompt: conversation.add_generation_prompt,
        continue_final_message: conversation.continue_final_message,
        template_arguments: conversation.template_arguments.as_ref(),
    }
}

/// Body of a call to an engine's `/tokenize`; `None` for token ids.
fn engine_request(prompt: &Prompt, model: &str) -> Option<Value> {
    let Chat { messages, tools, add_generation_prompt, continue_final_message, template_arguments } =
        match &prompt.content {
            Content::TokenIds(_) => return None,
            Content::Text(text) => return Some(json!({"model": model, "prompt": text})),
            Content::Chat(conversation) => chat(conversation),
        };
    let mut message = json!({
        "model": model,
        "messages": messages,
        "add_generation_prompt": add_generation_prompt,
        "continue_final_message": continue_final_message,
    });
    if let Some(tools) = tools {
        message["tools"] = tools.clone();
    }
    if let Some(arguments) = template_arguments {
        message["chat_template_kwargs"] = arguments.clone().into();
    }
    Some(message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use prefixd_test_support::model::write_model;

    #[tokio::test]
    async fn refuses_what_exceeds_a_limit() {
        let dir = tempfile::tempdir().unwrap();
        write_model(&dir.path().join("m"));
        let limited = |max_bytes, max_concurrent| {
            let limits = TokenLimits { max_bytes, max_concurrent, timeout: Duration::ZERO };
            PromptTokenizer::new(LocalModels::load(dir.path()).unwrap(), limits, Arc::default())
        };
        let later = Instant::now() + Duration::from_secs(60);
        let busy = PromptTokenizer { workers: TextWorkers::with_threads(1, 0), ..limited(2, 1) };
        for (tokenizer, model, deadline, expected) in [
            (limited(2, 1), "m", later, Ok(3)),
            (limited(1, 1), "m", later, Err(TokenizeError::TooLong)),
            (limited(2, 0), "m", later, Err(TokenizeError::TooMany)),
            (limited(2, 1), "../m", later, Err(TokenizeError::UnknownModel)),
            (busy, "m", Instant::now(), Err(TokenizeError::Late)),
        ] {
            assert_eq!(tokenizer.message_tokens("t", model, "w1", deadline).await.map(|tokens| tokens.len()), expected);
        }
    }
}
