//! Tokenizes a request's prompt. The node's own tokenizer ([`Tokenizers`]) is used where it agrees with the engine's
//! tokenizer ([`check`]); otherwise an engine tokenizes the prompt (`remote`). If the node may contact no engine, it
//! uses its own tokenizer unchecked. Text is neither stored nor logged.

mod cache;
pub mod check;
mod remote;
pub(crate) mod tokens;

use crate::engines::engine::Engine;
use crate::request::prompt::{Api, Content, Conversation, Prompt};
use crate::tokenize::cache::PieceCache;
use crate::tokenize::check::{Source, TenantModel, TokenizerChecks, TokenizerState};
use crate::tokenize::tokens::Tokens;
use futures::future::BoxFuture;
use prefixd_net::http_client::HttpClient;
use prefixd_tokenizer::{Chat, LocalModel, TextWorkers, Tokenizers};
use serde_json::Value;
use std::borrow::Cow;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::Instant;

/// Additional time that a request waits for its tokens after a restart, and with the largest bodies. Gateways wait
/// about a second for the picker.
const MAX_EXTRA_WAIT: Duration = Duration::from_millis(550);
/// Time after a restart in which the clients of unknown conversations are expected to return.
const RESTART_PERIOD: Duration = Duration::from_secs(30);

/// The engines that may receive a prompt, and how to call them.
#[derive(Clone)]
pub(crate) struct Target {
    pub(crate) tenant: Arc<str>,
    /// Name of their pool; empty for the default one.
    pub(crate) pool: String,
    /// Their base model.
    pub(crate) model: Arc<str>,
    /// Version of one of them.
    pub(crate) version: String,
    pub(crate) engines: Vec<Arc<Engine>>,
    pub(crate) client: HttpClient,
    /// The client's header, for engines that have no key of the operator.
    pub(crate) authorization: Option<Arc<str>>,
}

impl Target {
    fn has_engine_to_ask(&self) -> bool {
        self.engines.iter().any(|engine| engine.may_be_contacted())
    }

    /// See [`prefixd_kinds::tokenizer::Tokenizer::prepares_chats_like_node`].
    pub(crate) fn prepares_chats_like_node(&self) -> bool {
        let mut tokenizers = self.engines.iter().filter_map(|engine| engine.kind().profile().tokenizer);
        tokenizers.all(|tokenizer| tokenizer.prepares_chats_like_node())
    }
}

/// Finds the token ids of the prompts that are routed.
pub struct PromptTokenizer {
    local: Arc<Tokenizers>,
    checks: TokenizerChecks,
    cache: PieceCache,
    /// Time of [`PromptTokenizer::record_restart`].
    restarted_at: OnceLock<Instant>,
}

impl PromptTokenizer {
    /// Creates a tokenizer that prefers the models of this node to the engines. The limits of `local` apply to both.
    pub(crate) fn new(local: Arc<Tokenizers>, cache_bytes: usize) -> Self {
        Self {
            local,
            checks: TokenizerChecks::default(),
            cache: PieceCache::new(cache_bytes),
            restarted_at: OnceLock::new(),
        }
    }

    /// Threads that tokenize. Other work on texts shares them.
    pub(crate) fn workers(&self) -> &TextWorkers {
        self.local.workers()
    }

    /// Records that the node has started in front of engines that were already in use.
    ///
    /// Their clients return all at once, and only the tokens tell which engine has each conversation. So for a while,
    /// prompts above the limit of concurrent tokenizations are queued instead of being routed by load.
    pub fn record_restart(&self) {
        self.restarted_at.get_or_init(Instant::now);
    }

    fn has_just_restarted(&self) -> bool {
        self.restarted_at.get().is_some_and(|at| at.elapsed() < RESTART_PERIOD)
    }

    /// Maximum time that a request waits for its tokens.
    pub(crate) fn max_wait(&self, body_bytes: usize) -> Duration {
        let wait = self.local.limits().request_wait;
        if self.has_just_restarted() {
            return wait + MAX_EXTRA_WAIT;
        }
        wait + MAX_EXTRA_WAIT.min(Duration::from_micros(body_bytes as u64))
    }

    /// Comparisons of the node's tokenizers with the engines.
    pub fn states(&self) -> Vec<(TenantModel, TokenizerState)> {
        self.checks.states()
    }

    /// Digest of this node's tokenizer files for a model; 0 if it has none.
    pub(crate) fn digest(&self, model: &str) -> u64 {
        self.local.model(model).map_or(0, |local| local.digest())
    }

    /// True if an engine of a pool has tokenized the examples of [`check`].
    pub(crate) fn is_checked(&self, model: TenantModel, pool: Option<&str>) -> bool {
        self.checks.has_answer(model, pool.unwrap_or_default())
    }

