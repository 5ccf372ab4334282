//! Finds the first token, the id, the usage and a late error in a response that passes by. It does no IO, and its memory
//! is bounded.

use crate::client::Usage;
use http::HeaderMap;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use memchr::memmem;
use serde_json::Value;

/// The part of a line that is examined, the largest usage, and the end of the body that is always kept.
const KEPT_BYTES: usize = 4 << 10;
/// The body is searched for a usage whenever this much has arrived.
const WINDOW_BYTES: usize = 16 << 10;
const MAX_ID_BYTES: usize = 128;
/// Types of the events that an engine sends before the prefill.
const PREAMBLE: [&str; 5] = ["response.created", "response.queued", "response.in_progress", "message_start", "ping"];

/// Reads one body with a successful status. Chunks may end anywhere.
#[derive(Default)]
pub(crate) struct ResponseReader {
    pub(crate) has_first_token: bool,
    pub(crate) response_id: Option<String>,
    is_stream: bool,
    has_events: bool,
    is_responses_api: bool,
    head: Vec<u8>,
    line: Vec<u8>,
    window: Vec<u8>,
    usage: Usage,
}

/// What a body has shown up to its end.
pub(crate) struct Ending {
    pub(crate) usage: Usage,
    /// True if the answer has ended, whether or not the body has.
    pub(crate) has_ended: bool,
    /// The HTTP status that corresponds to an error in a stream.
    pub(crate) error: Option<u16>,
}

impl ResponseReader {
    pub(crate) fn new(path: &str, headers: &HeaderMap) -> Self {
        let has_type = |name: &[u8]| headers.get(CONTENT_TYPE).is_some_and(|value| value.as_bytes().starts_with(name));
        let is_events = has_type(b"text/event-stream");
        Self {
            is_stream: is_events || has_type(b"application/x-ndjson"),
            has_events: is_events && headers.get(CONTENT_ENCODING).is_none_or(|coding| coding == "identity"),
            is_responses_api: path.trim_end_matches('/').ends_with("/responses"),
            ..Self::default()
        }
    }

    pub(crate) fn read(&mut self, chunk: &[u8]) {
        if self.is_responses_api && self.response_id.is_none() && self.head.len() < KEPT_BYTES {
            append_kept(&mut self.head, chunk);
            let is_id = |id: &&str| id.starts_with("resp_") && id.len() <= MAX_ID_BYTES;
            self.response_id = values(&self.head, b"\"id\"").find_map(|id| id.as_str().filter(is_id).map(Into::into));
        }
        if self.is_stream && !self.has_first_token && !chunk.is_empty() {
            self.has_first_token = !self.has_events || self.has_token(chunk);
        }
        self.window.extend_from_slice(chunk);
        if self.window.len() > WINDOW_BYTES {
            self.read_usages();
            self.window.drain(..self.window.len() - KEPT_BYTES);
        }
    }

    pub(crate) fn finish(mut self) -> Ending {
        self.read_usages();
        let (usage, has_usage) = (self.usage, self.usage.prompt_tokens > 0);
        if !self.has_events {
            return Ending { usage, has_ended: has_usage, error: None };
        }
        let tail = self.window[self.window.len().saturating_sub(KEPT_BYTES)..].trim_ascii_end();
        let has = |text: &[u8], part: &[u8]| memmem::find(text, part).is_some();
        // In the Responses API, only the last event has a usage.
        let has_ended =
            self.is_responses_api && has_usage || has(tail, b"\"message_stop\"") || tail.ends_with(b"[DONE]");
        let lines = tail.split(|byte| *byte == b'\n').filter(|line| has(line, b"\"error\""));
        let error = lines.filter_map(|line| error_status(&event(line)?)).max();
        Ending { usage, has_ended, error: has(tail, b"\"response.failed\"").then_some(500).or(error) }
    }

    fn has_token(&mut self, chunk: &[u8]) -> bool {
        for part in chunk.split_inclusive(|byte| *byte == b'\n') {
            append_kept(&mut self.line, part);
            if part.ends_with(b"\n") {
                // A line that can't be parsed is too long, or is [DONE]. The first events of the Responses API repeat
                // the instructions and the tools.
                let may_be_token = !self.is_responses_api && self.line.contains(&b'{');
                if self.line.starts_with(b"data:") && event(&self.line).map_or(may_be_token, is_token) {
                    return true;
                }
                self.line.clear();
            }
        }
        false
    }

    /// Reads all usages in the window. The Messages API has the prompt in its first event, and the output in its last.
    fn read_usages(&mut self) {
        for usage in values(&self.window, b"\"usage\"").filter(Value::is_object) {
            let count = |pointer: &str| u32::try_from(usage.pointer(pointer)?.as_u64()?).ok();
            // The Messages API counts the cached tokens separately.
            let inputs = ["/input_tokens", "/cache_read_input_tokens", "/cache_creation_input_tokens"];
            let inputs = inputs.into_iter().filter_map(count).fold(0, u32::saturating_add);
            if let prompt @ 1.. = count("/prompt_tokens").unwrap_or(inputs) {
                self.usage.prompt_tokens = prompt;
                self.usage.cached_tokens = count("/prompt_tokens_details/cached_tokens")
                    .or(count("/input_tokens_details/cached_tokens"))
                    .or(count("/cache_read_input_tokens"));
            }
            self.usage.output_tokens =
                count("/completion_tokens").or(count("/output_tokens")).or(self.usage.output_tokens);
        }
    }
}

/// Returns the whole values of a quoted key in a part of a body. Within a JSON string, its quotes would be escaped.
fn values<'a>(json: &'a [u8], key: &'static [u8]) -> impl Iterator<Item = Value> + 'a {
    memmem::find_iter(json, key).filter_map(move |start| {
        let value = json[start + key.len()..].trim_ascii_start().strip_prefix(b":")?;
        serde_json::Deserializer::from_slice(&value[..value.len().min(KEPT_BYTES)]).into_iter().next()?.ok()
    })
}

fn event(line: &[u8]) -> Option<Value> {
    serde_json::from_slice(line.strip_prefix(b"data:").unwrap_or(line)).ok().filter(Value::is_object)
}

fn is_token(event: Value) -> bool {
    let is_only_role = event["choices"][0]["delta"].as_object().is_some_and(|delta| {
        delta.contains_key("role") && delta.iter().all(|(name, value)| name == "role" || value.is_null() || value == "")
    });
    !is_only_role && !PREAMBLE.iter().any(|kind| event["type"] == *kind) && error_status(&event).is_none()
}

/// Returns the HTTP status that corresponds to an error event; `None` for other events.
fn error_status(event: &Value) -> Option<u16> {
    let is_error = event["type"] == "error" || event["object"] == "error";
    let error = Some(&event["error"]).filter(|error| !error.is_null()).or(is_error.then_some(event))?;
    match error["code"].as_u64() {
        Some(code @ 400..600) => u16::try_from(code).ok(),
        _ => Some(if error["type"] == "invalid_request_error" { 400 } else { 500 }),
    }
}

/// Appends up to a total of [`KEPT_BYTES`].
fn append_kept(buffer: &mut Vec<u8>, more: &[u8]) {
    buffer.extend_from_slice(&more[..more.len().min(KEPT_BYTES - buffer.len())]);
}
