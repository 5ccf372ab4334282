//! Parser for the Responses API of OpenAI. It builds the chat that vLLM 0.36 renders for such a request.

use crate::request::chat;
use crate::request::fields::{Fields, Invalid, object, take};
use crate::request::prompt::Conversation;
use serde_json::{Value, json};

/// Limits for the tools that are converted, which multiplies their size: the name of a namespace, and their number.
const MAX_NAMESPACE_BYTES: usize = 256;
const MAX_CONVERTED_TOOLS: usize = 1_024;

/// Parses a request with this input: a text, or a list of objects.
pub(super) fn parse(fields: &mut Fields<'_>, input: Value) -> Result<Conversation, Invalid> {
    let items = match input {
        Value::Array(items) => items,
        Value::String(_) => vec![object([("role", "user".into()), ("content", input)])],
        _ => return Err(Invalid),
    };
    let is_open = items.last().is_some_and(|last| {
        matches!(last["type"].as_str(), None | Some("message" | "reasoning"))
            && matches!(last["status"].as_str(), Some("in_progress" | "incomplete"))
    });
    let instructions = fields.get::<String>("instructions")?.filter(|text| !text.is_empty());
    let mut messages =
        Vec::from_iter(instructions.map(|text| object([("role", "system".into()), ("content", text.into())])));
    let tools = fields.list("tools")?;
    let is_converted = |one: &Value| one["type"] == "custom" || one["type"] == "namespace";
    let is_converted_call = |item: &Value| item["type"] == "custom_tool_call" || !item["namespace"].is_null();
    let depends_on_engine = tools.iter().any(is_converted) || items.iter().any(is_converted_call);
    let converted = || tools.iter().filter(|tool| is_converted(tool));
    let count: usize = converted().map(|tool| tool["tools"].as_array().map_or(1, Vec::len)).sum();
    let has_long_name = |tool: &Value| tool["name"].as_str().is_some_and(|name| name.len() > MAX_NAMESPACE_BYTES);
    if count > MAX_CONVERTED_TOOLS || converted().any(has_long_name) {
        return Err(Invalid);
    }
    let mut is_lossy = false;
    for item in items {
        is_lossy |= !add_item(&mut messages, item);
    }
    let (functions, other_tools): (Vec<_>, Vec<_>) =
        tools.into_iter().partition(|tool| tool["type"] == "function" || is_converted(tool));

    let mut conversation = chat::conversation(fields, messages, functions.into_iter().flat_map(chat_tools).collect())?;
    conversation.depends_on_engine = depends_on_engine;
    conversation.add_generation_prompt = !is_open;
    conversation.continue_final_message = is_open;
    conversation.set_reasoning_effort(fields.value("reasoning")?.unwrap_or_default()["effort"].as_str());
    conversation.other_options.extend(other_tools);
    conversation.other_options.extend(fields.named_values(&["previous_response_id", "previous_input_messages"])?);
    conversation.is_lossy = is_lossy;
    Ok(conversation)
}

/// Converts a function, a custom tool, or a namespace with several of them.
fn chat_tools(mut tool: Value) -> Vec<Value> {
    if tool["type"] != "namespace" {
        return vec![chat_tool(tool, &Value::Null)];
    }
    let Value::Array(members) = take(&mut tool, "tools") else { return Vec::new() };
    members.into_iter().map(|member| chat_tool(member, &tool["name"])).collect()
}

fn chat_tool(mut tool: Value, namespace: &Value) -> Value {
    let mut function = if take(&mut tool, "type") == "custom" { custom_function(tool) } else { tool };
    if let Some(name) = function.get_mut("name") {
        *name = full_name(namespace, name.take());
    }
    object([("type", "function".into()), ("function", function)])
}

/// The function with one text argument that stands for a custom tool.
fn custom_function(mut tool: Value) -> Value {
    let mut description = take(&mut tool, "description");
    if tool["format"]["type"] == "grammar" {
        let [syntax, grammar] = ["syntax", "definition"].map(|name| tool["format"][name].as_str().unwrap_or_default());
        let before = description.as_str().filter(|text| !text.is_empty()).map(|text| format!("{text}\n\n"));
        let before = before.unwrap_or_default();
        description = format!("{before}The `input` argument must match this {syntax} grammar:\n{grammar}").into();
    }
    let parameters = json!({
        "type": "object",
        "properties": {"input": {"type": "string", "description": "The text payload for this tool."}},
        "required": ["input"],
        "additionalProperties": false,
    });
    object([
        ("name", take(&mut tool, "name")),
        ("description", description),
        ("parameters", parameters),
        ("defer_loading", take(&mut tool, "defer_loading")),
    ])
}

/// The name under which the model knows a member of a namespace.
fn full_name(namespace: &Value, name: Value) -> Value {
    match (namespace.as_str(), name.as_str()) {
        (Some(namespace), Some(name)) if !namespace.is_empty() => format!("{namespace}__{name}").into(),
        _ => name,
    }
}

/// Adds an item to the messages. Returns false if the engine may render it differently.
fn add_item(messages: &mut Vec<Value>, mut item: Value) -> bool {
    let kind = take(&mut item, "type");
    let mut field = |name| take(&mut item, name);
    match kind.as_str().unwrap_or("message") {
        kind @ ("function_call" | "custom_tool_call") => {
            let arguments = match kind {
                "function_call" => field("arguments"),
                _ => object([("input", field("input"))]).to_string().into(),
            };
            let function = object([("name", full_name(&field("namespace"), field("name"))), ("arguments", arguments)]);
            let call = object([("id", field("call_id")), ("function", function), ("type", "function".into())]);
            match messages.last_mut().and_then(|last| last.get_mut("tool_calls")?.as_array_mut()) {
                Some(calls) => calls.push(call),
                None => add_to_answer(messages, "tool_calls", vec![call].into()),
            }
        }
        "function_call_output" | "custom_tool_call_output" => {
            messages.push(object([
                ("role", "tool".into()),
                ("content", field("output")),
                ("tool_call_id", field("call_id")),
            ]));
        }
        "computer_call_output" => {
            let screenshot = object([("type", "input_image".into()), ("image_url", field("output"))]);
            messages.push(object([("role", "user".into()), ("content", vec![screenshot].into())]));
            return false;
        }
        "reasoning" => {
            let text = [field("content"), field("summary")].into_iter().map(first_text).find(Value::is_string);
            add_to_answer(messages, "reasoning", text.unwrap_or_else(|| "".into()));
        }
        "message" => match field("role") {
            role if role == "assistant" => add_to_answer(messages, "content", first_text(field("content"))),
            role => messages.push(object([("role", role), ("content", field("content"))])),
        },
        _ => {
            messages.push(object([("role", "user".into()), ("content", item.to_string().into())]));
            return false;
        }
    }
    true
}

/// A text itself, or the text of the first part of a list.
fn first_text(mut content: Value) -> Value {
    match content.get_mut(0) {
        Some(part) => take(part, "text"),
        None => content,
    }
}

/// Sets a field on the last message if it is an assistant message without that field. Otherwise appends a new message.
fn add_to_answer(messages: &mut Vec<Value>, name: &str, value: Value) {
    let last = messages.last_mut().filter(|last| last["role"] == "assistant" && last[name].is_null());
    match last.and_then(Value::as_object_mut) {
        Some(last) => drop(last.insert(name.to_owned(), value)),
        None => messages.push(object([("role", "assistant".into()), (name, value)])),
    }
}
