//! Keeps the tokens that a prefill engine has computed from being billed as cached.

use crate::response::editor;
use axum::response::Response;
use serde_json::Value;

/// The fields of each API's `usage` for cache reads and cache writes.
const CACHE_FIELDS: [(&str, &[&str]); 4] = [
    ("/prompt_tokens_details/cached_tokens", &["/prompt_tokens_details/created_cache_tokens"]),
    ("/input_tokens_details/cached_tokens", &["/input_tokens_details/cache_write_tokens"]),
    ("/input_tokens_details/cached_tokens_per_turn/0", &[]),
    // The three counts of the Messages API add up to the prompt.
    ("/cache_read_input_tokens", &["/cache_creation_input_tokens", "/input_tokens"]),
];

/// Gives the response of a decode engine the cached tokens from the `usage` of its prefill engine, and removes the
/// location of its blocks. The decode engine would count transferred tokens as cached.
pub(crate) fn use_prefill_usage(response: Response, prefill: Value) -> Response {
    editor::edit(response, &["usage", "kv_transfer_params"], move |name, value| match name {
        "usage" => copy_cache_fields(&prefill, value),
        _ => *value = Value::Null,
    })
}

fn copy_cache_fields(from: &Value, to: &mut Value) {
    for (read, written) in CACHE_FIELDS {
        if from.pointer(read).is_none() || to.pointer(read).is_none() {
            continue;
        }
        for pointer in written.iter().chain([&read]) {
            if let Some(tokens) = from.pointer(pointer).and_then(Value::as_u64)
                && let Some(field) = to.pointer_mut(pointer)
            {
                *field = tokens.into();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_cache_fields_of_every_api_are_copied() {
        let apis: [fn(u32, u32) -> Value; _] = [
            |read, new| json!({"prompt_tokens_details": {"cached_tokens": read, "created_cache_tokens": new}}),
            |read, new| json!({"input_tokens_details": {"cached_tokens": read, "cache_write_tokens": new}}),
            |read, _| json!({"input_tokens_details": {"cached_tokens_per_turn": [read, 90]}}),
            |read, new| json!({"input_tokens": 9, "cache_read_input_tokens": read, "cache_creation_input_tokens": new}),
            |read, new| json!({"input_tokens": new, "cache_read_input_tokens": read}),
        ];
        for usage in apis {
            let mut of_decode = usage(70, 20);
            copy_cache_fields(&usage(10, 80), &mut of_decode);
            assert_eq!(of_decode, usage(10, 80));
        }
    }

    #[test]
    fn input_tokens_are_copied_only_together_with_cached_tokens() {
        let mut usage = json!({"input_tokens": 100});
        copy_cache_fields(&json!({"input_tokens": 10, "cache_read_input_tokens": 90}), &mut usage);
        assert_eq!(usage, json!({"input_tokens": 100}));
    }
}
