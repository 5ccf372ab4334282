//! Parser for the chat completions of the OpenAI API, with the additions of vLLM.

use crate::request::fields::{Fields, Invalid, object, take};
use crate::request::prompt::Conversation;
use prefixd_tokenizer::without_billing_header;
use serde_json::Value;

/// Parses a request with these messages and tools.
pub(super) fn parse(fields: &mut Fields<'_>, messages: Vec<Value>, tools: Vec<Value>) -> Result<Conversation, Invalid> {
    let mut conversation = conversation(fields, messages, tools)?;
    conversation.continue_final_message = fields.get("continue_final_message")?.unwrap_or(false);
    conversation.add_generation_prompt =
        fields.get("add_generation_prompt")?.unwrap_or(!conversation.continue_final_message);
    conversation.set_reasoning_effort(fields.get::<String>("reasoning_effort")?.as_deref());
    conversation.template_arguments.extend(fields.value("documents")?.map(|list| ("documents".to_owned(), list)));
    conversation.remove_unset_arguments();
    conversation.turn_options.extend(fields.named_values(&["response_format"])?);
    conversation.other_options.extend(fields.named_values(&["input_ids", "session_params", "task", "thinking"])?);
    Ok(conversation)
}

/// Parses a completion with a separate system prompt, which Ollama renders as a chat. `None` if it has none.
pub(super) fn of_system_and_prompt(fields: &mut Fields<'_>) -> Option<Conversation> {
    let mut messages = Vec::new();
    for (role, field) in [("system", "system"), ("user", "prompt")] {
        let text = fields.get::<String>(field).ok()?.filter(|text| !text.is_empty())?;
        messages.push(object([("role", role.into()), ("content", text.into())]));
    }
    Some(Conversation { messages: messages.into(), is_lossy: true, ..Conversation::default() })
}

/// Builds a conversation from the messages and tools of a chat, and from the fields that all APIs have.
pub(super) fn conversation(
    fields: &mut Fields<'_>,
    mut messages: Vec<Value>,
    mut tools: Vec<Value>,
) -> Result<Conversation, Invalid> {
    messages.iter_mut().try_for_each(normalize)?;
    for tool in &mut tools {
        take(tool, "cache_control");
    }
    let template_arguments = match fields.value("chat_template_kwargs")? {
        Some(Value::Object(arguments)) => arguments,
        None => serde_json::Map::new(),
        Some(_) => return Err(Invalid),
    };
    let choice = fields
        .value("tool_choice")?
        .filter(|choice| !tools.is_empty() && *choice != "auto" && choice["type"] != "auto");
    Ok(Conversation {
        messages: messages.into(),
        tools: (!tools.is_empty()).then(|| tools.into()),
        add_generation_prompt: true,
        template_arguments,
        other_options: fields.named_values(&["chat_template", "mm_processor_kwargs", "media_io_kwargs"])?,
        turn_options: choice.into_iter().collect(),
        ..Conversation::default()
    })
}

/// Gives messages with the same prompt the same form.
fn normalize(message: &mut Value) -> Result<(), Invalid> {
    let reasoning = take(message, "reasoning_content");
    let is_system = message["role"] == "system";
    let message = message.as_object_mut().ok_or(Invalid)?;
    message.retain(|name, value| !value.is_null() && name != "cache_control");
    if !reasoning.is_null() {
        message.entry("reasoning").or_insert(reasoning);
    }
    if let Some(content) = message.get_mut("content")
        && let Value::Array(parts) = content
    {
        if is_system {
            parts.retain_mut(remove_billing_header);
        }
        for part in parts.iter_mut() {
            take(part, "cache_control");
        }
        if let [part] = parts.as_mut_slice()
            && matches!(part["type"].as_str(), Some("text" | "input_text" | "output_text"))
        {
            *content = take(part, "text");
        }
    }
    Ok(())
}

/// Removes the billing header from a part of a system message. Returns false if the part has nothing else.
fn remove_billing_header(part: &mut Value) -> bool {
    let Some(text) = part["text"].as_str() else { return true };
    let Some(rest) = without_billing_header(text) else { return false };
    if rest.len() < text.len() {
        part["text"] = rest.into();
    }
    true
}
