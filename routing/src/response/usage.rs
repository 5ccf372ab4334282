//! Reads the field `usage` of the common APIs.

use crate::request::prompt::Api;
use memchr::memmem::Finder;
use prefixd_kinds::Usage;
use serde::Deserialize;
use std::sync::LazyLock;

static KEY: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new("\"usage\""));

/// The field `usage` of all APIs.
#[derive(Deserialize)]
struct Fields {
    prompt_tokens: Option<u32>,
    completion_tokens: Option<u32>,
    prompt_tokens_details: Option<Details>,
    input_tokens: Option<u32>,
    output_tokens: Option<u32>,
    input_tokens_details: Option<Details>,
    cache_read_input_tokens: Option<u32>,
    cache_creation_input_tokens: Option<u32>,
}

#[derive(Deserialize)]
struct Details {
    cached_tokens: Option<u32>,
}

/// Reads the last field `usage` in a part of a body. Within a JSON string its quotes would be escaped.
pub(crate) fn last_in(json: &[u8], api: Api) -> Usage {
    let Some(fields) = last_fields(json) else { return Usage::default() };
    let details = fields.prompt_tokens_details.or(fields.input_tokens_details);
    let cached_tokens = details.and_then(|details| details.cached_tokens).or(fields.cache_read_input_tokens);
    let mut prompt_tokens = fields.prompt_tokens.or(fields.input_tokens);
    // The Messages API counts cached tokens separately.
    if api == Api::Messages {
        let read = fields.cache_read_input_tokens.unwrap_or(0);
        let written = fields.cache_creation_input_tokens.unwrap_or(0);
        prompt_tokens = prompt_tokens.map(|tokens| tokens.saturating_add(read).saturating_add(written));
    }
    Usage { prompt_tokens, cached_tokens, output_tokens: fields.completion_tokens.or(fields.output_tokens) }
}

fn last_fields(json: &[u8]) -> Option<Fields> {
    let after_key = &json[KEY.find_iter(json).last()? + KEY.needle().len()..];
    let value = after_key.trim_ascii_start().strip_prefix(b":")?;
    Fields::deserialize(&mut serde_json::Deserializer::from_slice(value)).ok()
}
