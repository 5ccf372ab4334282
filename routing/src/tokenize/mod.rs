//! Token ids of a request's prompt. They come from the request itself, from the tokenizer of this node, or from an engine's `/tokenize`.
//!
//! Results are cached by a digest of the messages. The next question of a conversation begins like the last one: then the cached
//! ids are used at once, and the engine is asked in the background. Text is neither stored nor logged.

pub mod check;
pub mod local;
mod remote;

use crate::engines::registry::Fleet;
use crate::request::openai::OpenAiRequest;
use crate::router::counters::Counters;
use crate::tokenize::check::{TokenizerChecks, TokenizerState};
use crate::tokenize::local::{Chat, LocalModel, LocalModels};
use crate::tokenize::remote::EngineClient;
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

/// Longest time that a request waits for an engine to tokenize its prompt.
const ENGINE_WAIT: Duration = Duration::from_millis(250);
/// Most bytes of cached token ids.
const CACHE_BYTES: u64 = 128 << 20;
/// Expected number of cached prompts.
const CACHE_ITEMS: usize = 20_000;
/// Bytes of text for each token, for prompts that couldn't be tokenized.
pub(crate) const BYTES_PER_TOKEN: usize = 4;

/// Highest estimate of a prompt's tokens. Longer prompts don't fit into the context of most models, and a request may say what it likes of its
/// size.
const MAX_ESTIMATE: usize = 128 << 10;

type DigestBytes = [u8; 32];

/// Tokens of a prompt.
#[derive(Debug)]
pub struct PromptTokens {
    /// Token ids of the prompt or of its beginning; empty if none are known.
    pub ids: Arc<[u32]>,
    /// False if `ids` has only the beginning.
    pub is_complete: bool,
    /// Number of tokens of the whole prompt; estimated unless `is_complete`.
    pub length: usize,
    /// Task that finds the ids of the whole prompt, if `ids` comes from an earlier question of the conversation.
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
    /// Most tokenizations at a time.
    pub max_concurrent: usize,
    /// Timeout of one tokenization.
    pub timeout: Duration,
}

/// Finds the token ids of prompts.
pub struct PromptTokenizer {
    local: LocalModels,
    engines: EngineClient,
    checks: TokenizerChecks,
    cache: Arc<Cache<DigestBytes, Arc<[u32]>, IdBytes>>,
    limits: TokenLimits,
    running: Arc<Semaphore>,
    counters: Arc<Counters>,
}

#[derive(Clone)]
struct IdBytes;

impl Weighter<DigestBytes, Arc<[u32]>> for IdBytes {
    fn weight(&self, _: &DigestBytes, ids: &Arc<[u32]>) -> u64 {
        (size_of::<DigestBytes>() + size_of_val(&**ids)) as u64
    }
}

impl PromptTokenizer {
    /// Creates a tokenizer that prefers the models of this node to the engines.
    pub fn new(local: LocalModels, limits: TokenLimits, counters: Arc<Counters>) -> Self {
        Self {
            local,
            engines: EngineClient::default(),
            checks: TokenizerChecks::default(),
            cache: Arc::new(Cache::with_weighter(CACHE_ITEMS, CACHE_BYTES, IdBytes)),
            limits,
            running: Arc::new(Semaphore::new(limits.max_concurrent)),
            counters,
        }
    }

    /// Token ids of a request to a fleet. Never fails: a prompt that can't be tokenized in time has only an estimated length.
    /// `authorization` is the client's header for the engine. With `is_exact`, cached beginnings are not enough.
    pub async fn tokens(
        &self,
        fleet: &Fleet,
        request: Arc<OpenAiRequest>,
        body_bytes: usize,
        authorization: Option<&str>,
        is_exact: bool,
    ) -> PromptTokens {
        if let Some(ids) = request.token_ids() {
            return PromptTokens::complete(ids.into());
        }
        let estimate = |known: usize, known_bytes: usize| known + (body_bytes - known_bytes) / BYTES_PER_TOKEN;
        let unknown = || PromptTokens::partial(Arc::default(), estimate(0, 0));
        if body_bytes > self.limits.max_bytes || fleet.model.is_empty() {
            return unknown();
        }
        let local = self.local_model(fleet);
        let digests = digests(fleet, &request, local.is_some());
        let Some((whole, text_bytes)) = digests.last().copied() else { return unknown() };
        let has_media = request.has_media;
        let found = |ids: Arc<[u32]>| match has_media {
            true => PromptTokens::partial(Arc::clone(&ids), estimate(ids.len(), text_bytes.min(body_bytes))),
            false => PromptTokens::complete(ids),
        };
        if let Some(ids) = self.cache.get(&whole) {
            return found(ids);
        }
        // The node tokenizes faster than an engine answers, so only the latter is avoided.
        let known = match is_exact || local.is_some() {
            true => None,
            false => digests.iter().rev().find_map(|(digest, bytes)| Some((self.cache.get(digest)?, *bytes))),
        };
        let work = self.tokenize(local, fleet, request, authorization, whole);
        if let Some((ids, bytes)) = known {
            let length = estimate(ids.len(), bytes.min(body_bytes));
            return PromptTokens { rest: Some(tokio::spawn(work)), ..PromptTokens::partial(ids, length) };
        }
        let started = Instant::now();
        let wait = if is_exact { self.limits.timeout } else { ENGINE_WAIT };
        // After the timeout the work goes on, so that the next question of the conversation finds its beginning.
        let ids = tokio::time::timeout(wait, tokio::spawn(work)).await;
        self.counters.tokenized(started.elapsed());
        match ids.ok().and_then(|ids| ids.ok().flatten()) {
            Some(ids) => found(ids),
            None => {
                self.counters.tokenization_failed();
                unknown()
            }
        }
    }

