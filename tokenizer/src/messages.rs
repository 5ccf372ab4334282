//! Converts OpenAI messages to the form that vLLM 0.36 passes to chat templates. Content becomes a string or a list,
//! depending on the template. Tool call arguments become objects. The role `developer` becomes `system` unless the
//! template supports it.

use crate::Chat;
use crate::error::{MessageError, RenderError};
use serde::Serialize;
use serde_json::{Value, json};
use std::borrow::Cow;

/// Beginning of a line of a system prompt that some agents change in every request. vLLM removes the line.
pub const BILLING_HEADER: &str = "x-anthropic-billing-header";

/// Message of a chat.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Message<'a> {
    role: &'a str,
    content: Content<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    tool_calls: Option<Vec<Value>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    tool_call_id: Option<&'a str>,
    /// The model's reasoning before its answer. Templates read it under several names.
    #[serde(skip_serializing_if = "Option::is_none")]
    reasoning: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reasoning_content: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    thinking: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<&'a str>,
}

#[derive(Clone, Debug, Serialize)]
#[serde(untagged)]
enum Content<'a> {
    Text(Cow<'a, str>),
    Parts(Vec<Part<'a>>),
}

#[derive(Clone, Debug, Serialize)]
struct Part<'a> {
    r#type: &'static str,
    text: Cow<'a, str>,
}

/// The forms of messages that a template can render.
#[derive(Copy, Clone, Debug)]
pub(super) struct TemplateSupport {
    /// Each content is a list of parts, and otherwise a string.
    pub(super) list_content: bool,
    /// The role `developer`.
    pub(super) developer_role: bool,
    /// A system message after other messages.
    pub(super) later_system: bool,
    /// Reasoning under the name `thinking`. vLLM never sets it, but renders gpt-oss with code that has the same effect.
    pub(super) thinking: bool,
}

/// Converts the messages of a request to a form that the template supports.
pub(super) fn prepare<'a>(chat: &Chat<'a>, supports: TemplateSupport) -> Result<Vec<Message<'a>>, RenderError> {
    let list = chat.messages.as_array().ok_or(RenderError::NotAList)?;
    let mut prepared = Vec::new();
    for (index, message) in list.iter().enumerate() {
        let mut converted = Message::new(message, supports).map_err(|source| RenderError::Message { index, source })?;
        if let Some(text) = message["content"].as_str().filter(|_| chat.keeps_strings) {
            converted.content = Content::Text(text.into());
        }
        prepared.push(converted);
    }
    if chat.may_join_system_messages && !supports.later_system {
        prepared = join_system_messages(prepared, "", supports.list_content);
    }
    Ok(if supports.developer_role { prepared } else { replace_developer_role(prepared) })
}

/// Turns developer messages into system messages. If there were any, it also joins all system messages.
fn replace_developer_role(mut messages: Vec<Message<'_>>) -> Vec<Message<'_>> {
    let mut has_replaced = false;
    for message in messages.iter_mut().filter(|message| message.role == "developer") {
        message.role = "system";
        has_replaced = true;
    }
    if has_replaced { join_system_messages(messages, "\n\n", false) } else { messages }
}

impl<'a> Message<'a> {
    fn new(message: &'a Value, supports: TemplateSupport) -> Result<Self, MessageError> {
        let string_field = |key: &str| message.get(key).and_then(Value::as_str);
        let role = string_field("role").ok_or(MessageError::InvalidRole)?;
        let is_assistant = role == "assistant";
        let mut texts = content_texts(&message["content"])?;
        if is_assistant && (texts.is_empty() || message["content"] == "") {
            texts = string_field("refusal").filter(|text| !text.is_empty()).map_or(texts, |refusal| vec![refusal]);
        } else if role == "system" {
            texts = texts.into_iter().filter_map(without_billing_header).collect();
        }
        let reasoning = ["reasoning", "reasoning_content"].into_iter().find_map(string_field).filter(|_| is_assistant);
        Ok(Self {
            role,
            content: Content::new(texts, role, supports),
            tool_calls: tool_calls(message).filter(|_| is_assistant),
            tool_call_id: string_field("tool_call_id").filter(|_| role == "tool"),
            reasoning,
            reasoning_content: reasoning,
            thinking: reasoning.or(string_field("thinking")).filter(|_| supports.thinking),
            name: string_field("name"),
        })
    }

    /// Size of the texts of the content.
    pub(super) fn text_bytes(&self) -> usize {
        match &self.content {
            Content::Text(text) => text.len(),
            Content::Parts(parts) => parts.iter().map(|part| part.text.len()).sum(),
        }
    }

    /// Returns the last text of the content; `None` if there is none.
    pub(super) fn last_text_mut(&mut self) -> Option<&mut String> {
        let text = match &mut self.content {
            Content::Text(text) => text,
            Content::Parts(parts) => &mut parts.last_mut()?.text,
        };
        Some(text.to_mut())
    }
}

impl Default for Content<'_> {
    fn default() -> Self {
        Self::Text("".into())
    }
}

