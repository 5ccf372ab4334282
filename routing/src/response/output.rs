//! Estimates the output tokens of a stream from its events, for responses that end without a usage.
//!
//! Engines send one event for each token, unless they are busy or were told to merge tokens. The length of the text
//! reveals merged tokens.

use crate::request::prompt::Api;
use crate::response::scanner::Scanner;

/// The fields in which the events of the APIs have new text.
const TEXT_FIELDS: [&[u8]; 9] = [
    b"content",
    b"text",
    b"delta",
    b"response",
    b"reasoning",
    b"reasoning_content",
    b"thinking",
    b"arguments",
    b"partial_json",
];
/// Characters of a typical token, and the mean number for each event above which the events have several tokens.
const TOKEN_CHARACTERS: u64 = 4;
const MAX_TOKEN_CHARACTERS: u64 = 7;
/// Characters of the first event that count as output.
const MAX_FIRST_CHARACTERS: u64 = 16;

/// Counts the output of one stream, whose pieces may end anywhere.
#[derive(Debug, Default)]
pub(super) struct OutputCounter {
    api: Api,
    scanner: Scanner,
    value: Value,
    /// Characters of the current text, and the digits of an escape that have yet to come.
    characters: u64,
    pending_digits: u8,
    /// Characters of the longest text in the current event. Some engines repeat the reasoning under two names.
    event_characters: u64,
    events_with_text: u64,
    total_characters: u64,
    token_ids: u64,
}

/// The value that is being read.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
enum Value {
    Text,
    /// A list of token ids, between two ids or within an id.
    BetweenIds,
    InId,
    #[default]
    Other,
}

impl OutputCounter {
    pub(super) fn new(api: Api) -> Self {
        Self { api, ..Self::default() }
    }

    pub(super) fn read(&mut self, piece: &[u8]) {
        for &byte in piece {
            if byte == b'\n' {
                self.end_event();
            } else if !self.scanner.is_in_string {
                self.read_structure(byte);
            } else if self.value == Value::Text {
                self.read_text(byte);
            }
            self.scanner.read(byte);
        }
    }

    /// The tokens of the events so far.
    pub(super) fn tokens(&self) -> u32 {
        let tokens = if self.token_ids > 0 {
            self.token_ids
        } else if self.total_characters > MAX_TOKEN_CHARACTERS * self.events_with_text {
            self.total_characters / TOKEN_CHARACTERS
        } else {
            self.events_with_text
        };
        u32::try_from(tokens).unwrap_or(u32::MAX)
    }

    fn read_structure(&mut self, byte: u8) {
        self.value = match (self.value, byte) {
            (_, b':') => self.value_of_field(),
            (Value::BetweenIds, b'0'..=b'9') => {
                self.token_ids += 1;
                Value::InId
            }
            (Value::InId, b',') => Value::BetweenIds,
            (Value::InId, b'0'..=b'9') | (Value::BetweenIds, b'[') | (Value::Text, b'"') | (_, b' ') => self.value,
            _ => Value::Other,
        };
    }

    /// The kind of value that follows the latest name.
    fn value_of_field(&self) -> Value {
        match self.scanner.text.as_slice() {
            // The Responses API repeats the whole text in several events.
            name if self.api == Api::Responses && name != b"delta" => Value::Other,
            b"token_ids" => Value::BetweenIds,
            name if TEXT_FIELDS.contains(&name) => Value::Text,
            _ => Value::Other,
        }
    }

    fn read_text(&mut self, byte: u8) {
        let continues_character = byte & 0xc0 == 0x80;
        if self.scanner.is_escaped {
            self.pending_digits = if byte == b'u' { 4 } else { 0 };
        } else if byte == b'"' {
            self.event_characters = self.event_characters.max(self.characters);
            self.characters = 0;
        } else if self.pending_digits > 0 {
            self.pending_digits -= 1;
        } else if !continues_character {
            self.characters += 1;
        }
    }

    fn end_event(&mut self) {
        // The first event may echo the prompt.
        if self.events_with_text == 0 {
            self.event_characters = self.event_characters.min(MAX_FIRST_CHARACTERS);
        }
        self.events_with_text += u64::from(self.event_characters > 0);
        self.total_characters += std::mem::take(&mut self.event_characters);
        self.value = Value::Other;
        // A comment may have left a string or a bracket open.
        self.scanner.is_in_string = false;
        self.scanner.depth = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_echoed_prompt_is_no_output() {
        let mut counter = OutputCounter::new(Api::Completions);
        for text in [&*"prompt ".repeat(1_000), "a", "b", "c"] {
            counter.read(format!("data: {{\"text\": \"{text}\"}}\n\n").as_bytes());
        }
        assert_eq!(counter.tokens(), 4);
    }

    #[test]
    fn counts_the_tokens_of_each_api_wherever_pieces_end() {
        for (api, event, tokens) in [
            (Api::Chat, r#"data: {"choices":[{"delta":{"role":"assistant","content":""},"token_ids":null}],"n":1}"#, 0),
            (Api::Chat, r#"data: {"choices":[{"delta":{"content":" word"}}]}"#, 1),
            (Api::Chat, r#"data: {"choices":[{"delta":{"reasoning":" word","reasoning_content":" word"}}]}"#, 1),
            (Api::Chat, r#"data: {"choices":[{"delta":{"tool_calls":[{"function":{"arguments":"\""}}]}}]}"#, 1),
            (Api::Chat, r#"{"message": {"content": "\u4e16\u754c世界"}, "done": false}"#, 1),
            (Api::Completions, r#"data: {"choices":[{"text":" one two six ten"}]}"#, 4),
            (Api::Completions, r#"data: {"choices":[{"token_ids":[10, 200,3]}],"prompt_token_ids":[1]}"#, 3),
            (Api::Messages, r#"data: {"type":"content_block_delta","delta":{"type":"text_delta","text":"a"}}"#, 1),
            (Api::Messages, r#"data: {"type":"message_delta","delta":{"stop_reason":"end_turn"}}"#, 0),
            (Api::Responses, r#"data: {"type":"response.output_text.delta","delta":"a"}"#, 1),
            (Api::Responses, r#"data: {"type":"response.output_text.done","text":"the whole text"}"#, 0),
        ] {
            let stream = format!(": a [\"comment\n{event}\r\n\r\n").repeat(10);
            for piece_bytes in [1, 7, stream.len()] {
                let mut counter = OutputCounter::new(api);
                for piece in stream.as_bytes().chunks(piece_bytes) {
                    counter.read(piece);
                }
                assert_eq!(counter.tokens(), 10 * tokens, "{event}");
            }
        }
    }
}
