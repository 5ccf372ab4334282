//! Classifies the streamed events of each API. An event of unknown shape counts as a token.

use crate::request::prompt::Api;
use crate::response::first_text;
use memchr::memmem::{self, Finder};
use serde_json::Value;
use std::sync::LazyLock;

/// Status of an error that names none.
const INTERNAL_ERROR: u16 = 500;
/// Types of the events that precede the prefill: of the Responses API, and of the Messages API.
const RESPONSES_PREAMBLE: [&str; 3] = ["response.created", "response.queued", "response.in_progress"];
const MESSAGES_PREAMBLE: [&str; 2] = ["message_start", "ping"];
/// Quoted keys whose values show output, unless they begin with one of the empty values.
const OUTPUT_KEYS: [&str; 7] = [
    "\"text\"",
    "\"content\"",
    "\"reasoning\"",
    "\"reasoning_content\"",
    "\"tool_calls\"",
    "\"token_ids\"",
    "\"completion_tokens\"",
];
const EMPTY_VALUES: [&[u8]; 4] = [b"\"\"", b"[]", b"null", b"0"];

/// Texts without which an event needn't be parsed.
static ROLE: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new("\"role\""));
static ERRORS: LazyLock<[Finder<'_>; 2]> = LazyLock::new(|| ["\"error\"", "\"response.failed\""].map(Finder::new));
static LAST_EVENTS: LazyLock<[Finder<'_>; 3]> =
    LazyLock::new(|| ["\"message_stop\"", "\"response.completed\"", "\"done\":true"].map(Finder::new));

/// Meaning of one line of a stream.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Event {
    /// An empty line, a comment, or a field without meaning.
    None,
    /// The engine has accepted the request, and may not have computed anything.
    Preamble,
    Token,
    /// An error, with its HTTP status.
    Error(u16),
}

impl Event {
    /// Classifies a line, which may lack its end.
    pub(super) fn of_line(line: &[u8], prefix: &[u8], api: Api) -> Self {
        let Some(data) = line.strip_prefix(prefix) else { return Self::None };
        if let Some(status) = error_status(data) {
            return Self::Error(status);
        }
        let is_preamble = match api {
            Api::Chat => is_only_role(data),
            Api::Completions | Api::Other => false,
            Api::Responses => is_responses_preamble(data),
            Api::Messages => is_messages_preamble(data),
            Api::Unknown => is_responses_preamble(data) || is_messages_preamble(data),
        };
        if is_preamble { Self::Preamble } else { Self::Token }
    }
}

/// Status of the last error among the lines at the end of a stream.
pub(super) fn last_error(tail: &[u8], prefix: &[u8]) -> Option<u16> {
    if !may_have_error(tail) {
        return None;
    }
    let mut lines = tail.rsplit(|byte| *byte == b'\n');
    lines.find_map(|line| error_status(line.strip_prefix(prefix)?))
}

/// True if a stream ends with the last event of its API.
pub(super) fn is_complete(tail: &[u8]) -> bool {
    let tail = tail.trim_ascii_end();
    tail.ends_with(b"[DONE]") || LAST_EVENTS.iter().any(|kind| kind.find(tail).is_some())
}

/// True if a stream of the Messages API has the event with the number of output tokens. The number in `message_start`
/// is only an initial value.
pub(super) fn has_message_delta(tail: &[u8]) -> bool {
    memmem::find(tail, b"\"message_delta\"").is_some()
}

/// True for a response or an event that ends a generation with the reason `abort`, and has no output. The JSON may lack
/// its end.
pub(crate) fn is_empty_abort(json: &[u8]) -> bool {
    if first_text(json, b"\"finish_reason\"") != Some("abort") {
        return false;
    }
    for key in OUTPUT_KEYS {
        for start in memmem::find_iter(json, key) {
            let Some(value) = json[start + key.len()..].trim_ascii_start().strip_prefix(b":") else { continue };
            if !EMPTY_VALUES.iter().any(|empty| value.trim_ascii_start().starts_with(empty)) {
                return false;
            }
        }
    }
    true
}

/// True for the chunk that opens a chat: it has the role, and no text yet.
fn is_only_role(data: &[u8]) -> bool {
    if ROLE.find(data).is_none() {
        return false;
    }
    let Ok(chunk) = serde_json::from_slice::<Value>(data) else { return false };
    let choice = &chunk["choices"][0];
    let Some(delta) = choice["delta"].as_object() else { return false };
    let is_empty = delta.iter().all(|(name, value)| name == "role" || value.is_null() || value == "");
    is_empty && choice["finish_reason"].is_null()
}

/// True for an event that announces the response. Only these and the last event begin with the whole response, and vLLM
/// writes their `type` after it, which may be beyond the part that is examined.
fn is_responses_preamble(data: &[u8]) -> bool {
    if begins_with_key(data, b"\"response\"") {
        return true;
    }
    first_text(data, b"\"type\"").is_some_and(|kind| RESPONSES_PREAMBLE.contains(&kind))
}

/// True for `message_start` and `ping`. If the message comes first, the first `type` is that of the message.
fn is_messages_preamble(data: &[u8]) -> bool {
    if begins_with_key(data, b"\"message\"") {
        return first_text(data, b"\"type\"") == Some("message");
    }
    first_text(data, b"\"type\"").is_some_and(|kind| MESSAGES_PREAMBLE.contains(&kind))
}

/// The HTTP status that corresponds to an error event of any API; `None` for other events.
fn error_status(data: &[u8]) -> Option<u16> {
    if !may_have_error(data) {
        return None;
    }
    let Ok(event) = serde_json::from_slice::<Value>(data) else {
        // Only the beginning of a long line is examined.
        return begins_with_key(data, b"\"error\"").then_some(INTERNAL_ERROR);
    };
    let error = if !event["error"].is_null() {
        &event["error"]
    } else if event["type"] == "response.failed" {
        &event["response"]["error"]
    } else if event["type"] == "error" || event["object"] == "error" {
        &event
    } else {
        return None;
    };
    if let Some(code) = error["code"].as_u64().filter(|code| (400..600).contains(code)) {
        return u16::try_from(code).ok();
    }
    let named = [&error["code"], &error["type"]].into_iter().find_map(|name| status_of_name(name.as_str()?));
    Some(named.unwrap_or(INTERNAL_ERROR))
}

fn may_have_error(bytes: &[u8]) -> bool {
    ERRORS.iter().any(|text| text.find(bytes).is_some())
}

fn status_of_name(name: &str) -> Option<u16> {
    match name {
        "invalid_request_error" | "invalid_prompt" => Some(400),
        "rate_limit_error" | "rate_limit_exceeded" => Some(429),
        "overloaded_error" => Some(503),
        _ => None,
    }
}

/// True if a JSON object begins with this quoted key.
fn begins_with_key(json: &[u8], key: &[u8]) -> bool {
    json.trim_ascii_start().strip_prefix(b"{").is_some_and(|fields| fields.trim_ascii_start().starts_with(key))
}
