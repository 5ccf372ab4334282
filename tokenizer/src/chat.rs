//! Text of a chat completion request.

use serde_json::{Map, Value};

/// Text of a chat completion request, as the OpenAI API has it.
#[derive(Copy, Clone, Debug)]
pub struct Chat<'a> {
    /// List of messages.
    pub messages: &'a Value,
    /// List of tools that the model may call.
    pub tools: Option<&'a Value>,
    /// Whether the text ends with the beginning of an answer. Engines do that unless the request says otherwise.
    pub add_generation_prompt: bool,
    /// Whether the model continues the last message. The text then ends within it.
    pub continue_final_message: bool,
    /// More variables for the template, which engines call `chat_template_kwargs`.
    pub template_arguments: Option<&'a Map<String, Value>>,
}

impl<'a> Chat<'a> {
    /// Chat with these messages and the defaults of the API.
    pub fn of_messages(messages: &'a Value) -> Self {
        Self {
            messages,
            tools: None,
            add_generation_prompt: true,
            continue_final_message: false,
            template_arguments: None,
        }
    }
}
