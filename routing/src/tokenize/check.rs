//! Compares the tokenizers of this node with those of the engines: a fixed chat is tokenized by both. If the ids differ, for instance because
//! the engine has another chat template, the engine tokenizes the prompts of that model from then on.

use crate::tokenize::local::{Chat, LocalModel};
use crate::tokenize::remote::{EngineClient, Engines, Target};
use parking_lot::Mutex;
use serde_json::json;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Result of the comparison for one model.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum TokenizerState {
    /// The engine hasn't answered, or can't tokenize. The node's tokenizer is used.
    Unchecked,
    /// Both give the same ids.
    Equal,
    /// The ids differ. The node's tokenizer isn't used.
    Different,
}

impl TokenizerState {
    /// Name in metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Unchecked => "unchecked",
            Self::Equal => "equal",
            Self::Different => "different",
        }
    }
}

/// Time after which a comparison that had no result is tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// Tenant and model.
pub type TenantModel = (Arc<str>, Arc<str>);

/// Results by tenant and model, since each tenant has its own engines. Another version of an engine is compared again.
#[derive(Clone, Debug, Default)]
pub(super) struct TokenizerChecks(Arc<Mutex<BTreeMap<TenantModel, Check>>>);

#[derive(Debug)]
struct Check {
    engine_version: String,
    state: TokenizerState,
    started: Instant,
}

impl TokenizerChecks {
    /// True if the node's tokenizer may be used for these engines. Begins the comparison when they are new.
    pub(super) fn allow(&self, target: &Target<'_>, local: &Arc<LocalModel>, client: &EngineClient) -> bool {
        let key = (Arc::clone(&target.model.tenant), Arc::clone(&target.model.name));
        let mut checks = self.0.lock();
        let known =
            checks.get(&key).map(|check| (check.state, check.started, check.engine_version == target.engine_version));
        // Engines of two versions may alternate during an update.
        let is_due = known.is_none_or(|(state, started, is_same_version)| {
            started.elapsed() >= RETRY_INTERVAL && (state == TokenizerState::Unchecked || !is_same_version)
        });
        let state = known.map_or(TokenizerState::Unchecked, |(state, ..)| state);
        if is_due {
            checks.insert(
                key.clone(),
                Check { engine_version: target.engine_version.to_owned(), state, started: Instant::now() },
            );
            let (checks, local, client, engines) =
                (self.clone(), Arc::clone(local), client.clone(), target.engines.clone());
            tokio::spawn(async move {
                let (tenant, model) = &key;
                let state = compare(model, local, &client, &engines).await;
                if state == TokenizerState::Different {
                    tracing::warn!(
                        %tenant,
                        %model,
                        "the tokenizer of --tokenizer-models-dir gives other token ids than the engine, so the engine is asked instead"
                    );
                }
                checks.0.lock().entry(key).and_modify(|check| check.state = state);
            });
        }
        state != TokenizerState::Different
    }

    /// Results by tenant and model.
    pub(super) fn states(&self) -> Vec<(TenantModel, TokenizerState)> {
        self.0.lock().iter().map(|(key, check)| (key.clone(), check.state)).collect()
    }
}

async fn compare(name: &str, model: Arc<LocalModel>, client: &EngineClient, engines: &Engines) -> TokenizerState {
    let messages = json!([
        {"role": "system", "content": "You are a helpful assistant."},
        {"role": "user", "content": "What's 12 + 30?\n\n\"Forty-two\", écrit en lettres."},
        {"role": "assistant", "content": "It is 42."},
        {"role": "user", "content": "Thanks!  One more: 1,000 * 3?"},
    ]);
    let request = json!({"model": name, "messages": messages, "add_generation_prompt": true});
    let Some(theirs) = client.tokenize(engines, &request).await else { return TokenizerState::Unchecked };
    let ours = tokio::task::spawn_blocking(move || model.chat_tokens(&Chat::of_messages(&messages)));
    match ours.await {
        Ok(Ok(ours)) if ours == theirs => TokenizerState::Equal,
        _ => TokenizerState::Different,
    }
}
