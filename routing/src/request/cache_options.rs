//! The fields of a request that decide which cached blocks an engine may use for it.

use crate::request::fields::{Fields, Invalid};
use crate::request::prompt::{Api, Prompt};
use crate::request::sanitize::derived_salt;
use serde_json::Value;

/// Reads these fields into a prompt whose API is known.
pub(super) fn read(prompt: &mut Prompt, fields: &mut Fields<'_>) -> Result<(), Invalid> {
    prompt.cache_salt = common_text(fields, "cache_salt")?;
    let extra_key = common_text(fields, "extra_key")?;
    if !extra_key.is_empty() {
        prompt.cache_salt = derived_salt(&[b"extra_key", extra_key.as_bytes(), prompt.cache_salt.as_bytes()]);
        prompt.has_extra_key = true;
    }
    if matches!(prompt.api, Api::Chat | Api::Completions) {
        let adapter = common_text(fields, "lora_path")?;
        // An adapter in the model's name takes precedence.
        if !adapter.is_empty() && !prompt.model.contains(':') {
            prompt.model = format!("{}:{adapter}", prompt.model);
        }
    }
    if prompt.api == Api::Completions {
        prompt.max_cached_tokens = first_scored_token(fields)?;
        prompt.reads_cache &= prompt.max_cached_tokens != Some(0);
    }
    Ok(())
}

/// Position of the first token of the prompt whose probability is requested. The engine computes all from there on.
fn first_scored_token(fields: &mut Fields<'_>) -> Result<Option<u32>, Invalid> {
    if fields.has("logprobs") && common_value(fields, "echo")? == true {
        return Ok(Some(0));
    }
    if common_value(fields, "return_logprob")? != true {
        return Ok(None);
    }
    let start = match fields.value("logprob_start_len")?.unwrap_or_default() {
        Value::Array(starts) => starts.iter().filter_map(Value::as_u64).min(),
        start => start.as_u64(),
    };
    Ok(start.and_then(|start| start.try_into().ok()))
}

/// The text of [`common_value`]; empty if the field is absent.
fn common_text(fields: &mut Fields<'_>, name: &str) -> Result<String, Invalid> {
    match common_value(fields, name)? {
        Value::Null => Ok(String::new()),
        Value::String(text) => Ok(text),
        _ => Err(Invalid),
    }
}

/// Reads a field that may be a list with a value for each prompt. Fails if these values differ.
fn common_value(fields: &mut Fields<'_>, name: &str) -> Result<Value, Invalid> {
    match fields.value(name)?.unwrap_or_default() {
        Value::Array(values) if values.windows(2).any(|pair| pair[0] != pair[1]) => Err(Invalid),
        Value::Array(mut values) => Ok(values.pop().unwrap_or_default()),
        value => Ok(value),
    }
}