impl<'a> Content<'a> {
    /// Creates the form that the template gets. The result of a tool is always a string.
    fn new(mut texts: Vec<&'a str>, role: &str, supports: TemplateSupport) -> Self {
        if !supports.list_content {
            texts.retain(|text| !text.is_empty());
        } else if role != "tool" {
            return Self::Parts(texts.into_iter().map(Part::new).collect());
        }
        Self::Text(join_lines(texts))
    }

    fn joined_text(&self) -> String {
        match self {
            Self::Text(text) => text.to_string(),
            Self::Parts(parts) => parts.iter().map(|part| &*part.text).collect::<Vec<_>>().join("\n"),
        }
    }
}

impl<'a> Part<'a> {
    fn new(text: impl Into<Cow<'a, str>>) -> Self {
        Self { r#type: "text", text: text.into() }
    }
}

/// Returns a text of a system message without its [`BILLING_HEADER`]; `None` if it has nothing else.
pub fn without_billing_header(text: &str) -> Option<&str> {
    if !text.starts_with(BILLING_HEADER) {
        return Some(text);
    }
    Some(text.split_once('\n')?.1).filter(|rest| !rest.is_empty())
}

/// Returns the texts in the `content` of a message, which is null, a string or a list of parts.
fn content_texts(content: &Value) -> Result<Vec<&str>, MessageError> {
    match content {
        Value::Null => Ok(Vec::new()),
        Value::String(text) => Ok(vec![text]),
        Value::Array(parts) => parts.iter().map(part_text).collect(),
        _ => Err(MessageError::InvalidContent),
    }
}

fn part_text(part: &Value) -> Result<&str, MessageError> {
    if let Some(text) = part.as_str() {
        return Ok(text);
    }
    let kind = part.get("type").and_then(Value::as_str).unwrap_or_default();
    let key = match kind {
        "text" | "input_text" | "output_text" => "text",
        "refusal" | "thinking" => kind,
        _ => return Err(MessageError::UnsupportedPart { kind: kind.to_owned() }),
    };
    part.get(key).and_then(Value::as_str).ok_or_else(|| MessageError::IncompletePart { key: key.to_owned() })
}

fn join_lines(texts: Vec<&str>) -> Cow<'_, str> {
    match texts[..] {
        [text] => text.into(),
        _ => texts.join("\n").into(),
    }
}

/// Returns the tool calls of a message, with their JSON-encoded arguments parsed; `None` if there are no calls.
fn tool_calls(message: &Value) -> Option<Vec<Value>> {
    let mut calls = message.get("tool_calls")?.as_array()?.clone();
    for function in calls.iter_mut().filter_map(|call| call.get_mut("function")?.as_object_mut()) {
        let arguments = function.get_mut("arguments").map(Value::take).unwrap_or_default();
        function.insert("arguments".into(), parse_arguments(arguments));
    }
    if calls.is_empty() { None } else { Some(calls) }
}

/// Converts the arguments of a tool call to an object. Anything but an object or its JSON text becomes `{}`.
fn parse_arguments(arguments: Value) -> Value {
    let parsed: Value = match arguments {
        Value::String(text) => serde_json::from_str(&text).unwrap_or_default(),
        other => other,
    };
    if parsed.is_object() { parsed } else { json!({}) }
}

/// Converts tools to the form that vLLM passes to templates: with all API fields, in the API's order.
pub(super) fn prepare_tools(tools: &Value) -> Value {
    let prepare_tool = |tool: &Value| {
        let mut tool = select_fields(tool, &["type", "function"], &["defer_loading"]);
        let is_deferred = tool["defer_loading"].clone();
        if let Some(function) = tool.get_mut("function").filter(|function| function.is_object()) {
            if function["defer_loading"].is_null() {
                function["defer_loading"] = is_deferred;
            }
            *function = select_fields(function, &["name", "description", "parameters"], &["strict", "defer_loading"]);
            tool["type"] = "function".into();
        }
        tool
    };
    match tools.as_array() {
        Some(tools) => tools.iter().map(prepare_tool).collect(),
        None => tools.clone(),
    }
}

/// Copies the given fields of an object in the given order. A missing field of `always` becomes null, and a
/// missing or null field of `optional` is left out.
fn select_fields(object: &Value, always: &[&str], optional: &[&str]) -> Value {
    let Some(fields) = object.as_object() else { return object.clone() };
    let present = optional.iter().filter(|key| !object[key].is_null());
    let keys = always.iter().chain(present).copied();
    keys.map(|key| (key.to_owned(), fields.get(key).cloned().unwrap_or_default())).collect()
}

/// Joins all system messages into one at the beginning.
fn join_system_messages<'a>(messages: Vec<Message<'a>>, separator: &str, is_list: bool) -> Vec<Message<'a>> {
    if messages.iter().skip(1).all(|message| message.role != "system") {
        return messages;
    }
    let (system, others): (Vec<_>, Vec<_>) = messages.into_iter().partition(|message| message.role == "system");
    let texts: Vec<_> =
        system.iter().map(|message| message.content.joined_text()).filter(|text| !text.is_empty()).collect();
    let text = texts.join(separator);
    let content = if is_list { Content::Parts(vec![Part::new(text)]) } else { Content::Text(text.into()) };
    let joined = Message { role: "system", content, ..Message::default() };
    std::iter::once(joined).chain(others).collect()
}