    /// Tokenizer of this node for a fleet, unless it differs from that of the engines.
    fn local_model(&self, fleet: &Fleet) -> Option<Arc<LocalModel>> {
        self.local.get(&fleet.model).filter(|model| self.checks.allow(fleet, model, &self.engines)).cloned()
    }

    /// True if an engine refused a connection lately.
    pub(crate) fn is_unreachable(&self, url: &str) -> bool {
        self.engines.is_unreachable(url)
    }

    /// Comparisons of the node's tokenizers with the engines, by model.
    pub fn states(&self) -> Vec<(Arc<str>, TokenizerState)> {
        self.checks.states()
    }

    /// Tokenizes the prompt of a request, and adds the result to the cache.
    fn tokenize(
        &self,
        local: Option<Arc<LocalModel>>,
        fleet: &Fleet,
        request: Arc<OpenAiRequest>,
        authorization: Option<&str>,
        digest: DigestBytes,
    ) -> impl Future<Output = Option<Arc<[u32]>>> + Send + 'static {
        let urls: Vec<Arc<str>> = fleet.endpoints.iter().map(|endpoint| Arc::clone(&endpoint.url)).collect();
        let (engines, model) = (self.engines.clone(), Arc::clone(&fleet.model));
        let authorization = authorization.map(str::to_owned);
        let (cache, running, timeout) = (Arc::clone(&self.cache), Arc::clone(&self.running), self.limits.timeout);
        async move {
            let _permit = running.try_acquire().ok()?;
            let work = async {
                let Some(local) = local else {
                    return engines.tokenize(&urls, &engine_request(&request, &model), authorization.as_deref()).await;
                };
                let tokens = move || match request.text() {
                    Some(text) => local.completion_tokens(text),
                    None => local.chat_tokens(&chat(&request)),
                };
                tokio::task::spawn_blocking(tokens).await.ok()?.ok()
            };
            let ids: Arc<[u32]> = tokio::time::timeout(timeout, work).await.ok()??.into();
            cache.insert(digest, Arc::clone(&ids));
            Some(ids)
        }
    }
}

fn chat(request: &OpenAiRequest) -> Chat<'_> {
    Chat {
        messages: &request.messages,
        tools: request.tools.as_ref(),
        add_generation_prompt: request.add_generation_prompt.unwrap_or(!request.continue_final_message),
        continue_final_message: request.continue_final_message,
        template_arguments: request.chat_template_kwargs.as_ref(),
    }
}

/// Body of a call to an engine's `/tokenize`.
fn engine_request(request: &OpenAiRequest, model: &str) -> Value {
    if let Some(text) = request.text() {
        return json!({"model": model, "prompt": text});
    }
    let Chat { messages, tools, add_generation_prompt, continue_final_message, template_arguments } = chat(request);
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
    message
}

/// Digests of the first message, the first two, and so on, or of the text of a completion. Each comes with the bytes of text up to there.
fn digests(fleet: &Fleet, request: &OpenAiRequest, is_local: bool) -> Vec<(DigestBytes, usize)> {
    let mut state = Sha256::new();
    add(&mut state, fleet.tenant.as_bytes());
    add(&mut state, fleet.model.as_bytes());
    add(&mut state, if is_local { b"node" } else { b"engine" });
    if let Some(text) = request.text() {
        add(&mut state, text.as_bytes());
        return vec![(state.finalize().into(), text.len())];
    }
    let options = json!([request.tools, request.chat_template_kwargs, request.add_generation_prompt]);
    add(&mut state, options.to_string().as_bytes());
    let mut bytes = 0;
    let digest = |message: &Value| {
        let text = message.to_string();
        add(&mut state, text.as_bytes());
        bytes += text.len();
        (state.clone().finalize().into(), bytes)
    };
    request.messages().iter().map(digest).collect()
}

/// Adds a text to a digest, and its length, so that two texts never look like one.
fn add(state: &mut Sha256, text: &[u8]) {
    state.update((text.len() as u64).to_le_bytes());
    state.update(text);
}
