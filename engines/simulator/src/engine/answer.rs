//! Bodies and stream events of vLLM's four APIs.

use axum::http::StatusCode;
use prefixd_net::environment;
use serde_json::{Value, json};

/// Last event of a stream of chats or completions.
pub const DONE: &str = "data: [DONE]\n\n";

/// An API that generates text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Api {
    /// OpenAI's completions.
    Completions,
    /// OpenAI's chat completions.
    Chat,
    /// OpenAI's Responses API.
    Responses,
    /// Anthropic's Messages API.
    Messages,
}

impl Api {
    /// Returns the body of an error response.
    pub fn error(self, status: StatusCode, message: &str) -> Value {
        let kind = format!("{}Error", status.canonical_reason().unwrap_or_default().replace(' ', ""));
        if self == Self::Messages {
            return json!({"type": "error", "error": {"type": kind, "message": message}});
        }
        json!({"error": {"message": message, "type": kind, "param": null, "code": status.as_u16()}})
    }
}

/// Writes the answer to one request, as one body or as the events of a stream.
pub struct Answer {
    api: Api,
    id: String,
    model: String,
    prompt_tokens: usize,
    /// Prompt tokens that were cached. It is known after the prefill.
    pub cached_tokens: usize,
    answer_tokens: usize,
    /// Number of the next event in the Responses API.
    sequence_number: u64,
}

impl Answer {
    /// Describes an answer. Its id is made from `number`.
    pub(super) fn new(api: Api, number: u64, model: String, prompt_tokens: usize, answer_tokens: usize) -> Self {
        let prefix = match api {
            Api::Completions => "cmpl-",
            Api::Chat => "chatcmpl-",
            Api::Responses => "resp_",
            Api::Messages => "msg_",
        };
        // The random part keeps the ids of different engines apart.
        let id = format!("{prefix}{:08x}{number:08x}", environment::random::<u32>());
        Self { api, id, model, prompt_tokens, cached_tokens: 0, answer_tokens, sequence_number: 0 }
    }

    /// Returns the body of a response that isn't streamed.
    pub(super) fn body(&self, text: &str) -> Value {
        match self.api {
            Api::Completions => json!({
                "id": self.id, "object": "text_completion", "model": self.model,
                "choices": [{"index": 0, "text": text, "finish_reason": "length"}], "usage": self.usage(),
            }),
            Api::Chat => json!({
                "id": self.id, "object": "chat.completion", "model": self.model,
                "choices": [{"index": 0, "message": {"role": "assistant", "content": text}, "finish_reason": "length"}],
                "usage": self.usage(),
            }),
            Api::Responses => json!({
                "id": self.id, "object": "response", "created_at": 0,
                "model": self.model, "status": "completed", "error": null,
                "output": [self.item("completed", &[output_text(text)])], "usage": self.usage(),
            }),
            Api::Messages => json!({
                "id": self.id, "type": "message", "role": "assistant", "model": self.model, "stop_reason": "max_tokens",
                "content": [{"type": "text", "text": text}], "usage": self.usage(),
            }),
        }
    }

    /// Returns the events that are sent before the prefill. Only the Responses API has any.
    pub fn early_events(&mut self) -> String {
        if self.api != Api::Responses {
            return String::new();
        }
        let response = json!({"response": {
            "id": self.id, "object": "response", "created_at": 0,
            "model": self.model, "status": "in_progress", "error": null,
            "output": [], "usage": null,
        }});
        self.response_event("response.created", response.clone())
            + &self.response_event("response.in_progress", response)
    }

    /// Returns the events between the prefill and the first word.
    pub fn opening_events(&mut self) -> String {
        match self.api {
            Api::Completions => String::new(),
            Api::Chat => {
                self.chunk(&[json!({"index": 0, "delta": {"role": "assistant", "content": ""}, "finish_reason": null})])
            }
            Api::Responses => {
                let item = json!({"output_index": 0, "item": self.item("in_progress", &[])});
                self.response_event("response.output_item.added", item)
                    + &self.part_event("response.content_part.added", "part", output_text(""))
            }
            Api::Messages => {
                let block = json!({"index": 0, "content_block": {"type": "text", "text": ""}});
                self.message_start() + &named_event("content_block_start", block)
            }
        }
    }

