//! SGLang's `/tokenize` takes all fields of a chat, and runs the code of the request itself. Messages and Responses
//! must be converted first. Their ids are exact only for the parts that SGLang 1.0 converts in the same way for all
//! models.

use crate::api::Api;
use crate::tokenizer::{Chat, TokenizeCall, Tokenizer};
use serde_json::value::RawValue;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Fields that don't change the prompt of a chat, but would change what `/tokenize` does.
const OMITTED_FIELDS: [&str; 4] = ["add_generation_prompt", "prompt", "stream", "stream_options"];
/// Fields of Messages and Responses whose effect on the prompt depends on the model.
const MODEL_SPECIFIC_FIELDS: [&str; 5] = ["thinking", "output_config", "reasoning", "text", "chat_template_kwargs"];

pub(crate) struct SglangTokenizer;

/// The top-level fields of a body.
type Fields<'a> = BTreeMap<String, &'a RawValue>;

impl Tokenizer for SglangTokenizer {
    fn chat_call(&self, chat: &Chat<'_>) -> Option<TokenizeCall> {
        let mut fields: Fields<'_> = serde_json::from_slice(chat.body).ok()?;
        fields.retain(|name, value| value.get() != "null" && !OMITTED_FIELDS.contains(&name.as_str()));
        if chat.api != Api::Chat || !chat.is_complete {
            return Some(converted_call(chat, &fields));
        }
        let is_exact = !fields.contains_key("session_params") && chat.tools.is_none_or(keep_their_order);
        Some(TokenizeCall { body: serde_json::to_vec(&fields).ok()?, is_exact })
    }

    fn prepares_chats_like_node(&self) -> bool {
        false
    }
}

/// Adapts the node's conversion of a request to match SGLang's conversion.
fn converted_call(chat: &Chat<'_>, fields: &Fields<'_>) -> TokenizeCall {
    let field = |name: &str| fields.get(name).and_then(|raw| raw.get().parse::<Value>().ok()).unwrap_or_default();
    let mut messages = chat.messages.to_vec();
    let mut tools = chat.tools.cloned().unwrap_or_default();
    let mut is_exact = chat.api != Api::Completions && chat.is_lossless && chat.add_generation_prompt;
    is_exact &= !MODEL_SPECIFIC_FIELDS.iter().any(|name| fields.contains_key(*name));
    is_exact &= chat.tools.is_none() || items(&field("tools")).iter().all(is_plain_tool);
    if chat.api == Api::Messages {
        tools.as_array_mut().into_iter().flatten().for_each(complete_messages_tool);
        replace_system(&mut messages, &field("system"));
        is_exact &= items(&field("messages")).iter().all(is_plain_message);
    }
    if chat.api == Api::Responses {
        tools.as_array_mut().into_iter().flatten().for_each(complete_responses_tool);
        is_exact &= items(&field("input")).iter().all(is_plain_item) && has_plain_roles(&messages);
    }
    is_exact &= keep_their_order(&tools);
    for message in messages.iter_mut().filter_map(Value::as_object_mut) {
        rename_for_chat(message);
    }
    let mut body = json!({"model": chat.model, "chat_template_kwargs": chat.template_arguments});
    body["messages"] = messages.into();
    body["tools"] = tools;
    TokenizeCall { body: body.to_string().into(), is_exact }
}

/// Gives the reasoning and the text parts of a message the only names that SGLang accepts.
fn rename_for_chat(message: &mut serde_json::Map<String, Value>) {
    if let Some(reasoning) = message.remove("reasoning") {
        message.insert("reasoning_content".to_owned(), reasoning);
    }
    for part in message.get_mut("content").and_then(Value::as_array_mut).into_iter().flatten() {
        if part["text"].is_string() {
            part["type"] = "text".into();
        }
    }
}

/// SGLang puts each block of Anthropic's system prompt on a line of its own, and leaves none out.
fn replace_system(messages: &mut Vec<Value>, system: &Value) {
    if system.is_null() {
        return;
    }
    if messages.first().is_some_and(|first| first["role"] == "system") {
        messages.remove(0);
    }
    let mut lines: Vec<&str> = items(system).iter().filter_map(|block| block["text"].as_str()).collect();
    lines.retain(|line| !line.is_empty());
    lines.extend(system.as_str().filter(|text| !text.trim().is_empty()));
    if !lines.is_empty() {
        messages.insert(0, json!({"role": "system", "content": lines.join("\n")}));
    }
}

fn complete_messages_tool(tool: &mut Value) {
    if let Some(function) = tool.get_mut("function").and_then(Value::as_object_mut) {
        function.entry("strict").or_insert(false.into());
    }
}

fn complete_responses_tool(tool: &mut Value) {
    let Some(function) = tool.get_mut("function") else { return };
    *function = json!({
        "name": function["name"],
        "description": function["description"],
        "parameters": function["parameters"],
        "strict": function["strict"] == true,
    });
}

/// False if a function has a null that templates print. `/tokenize` moves such a field to the end.
fn keep_their_order(tools: &Value) -> bool {
    let has_null = |tool: &Value, name| tool["function"].get(name).is_some_and(Value::is_null);
    !items(tools).iter().any(|tool| has_null(tool, "description") || has_null(tool, "parameters"))
}

/// True for a function of the client that the model sees from the start.
fn is_plain_tool(tool: &Value) -> bool {
    let is_function = tool["type"] == "function" || tool["input_schema"]["type"].is_string();
    is_function && tool["defer_loading"].is_null()
}

/// True for a message of Anthropic's API that has only tool results, followed by texts and tool calls.
fn is_plain_message(message: &Value) -> bool {
    let is_result = |block: &&Value| block["type"] == "tool_result" && is_one_text(&block["content"]);
    let mut others = items(&message["content"]).iter().skip_while(is_result);
    others.all(|block| block["type"] == "tool_use" || block["type"] == "text" && block["text"] != "")
}

/// True for an item of the Responses API that is a text, a call of a function, or its result.
fn is_plain_item(item: &Value) -> bool {
    match item["type"].as_str().unwrap_or("message") {
        "message" if item["role"] == "assistant" => is_one_text(&item["content"]) && item["phase"].is_null(),
        "message" => item["role"] != "developer",
        "function_call" => true,
        "function_call_output" => item["output"].is_string(),
        _ => false,
    }
}

/// False if SGLang may merge or move messages of the Responses API, or treat the last message as a question.
fn has_plain_roles(messages: &[Value]) -> bool {
    let is_answer = |message: &Value| message["role"] == "assistant";
    let may_merge = |pair: &[Value]| pair[1]["role"] == "system" || pair.iter().all(is_answer);
    !messages.windows(2).any(may_merge) && !messages.last().is_some_and(is_answer)
}

fn is_one_text(content: &Value) -> bool {
    content.is_string() || matches!(items(content), [part] if part["text"].is_string())
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}
