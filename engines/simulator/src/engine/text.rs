//! Tokens of the simulated model: each word is one token, and each message begins with its role.

use prefixd_index::fingerprint;
use serde_json::Value;
use xxhash_rust::xxh3::xxh3_64;

/// First ids, which stand for no word.
const SPECIAL_TOKENS: u32 = 16;
const VOCABULARY: u64 = 128_000;
const END_OF_MESSAGE: u32 = 1;

/// Tokens of a text.
pub(super) fn words(text: &str) -> impl Iterator<Item = u32> + '_ {
    let mut letters = Vec::new();
    text.split_whitespace().map(move |word| {
        letters.clear();
        letters.extend(word.chars().map(u32::from));
        SPECIAL_TOKENS + (fingerprint::content_hash(&letters) % VOCABULARY) as u32
    })
}

/// The name of a block is its hash in the index, combined with this value by XOR. Adapters then share no blocks.
pub fn block_salt(adapter: Option<&str>) -> u64 {
    adapter.map_or(0, |name| xxh3_64(name.as_bytes()))
}

/// Tokens of the prompt of a request in any API.
pub(super) fn prompt(request: &Value) -> Vec<u32> {
    let messages = match (&request["messages"], &request["input"], &request["prompt"]) {
        (Value::Array(messages), ..) | (_, Value::Array(messages), _) => {
            messages.iter().map(|message| (message["role"].as_str().unwrap_or_default(), &message["content"])).collect()
        }
        (_, input @ Value::String(_), _) => vec![("user", input)],
        (.., Value::Array(ids)) => return ids.iter().filter_map(|id| u32::try_from(id.as_u64()?).ok()).collect(),
        (.., prompt) => return words(prompt.as_str().unwrap_or_default()).collect(),
    };
    let system = ["system", "instructions"].iter().filter_map(|name| Some(("system", request.get(name)?)));
    let mut tokens = Vec::new();
    for (role, content) in system.chain(messages) {
        let parts = content.as_array().into_iter().flatten().map(|part| &part["text"]);
        let texts = parts.chain([content]).filter_map(Value::as_str);
        tokens.extend(words(role).chain(texts.flat_map(words)).chain([END_OF_MESSAGE]));
    }
    tokens.extend(words(if request["add_generation_prompt"] == false { "" } else { "assistant" }));
    tokens
}
