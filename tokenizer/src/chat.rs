//! The input of a chat template.

use serde_json::{Map, Value};

/// The fields of an OpenAI chat completion request that determine its prompt.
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
    /// Whether all system messages are joined at the beginning if the template refuses later ones, as in the Messages API.
    pub may_join_system_messages: bool,
    /// Whether a content that is a string reaches the template unchanged, as in engines other than vLLM.
    pub keeps_strings: bool,
}

impl<'a> Chat<'a> {
    /// Creates a chat with these messages and the defaults of the API.
    pub fn of_messages(messages: &'a Value) -> Self {
        Self {
            messages,
            tools: None,
            add_generation_prompt: true,
            continue_final_message: false,
            template_arguments: None,
            may_join_system_messages: false,
            keeps_strings: false,
        }
    }
}
