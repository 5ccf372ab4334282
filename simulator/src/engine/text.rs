//! Tokens of the simulated model: each word is one token, and each message begins with its role.

use prefixd_index::fingerprint;
use serde_json::Value;

/// First ids, which stand for no word.
const SPECIAL_TOKENS: u32 = 16;
const VOCABULARY: u64 = 128_000;
const END_OF_MESSAGE: u32 = 1;

/// Tokens of a text.
pub(super) fn words(text: &str) -> impl Iterator<Item = u32> + '_ {
    text.split_whitespace().map(|word| {
        let letters: Vec<u32> = word.chars().map(u32::from).collect();
        SPECIAL_TOKENS + (fingerprint::content_hash(&letters) % VOCABULARY) as u32
    })
}

/// Tokens of a chat or of the prompt of a completion.
pub(super) fn prompt(request: &Value) -> Vec<u32> {
    if let Some(messages) = request["messages"].as_array() {
        let message = |message: &Value| {
            let text = match &message["content"] {
                Value::Array(parts) => {
                    parts.iter().filter_map(|part| part["text"].as_str()).collect::<Vec<_>>().join(" ")
                }
                content => content.as_str().unwrap_or_default().to_owned(),
            };
            let role = message["role"].as_str().unwrap_or_default();
            words(role).chain(words(&text)).chain([END_OF_MESSAGE]).collect::<Vec<_>>()
        };
        let generation = if request["add_generation_prompt"] == false { "" } else { "assistant" };
        return messages.iter().flat_map(message).chain(words(generation)).collect();
    }
    match &request["prompt"] {
        Value::Array(ids) => ids.iter().filter_map(|id| u32::try_from(id.as_u64()?).ok()).collect(),
        prompt => words(prompt.as_str().unwrap_or_default()).collect(),
    }
}
