//! Parser for the Messages API of Anthropic. It builds the chat that vLLM 0.36 renders for such a request.

use crate::request::chat;
use crate::request::fields::{Fields, Invalid, object, take};
use crate::request::prompt::{Conversation, parts};
use prefixd_tokenizer::BILLING_HEADER;
use serde_json::Value;
use xxhash_rust::xxh3::xxh3_64;

/// True if the body uses a feature specific to the Messages API. Otherwise it yields the same prompt as a chat
/// completion.
pub(super) fn has_shape(fields: &Fields<'_>, messages: &[Value], tools: &[Value]) -> bool {
    let has_own_field = ["system", "stop_sequences", "output_config"].iter().any(|name| fields.has(name));
    if has_own_field || tools.iter().any(|tool| tool.get("input_schema").is_some()) {
        return true;
    }
    let is_chat = messages.iter().any(|message| {
        matches!(message["role"].as_str(), Some("system" | "developer" | "tool")) || message.get("tool_calls").is_some()
    });
    messages.iter().flat_map(parts).any(|block| match block["type"].as_str() {
        Some("tool_use" | "tool_result" | "image" | "document") => true,
        // Some clients put reasoning into the parts of a chat too.
        Some("thinking") if block.get("signature").is_none() => false,
        Some("thinking" | "redacted_thinking") => !is_chat,
        _ => false,
    })
}

/// Parses a request with these messages and tools.
pub(super) fn parse(fields: &mut Fields<'_>, messages: Vec<Value>, tools: Vec<Value>) -> Result<Conversation, Invalid> {
    let mut chat = Chat::default();
    let system = fields.value("system")?.unwrap_or_default();
    let billing_header = texts(&system).find(|text| text.starts_with(BILLING_HEADER));
    let billing_hash = billing_header.map_or(0, |text| xxh3_64(text.as_bytes()));
    chat.add_system(system);
    for mut message in messages {
        match (take(&mut message, "role"), take(&mut message, "content")) {
            (Value::Null, _) => return Err(Invalid),
            (role, content) if role == "system" => {
                // Whether vLLM keeps the message in place depends on the template.
                chat.has_later_system = true;
                // Other blocks add or remove tools.
                chat.is_lossy |= content.as_array().into_iter().flatten().any(|block| block["type"] != "text");
                if !content.as_str().is_some_and(|text| text.starts_with(BILLING_HEADER)) {
                    chat.add_system(content);
                }
            }
            (role, Value::Array(blocks)) => chat.add_blocks(role, blocks),
            (role, content) => chat.messages.push(object([("role", role), ("content", content)])),
        }
    }
    let mut conversation = chat::conversation(fields, chat.messages, tools.into_iter().map(tool).collect())?;
    let mut output = fields.value("output_config")?.unwrap_or_default();
    let thinking = fields.value("thinking")?.unwrap_or_default();
    let is_disabled = matches!(thinking["type"].as_str(), Some("disabled" | "between_tools"));
    // For some templates vLLM takes the effort `low` instead.
    conversation.set_reasoning_effort(if is_disabled { Some("none") } else { output["effort"].as_str() });
    conversation.turn_options.extend(Some(take(&mut output, "format")).filter(|format| !format.is_null()));
    conversation.remove_unset_arguments();
    // vLLM passes an empty list on, which some templates take for tools.
    let has_empty_tools = conversation.tools.is_none() && fields.has("tools");
    conversation.is_lossy = chat.is_lossy || is_disabled || has_empty_tools;
    conversation.depends_on_engine |= chat.has_later_system;
    conversation.disables_thinking = is_disabled;
    conversation.billing_hash = billing_hash;
    Ok(conversation)
}

