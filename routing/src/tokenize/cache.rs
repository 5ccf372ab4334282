//! Cache of token ids, by a digest of the prompt. It holds no text.

use crate::request::prompt::{Content, Conversation, Prompt};
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use serde_json::json;
use sha2::{Digest, Sha256};
use std::sync::Arc;

/// Most bytes of cached token ids.
const MAX_BYTES: u64 = 128 << 20;
/// Expected number of cached prompts.
const EXPECTED_PROMPTS: usize = 20_000;

/// SHA-256 of everything that decides the tokens of a prompt.
pub(super) type Key = [u8; 32];

/// Token ids by key. Clones share them.
#[derive(Clone)]
pub(super) struct TokenCache(Arc<Cache<Key, Arc<[u32]>, IdBytes>>);

/// The first messages of a chat, or a whole text.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) struct Prefix {
    pub(super) key: Key,
    /// Size of its text.
    pub(super) bytes: usize,
}

#[derive(Clone)]
struct IdBytes;

impl Weighter<Key, Arc<[u32]>> for IdBytes {
    fn weight(&self, _: &Key, ids: &Arc<[u32]>) -> u64 {
        (size_of::<Key>() + size_of_val(&**ids)) as u64
    }
}

impl Default for TokenCache {
    fn default() -> Self {
        Self(Arc::new(Cache::with_weighter(EXPECTED_PROMPTS, MAX_BYTES, IdBytes)))
    }
}

impl TokenCache {
    pub(super) fn get(&self, key: &Key) -> Option<Arc<[u32]>> {
        self.0.get(key)
    }

    pub(super) fn insert(&self, key: Key, ids: Arc<[u32]>) {
        self.0.insert(key, ids);
    }
}

/// Returns the first message, the first two, and so on, or the text of a completion. `scope` names the tokenizer.
pub(super) fn prefixes(scope: &[&str], prompt: &Prompt) -> Vec<Prefix> {
    let mut state = Sha256::new();
    scope.iter().for_each(|name| add(&mut state, name));
    // The salt changes no token, but without it the time of an answer would tell that another user sent this prompt.
    add(&mut state, &prompt.cache_salt);
    match &prompt.content {
        Content::TokenIds(_) => Vec::new(),
        Content::Text(text) => {
            add(&mut state, text);
            vec![Prefix { key: state.finalize().into(), bytes: text.len() }]
        }
        // Names every field, so that a new one can't be forgotten.
        Content::Chat(Conversation {
            messages,
            has_media: _,
            tools,
            add_generation_prompt,
            continue_final_message,
            template_arguments,
        }) => {
            add(
                &mut state,
                &json!([tools, template_arguments, add_generation_prompt, continue_final_message]).to_string(),
            );
            let mut bytes = 0;
            let prefix = |text: String| {
                add(&mut state, &text);
                bytes += text.len();
                Prefix { key: state.clone().finalize().into(), bytes }
            };
            messages.as_array().into_iter().flatten().map(ToString::to_string).map(prefix).collect()
        }
    }
}

/// Adds a text to a digest, and its length, so that two texts never look like one.
fn add(state: &mut Sha256, text: &str) {
    state.update((text.len() as u64).to_le_bytes());
    state.update(text);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::openai;
    use std::collections::BTreeSet;

    #[test]
    fn every_option_of_a_chat_changes_its_key() {
        let options = [
            r#""add_generation_prompt": true"#,
            r#""add_generation_prompt": false"#,
            r#""add_generation_prompt": false, "continue_final_message": true"#,
            r#""tools": []"#,
            r#""cache_salt": "s""#,
            r#""chat_template_kwargs": {"enable_thinking": false}"#,
        ];
        let key = |option| {
            let body = format!(r#"{{"messages": [{{"role": "user", "content": "hi"}}], {option}}}"#);
            prefixes(&["t"], &openai::parse(body.as_bytes()).unwrap())[0].key
        };
        assert_eq!(BTreeSet::from(options.map(key)).len(), options.len());
    }
}