    /// Returns the first event of the Messages API.
    pub fn message_start(&self) -> String {
        let mut message = self.body("");
        message["content"] = json!([]);
        message["stop_reason"] = Value::Null;
        message["usage"]["output_tokens"] = 0.into();
        named_event("message_start", json!({"message": message}))
    }

    /// Returns the event of some words.
    pub(super) fn text_event(&mut self, words: &str) -> String {
        let text = format!("{words} ");
        match self.api {
            Api::Completions => self.chunk(&[json!({"index": 0, "text": text, "finish_reason": null})]),
            Api::Chat => self.chunk(&[json!({"index": 0, "delta": {"content": text}, "finish_reason": null})]),
            Api::Responses => self.part_event("response.output_text.delta", "delta", text.into()),
            Api::Messages => {
                named_event("content_block_delta", json!({"index": 0, "delta": {"type": "text_delta", "text": text}}))
            }
        }
    }

    /// Returns the events after the last word. They always have the usage.
    pub(super) fn closing_events(&mut self, text: &str) -> String {
        match self.api {
            Api::Completions => {
                self.chunk(&[json!({"index": 0, "text": "", "finish_reason": "length"})]) + &self.chunk(&[]) + DONE
            }
            Api::Chat => {
                self.chunk(&[json!({"index": 0, "delta": {}, "finish_reason": "length"})]) + &self.chunk(&[]) + DONE
            }
            Api::Responses => {
                let item = json!({"output_index": 0, "item": self.item("completed", &[output_text(text)])});
                let response = json!({"response": self.body(text)});
                self.part_event("response.output_text.done", "text", text.into())
                    + &self.part_event("response.content_part.done", "part", output_text(text))
                    + &self.response_event("response.output_item.done", item)
                    + &self.response_event("response.completed", response)
            }
            Api::Messages => {
                let delta = json!({"delta": {"stop_reason": "max_tokens"}, "usage": self.usage()});
                named_event("content_block_stop", json!({"index": 0}))
                    + &named_event("message_delta", delta)
                    + &named_event("message_stop", json!({}))
            }
        }
    }

    fn usage(&self) -> Value {
        let total = self.prompt_tokens + self.answer_tokens;
        let details = json!({"cached_tokens": self.cached_tokens});
        match self.api {
            Api::Completions | Api::Chat => json!({
                "prompt_tokens": self.prompt_tokens, "completion_tokens": self.answer_tokens, "total_tokens": total,
                "prompt_tokens_details": details,
            }),
            Api::Responses => json!({
                "input_tokens": self.prompt_tokens, "output_tokens": self.answer_tokens, "total_tokens": total,
                "input_tokens_details": details,
            }),
            Api::Messages => json!({
                "input_tokens": self.prompt_tokens - self.cached_tokens, "cache_read_input_tokens": self.cached_tokens,
                "output_tokens": self.answer_tokens,
            }),
        }
    }

    /// Returns an event of chats or completions. The one without choices has the usage.
    fn chunk(&self, choices: &[Value]) -> String {
        let object = if self.api == Api::Chat { "chat.completion.chunk" } else { "text_completion" };
        let usage = if choices.is_empty() { self.usage() } else { Value::Null };
        let chunk = json!({"id": self.id, "object": object, "model": self.model, "choices": choices, "usage": usage});
        format!("data: {chunk}\n\n")
    }

    /// Returns the only output item of a response.
    fn item(&self, status: &str, content: &[Value]) -> Value {
        json!({"id": self.item_id(), "type": "message", "role": "assistant", "status": status, "content": content})
    }

    fn item_id(&self) -> String {
        self.id.replace("resp_", "msg_")
    }

    /// Returns an event of the Responses API about the text of the output item.
    fn part_event(&mut self, name: &str, field: &str, value: Value) -> String {
        let mut data = json!({"item_id": self.item_id(), "output_index": 0, "content_index": 0});
        data[field] = value;
        self.response_event(name, data)
    }

    /// Returns the next event of the Responses API.
    fn response_event(&mut self, name: &str, mut data: Value) -> String {
        data["sequence_number"] = self.sequence_number.into();
        self.sequence_number += 1;
        named_event(name, data)
    }
}

fn output_text(text: &str) -> Value {
    json!({"type": "output_text", "text": text, "annotations": []})
}

/// Returns an event whose name is also the `type` of its data.
pub fn named_event(name: &str, mut data: Value) -> String {
    data["type"] = name.into();
    format!("event: {name}\ndata: {data}\n\n")
}
