//! Tokens of the simulated model: each word is one token, and each message begins with its role.

use prefixd_index::fingerprint;
use serde_json::Value;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// First ids, which stand for no word.
const SPECIAL_TOKENS: u32 = 16;
const VOCABULARY: u64 = 128_000;
const END_OF_MESSAGE: u32 = 1;

/// Appends the tokens of a text. A token is derived from the [`fingerprint::content_hash`] of its word's letters.
pub(super) fn push_words(tokens: &mut Vec<u32>, text: &str) {
    // Simulations spend much of their time here, so the letters are collected as the bytes that are hashed.
    let mut letters = Vec::new();
    for letter in text.chars() {
        if !letter.is_whitespace() {
            letters.extend_from_slice(&u32::from(letter).to_le_bytes());
        } else if !letters.is_empty() {
            tokens.push(token(&letters));
            letters.clear();
        }
    }
    if !letters.is_empty() {
        tokens.push(token(&letters));
    }
}

fn token(letters: &[u8]) -> u32 {
    SPECIAL_TOKENS + (xxh3_64_with_seed(letters, fingerprint::SEED) % VOCABULARY) as u32
}

/// The name of a block is its hash in the index, combined with this value by XOR. Adapters then share no blocks.
pub fn block_salt(adapter: Option<&str>) -> u64 {
    adapter.map_or(0, |name| xxh3_64(name.as_bytes()))
}

/// Tokens of the prompt of a request in any API.
pub(super) fn prompt(request: &Value) -> Vec<u32> {
    let mut tokens = Vec::new();
    let messages = match (&request["messages"], &request["input"], &request["prompt"]) {
        (Value::Array(messages), ..) | (_, Value::Array(messages), _) => {
            messages.iter().map(|message| (message["role"].as_str().unwrap_or_default(), &message["content"])).collect()
        }
        (_, input @ Value::String(_), _) => vec![("user", input)],
        (.., Value::Array(ids)) => return ids.iter().filter_map(|id| u32::try_from(id.as_u64()?).ok()).collect(),
        (.., prompt) => {
            push_words(&mut tokens, prompt.as_str().unwrap_or_default());
            return tokens;
        }
    };
    let system = ["system", "instructions"].iter().filter_map(|name| Some(("system", request.get(name)?)));
    for (role, content) in system.chain(messages) {
        let parts = content.as_array().into_iter().flatten().map(|part| &part["text"]);
        push_words(&mut tokens, role);
        for text in parts.chain([content]).filter_map(Value::as_str) {
            push_words(&mut tokens, text);
        }
        tokens.push(END_OF_MESSAGE);
    }
    if request["add_generation_prompt"] != false {
        push_words(&mut tokens, "assistant");
    }
    tokens
}
