//! Keeps the tokens that were computed ahead of a request from being billed as cached.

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

/// The tokens that the slices of a request have computed.
#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct Precomputed {
    tokens: u64,
    /// Position of the first of these tokens. The tokens before it were cached.
    start: Option<u32>,
}

impl Precomputed {
    /// Adds a slice that found `cached_tokens` in the cache, and computed the remaining tokens up to `end`.
    pub(crate) fn add(&mut self, cached_tokens: u32, end: u32) {
        if cached_tokens < end {
            self.tokens += u64::from(end - cached_tokens);
            self.start = Some(self.start.unwrap_or(cached_tokens).min(cached_tokens));
        }
    }

    /// Corrects the usage of a response while its body passes.
    pub(crate) fn correct(self, response: Response) -> Response {
        if self.tokens == 0 || !response.status().is_success() {
            return response;
        }
        editor::edit(response, &["usage"], move |_, usage| self.correct_usage(usage))
    }

    fn correct_usage(self, usage: &mut Value) {
        for (read, written) in CACHE_FIELDS {
            let Some(field) = usage.pointer_mut(read) else { continue };
            let Some(reported) = field.as_u64() else { continue };
            // Slices that overlap, as after an eviction, have computed some tokens twice.
            let excess = self.tokens.min(reported.saturating_sub(self.start.unwrap_or(0).into()));
            *field = (reported - excess).into();
            for pointer in written {
                if let Some(field) = usage.pointer_mut(pointer)
                    && let Some(tokens) = field.as_u64()
                {
                    *field = tokens.saturating_add(excess).into();
                    break;
                }
            }
        }
    }
}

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

    fn corrected(slices: &[(u32, u32)], mut usage: Value) -> Value {
        let mut precomputed = Precomputed::default();
        for (cached_tokens, end) in slices {
            precomputed.add(*cached_tokens, *end);
        }
        precomputed.correct_usage(&mut usage);
        usage
    }

    #[test]
    fn tokens_of_slices_count_as_written_in_every_api() {
        let apis: [fn(u32, u32) -> Value; _] = [
            |read, _| json!({"prompt_tokens": 99, "prompt_tokens_details": {"cached_tokens": read}}),
            |read, new| json!({"prompt_tokens_details": {"cached_tokens": read, "created_cache_tokens": new}}),
            |read, new| json!({"input_tokens_details": {"cached_tokens": read, "cache_write_tokens": new}}),
            |read, _| json!({"input_tokens_details": {"cached_tokens_per_turn": [read, 90]}}),
            |read, new| json!({"input_tokens": 9, "cache_read_input_tokens": read, "cache_creation_input_tokens": new}),
            |read, new| json!({"input_tokens": new, "cache_read_input_tokens": read}),
        ];
        for usage in apis {
            assert_eq!(corrected(&[(10, 40), (40, 70)], usage(70, 20)), usage(10, 80));
        }
    }

    #[test]
    fn only_tokens_that_the_slices_computed_are_subtracted() {
        let usage = |read: u32| json!({"cache_read_input_tokens": read});
        for (case, slices, reported, expected) in [
            ("all was cached", [(40, 40), (70, 70)], 90, 90),
            ("more was cached than predicted", [(40, 40), (50, 70)], 70, 50),
            ("the second slice ran first", [(40, 40), (10, 70)], 70, 10),
            ("another request computed the rest", [(10, 40), (70, 70)], 90, 60),
            ("the first slice was evicted", [(10, 40), (10, 70)], 70, 10),
            ("all was evicted", [(10, 40), (40, 70)], 0, 0),
        ] {
            assert_eq!(corrected(&slices, usage(reported)), usage(expected), "{case}");
        }
    }

    #[test]
    fn input_tokens_are_copied_only_together_with_cached_tokens() {
        let mut usage = json!({"input_tokens": 100});
        copy_cache_fields(&json!({"input_tokens": 10, "cache_read_input_tokens": 90}), &mut usage);
        assert_eq!(usage, json!({"input_tokens": 100}));
    }
}