    /// Prepares to tokenize a prompt. Returns a future for the tokens of its first sequences, and true if no engine
    /// call is needed. With `wants_exact`, an estimate is only used if exact tokens are unavailable.
    pub(crate) fn tokenize(
        &self,
        target: Target,
        prompt: Arc<Prompt>,
        wants_exact: bool,
    ) -> (BoxFuture<'static, Option<Vec<Tokens>>>, bool) {
        if !target.has_engine_to_ask() {
            return (self.tokenize_alone(target, prompt), true);
        }
        let local = self
            .local
            .model(&target.model)
            .filter(|_| check::may_tokenize_on_node(&target, &prompt))
            .map(|local| (Arc::clone(&local), self.checks.verdict(&target, &local, &self.cache)));
        let source = local.as_ref().map_or(Source::Engine, |(_, verdict)| {
            verdict.borrow().map_or(Source::NodeUnchecked, |verdict| verdict.source(&prompt))
        });
        let cache = self.cache.clone();
        let timeout = self.local.limits().timeout;
        let slot_wait = self.local.limits().request_wait + MAX_EXTRA_WAIT;
        let slot = self.workers().admit(&target.tenant);
        let workers = (slot.is_none() && self.has_just_restarted()).then(|| self.workers().clone());
        let work = async move {
            if slot.is_none() && source == Source::Engine && remote::has_spare_engine(&target) {
                return remote::tokenize(&target, &prompt).await;
            }
            let slot = match slot {
                Some(slot) => slot,
                None => tokio::time::timeout(slot_wait, workers?.wait_for_slot(&target.tenant)).await.ok()?,
            };
            let mut source = source;
            let Some((local, mut verdict)) = local else { return remote::tokenize(&target, &prompt).await };
            if wants_exact {
                let verdict = (*verdict.wait_for(Option::is_some).await.ok()?)?;
                source =
                    Some(verdict.source(&prompt)).filter(|source| *source == Source::Node).unwrap_or(Source::Engine);
            }
            match source {
                Source::Engine => remote::tokenize(&target, &prompt).await,
                _ => slot.run(move || local_tokens(&local, &cache, &target, &prompt, source == Source::Node)).await?,
            }
        };
        (Box::pin(async move { tokio::time::timeout(timeout, work).await.ok()? }), source != Source::Engine)
    }

    /// Tokenizes a prompt with the node's tokenizer, if it has one, without comparing that with an engine's.
    fn tokenize_alone(&self, target: Target, prompt: Arc<Prompt>) -> BoxFuture<'static, Option<Vec<Tokens>>> {
        let Some(local) = self.local.model(&target.model) else { return Box::pin(std::future::ready(None)) };
        let can_render = prompt.conversation().is_none_or(Conversation::can_be_rendered_on_node);
        let is_exact = can_render && check::may_tokenize_on_node(&target, &prompt);
        let cache = self.cache.clone();
        let workers = self.workers().clone();
        let timeout = self.local.limits().timeout;
        let slot_wait = self.max_wait(prompt.body.len());
        let work = async move {
            let slot = tokio::time::timeout(slot_wait, workers.wait_for_slot(&target.tenant)).await.ok()?;
            slot.run(move || local_tokens(&local, &cache, &target, &prompt, is_exact)).await?
        };
        Box::pin(async move { tokio::time::timeout(timeout, work).await.ok()? })
    }
}

/// Tokenizes all sequences of a prompt on this thread.
fn local_tokens(
    model: &LocalModel,
    cache: &PieceCache,
    target: &Target,
    prompt: &Prompt,
    is_checked: bool,
) -> Option<Vec<Tokens>> {
    let tokens = |content: &Content| {
        let mut is_exact = is_checked;
        let (text, is_complete) = match content {
            Content::TokenIds(ids) => return Some(Tokens::exact(Arc::clone(ids))),
            Content::Text(text) => (Cow::from(text), true),
            Content::Chat(chat) => {
                let (messages, is_complete) = text_messages(chat);
                let before_media = (!is_complete).then(|| Value::from(messages));
                let chat = Chat {
                    messages: before_media.as_ref().unwrap_or(&chat.messages),
                    tools: chat.tools.as_ref(),
                    add_generation_prompt: chat.add_generation_prompt && is_complete,
                    continue_final_message: chat.continue_final_message && is_complete,
                    template_arguments: Some(&chat.template_arguments),
                    may_join_system_messages: prompt.api == Api::Messages,
                    keeps_strings: !target.prepares_chats_like_node(),
                };
                let text = model.render(&chat).ok()?;
                is_exact = is_checked && !model.is_ambiguous(&chat, &text);
                (text.into(), is_complete)
            }
        };
        let ids = match prompt.add_special_tokens {
            true => model.encode_with_special_tokens(&text).map(Arc::from),
            false => cache.encode(model, [&target.tenant, &target.model, &prompt.cache_salt], &text),
        };
        Some(Tokens::of_template(ids.ok()?, is_complete, is_exact))
    };
    prompt.sequences.iter().map(|sequence| Some(tokens(&sequence.content)?.truncated(prompt.truncation))).collect()
}

/// The messages that precede the first image, and whether they are the whole chat.
fn text_messages(chat: &Conversation) -> (&[Value], bool) {
    chat.first_media().map_or((chat.messages(), true), |first| (&chat.messages()[..first], false))
}
