//! The numbers of tokens that a response states.

use memchr::memmem;
use serde::Deserialize;

/// Tokens of a request according to its engine; `None` where the response doesn't say.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The whole prompt, including its cached tokens.
    pub prompt_tokens: Option<u32>,
    /// The part of the prompt that was found in the cache.
    pub cached_tokens: Option<u32>,
    /// The generated tokens.
    pub output_tokens: Option<u32>,
}

impl Usage {
    /// Fills the unknown numbers from another statement.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        Self {
            prompt_tokens: self.prompt_tokens.or(other.prompt_tokens),
            cached_tokens: self.cached_tokens.or(other.cached_tokens),
            output_tokens: self.output_tokens.or(other.output_tokens),
        }
    }
}

/// The value of the last field with a name in a part of a JSON text. Within a string, its quotes would be escaped.
pub(crate) fn last_number(json: &[u8], name: &str) -> Option<u32> {
    let key = format!("\"{name}\":");
    let value = &json[memmem::rfind(json, key.as_bytes())? + key.len()..];
    u32::deserialize(&mut serde_json::Deserializer::from_slice(value)).ok()
}
