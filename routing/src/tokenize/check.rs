//! Compares the tokenizers of this node with those of the engines: a fixed chat is tokenized by both. If the ids differ, for instance because
//! the engine has another chat template, the engine tokenizes the prompts of that model from then on.

use crate::engines::registry::ModelPool;
use crate::tokenize::local::{Chat, LocalModel};
use crate::tokenize::remote::EngineClient;
use parking_lot::Mutex;
use prefixd_net::BaseUrl;
use serde_json::json;
use std::collections::BTreeMap;
use std::sync::Arc;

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

/// Results by model. Another version of an engine is compared again.
#[derive(Clone, Debug, Default)]
pub(super) struct TokenizerChecks(Arc<Mutex<BTreeMap<Arc<str>, VersionState>>>);

/// Version of the engine and the result.
type VersionState = (String, TokenizerState);

impl TokenizerChecks {
    /// True if the node's tokenizer may be used for the engines of a pool. Begins the comparison when engines are new.
    pub(super) fn allow(&self, pool: &ModelPool, model: &Arc<LocalModel>, engines: &EngineClient) -> bool {
        let version = pool.replicas.first().map(|replica| replica.engine_version.to_string()).unwrap_or_default();
        {
            let mut results = self.0.lock();
            if let Some((checked, state)) = results.get(&pool.model)
                && *checked == version
            {
                return *state != TokenizerState::Different;
            }
            results.insert(Arc::clone(&pool.model), (version.clone(), TokenizerState::Unchecked));
        }
        let (results, name, model, engines) =
            (self.clone(), Arc::clone(&pool.model), Arc::clone(model), engines.clone());
        let urls: Vec<_> = pool.replicas.iter().map(|replica| Arc::clone(&replica.url)).collect();
        tokio::spawn(async move {
            let state = compare(&name, model, &engines, &urls).await;
            if state == TokenizerState::Different {
                tracing::warn!(
                    model = %name,
                    "the tokenizer of --tokenizer-models-dir gives other token ids than the engine, so the engine is asked instead"
                );
            }
            results.0.lock().insert(name, (version, state));
        });
        true
    }

    /// Results by model.
    pub(super) fn states(&self) -> Vec<(Arc<str>, TokenizerState)> {
        let results = self.0.lock();
        results.iter().map(|(model, (_, state))| (Arc::clone(model), *state)).collect()
    }
}

async fn compare(name: &str, model: Arc<LocalModel>, engines: &EngineClient, urls: &[Arc<BaseUrl>]) -> TokenizerState {
    let messages = json!([
        {"role": "system", "content": "You are a helpful assistant."},
        {"role": "user", "content": "What's 12 + 30?\n\n\"Forty-two\", écrit en lettres."},
        {"role": "assistant", "content": "It is 42."},
        {"role": "user", "content": "Thanks!  One more: 1,000 * 3?"},
    ]);
    let request = json!({"model": name, "messages": messages, "add_generation_prompt": true});
    let Some(theirs) = engines.tokenize(urls, &request, None).await else { return TokenizerState::Unchecked };
    let ours = tokio::task::spawn_blocking(move || model.chat_tokens(&Chat::of_messages(&messages)));
    match ours.await {
        Ok(Ok(ours)) if ours == theirs => TokenizerState::Equal,
        _ => TokenizerState::Different,
    }
}