fn tool(mut tool: Value) -> Value {
    let names =
        [("name", "name"), ("description", "description"), ("parameters", "input_schema"), ("strict", "strict")];
    let mut function = object(names.map(|(name, own)| (name, take(&mut tool, own))));
    if let Some(schema) = function["parameters"].as_object_mut() {
        schema.entry("type").or_insert("object".into());
    }
    let deferred = take(&mut tool, "defer_loading");
    if !deferred.is_null() {
        function["defer_loading"] = deferred;
    }
    object([("type", "function".into()), ("function", function)])
}

/// The messages of the chat so far.
#[derive(Default)]
struct Chat {
    messages: Vec<Value>,
    is_lossy: bool,
    has_later_system: bool,
}

impl Chat {
    fn add_system(&mut self, content: Value) {
        let text: String = match content {
            Value::String(text) => text,
            blocks => texts(&blocks).filter(|text| !text.starts_with(BILLING_HEADER)).collect(),
        };
        if !text.is_empty() {
            self.messages.push(object([("role", "system".into()), ("content", text.into())]));
        }
    }

    fn add_blocks(&mut self, role: Value, blocks: Vec<Value>) {
        let mut parts = Vec::new();
        let mut calls = Vec::new();
        let mut reasoning = None::<String>;
        for mut block in blocks {
            match take(&mut block, "type").as_str().unwrap_or_default() {
                "text" if block["text"] == "" => {}
                "text" => parts.push(text_part(take(&mut block, "text"))),
                "image" => parts.push(image_part(&block["source"])),
                "thinking" => {
                    reasoning.get_or_insert_default().push_str(block["thinking"].as_str().unwrap_or_default())
                }
                "redacted_thinking" | "tool_reference" => {}
                "tool_use" => {
                    let arguments = block.get("input").map_or_else(|| "{}".to_owned(), Value::to_string);
                    let function = object([("name", take(&mut block, "name")), ("arguments", arguments.into())]);
                    calls.push(object([
                        ("id", take(&mut block, "id")),
                        ("type", "function".into()),
                        ("function", function),
                    ]));
                }
                "tool_result" if role == "user" => self.add_tool_result(block),
                _ => {
                    self.is_lossy = true;
                    take(&mut block, "cache_control");
                    parts.push(text_part(block.to_string().into()));
                }
            }
        }
        if role != "user" || !parts.is_empty() {
            let list = |items: Vec<Value>| if items.is_empty() { Value::Null } else { items.into() };
            let fields = [
                ("role", role),
                ("reasoning", reasoning.into()),
                ("tool_calls", list(calls)),
                ("content", list(parts)),
            ];
            self.messages.push(object(fields));
        }
    }

    fn add_tool_result(&mut self, mut result: Value) {
        let content = take(&mut result, "content");
        let blocks = || content.as_array().into_iter().flatten();
        let images: Vec<Value> =
            blocks().filter(|block| block["type"] == "image").map(|block| image_part(&block["source"])).collect();
        self.is_lossy |= blocks().any(|block| block["type"] == "tool_reference");
        let text = if content.is_string() { content } else { texts(&content).collect::<Vec<_>>().join("\n").into() };
        self.messages.push(object([
            ("role", "tool".into()),
            ("tool_call_id", take(&mut result, "tool_use_id")),
            ("content", text),
        ]));
        if !images.is_empty() {
            self.messages.push(object([("role", "user".into()), ("content", images.into())]));
        }
    }
}

/// Texts of a list of blocks.
fn texts(blocks: &Value) -> impl Iterator<Item = &str> {
    blocks
        .as_array()
        .into_iter()
        .flatten()
        .filter(|block| block["type"] == "text")
        .filter_map(|block| block["text"].as_str())
}

fn text_part(text: Value) -> Value {
    object([("type", "text".into()), ("text", text)])
}

fn image_part(source: &Value) -> Value {
    let text = |name| source[name].as_str().unwrap_or_default();
    let url = match text("type") {
        "url" => text("url").to_owned(),
        _ => format!("data:{};base64,{}", text("media_type"), text("data")),
    };
    object([("type", "image_url".into()), ("image_url", object([("url", url.into())]))])
}
