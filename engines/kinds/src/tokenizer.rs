//! How an engine is asked for the token ids of a prompt.

use crate::api::Api;
use serde_json::{Map, Value, json};

/// A conversation in any API, with the node's conversion of it into a chat.
#[derive(Copy, Clone, Debug)]
pub struct Chat<'a> {
    /// API of the request.
    pub api: Api,
    /// The client's unchanged body, which the caller has parsed within its limits.
    pub body: &'a [u8],
    /// Name of the base model.
    pub model: &'a str,
    /// The converted messages before the first image.
    pub messages: &'a [Value],
    /// True if `messages` has all messages.
    pub is_complete: bool,
    /// True if the fields here have all that decides the prompt.
    pub is_lossless: bool,
    /// The converted tools.
    pub tools: Option<&'a Value>,
    /// Further variables of the template.
    pub template_arguments: &'a Map<String, Value>,
    /// True if the prompt ends with the beginning of an answer.
    pub add_generation_prompt: bool,
    /// True if the last message is to be continued.
    pub continue_final_message: bool,
    /// True if the tokenizer adds its special tokens.
    pub add_special_tokens: bool,
}

/// A call of [`Tokenizer::path`].
#[derive(Debug)]
pub struct TokenizeCall {
    /// The JSON to send.
    pub body: Vec<u8>,
    /// True if the answer has the ids that the engine computes for the request itself.
    pub is_exact: bool,
}

/// The calls with which a kind of engine tokenizes.
pub trait Tokenizer: Sync {
    /// Path that takes a text, or a chat with `model` and `messages`, and answers with the list `tokens`.
    fn path(&self) -> &'static str {
        "/tokenize"
    }

    /// Path that takes the unchanged body of an API, and answers with `token_ids`. An engine may have it turned off.
    fn render_path(&self, _api: Api) -> Option<&'static str> {
        None
    }

    /// The call for a text.
    fn text_call(&self, model: &str, text: &str, add_special_tokens: bool) -> TokenizeCall {
        let body = json!({"model": model, "prompt": text, "add_special_tokens": add_special_tokens});
        TokenizeCall { body: body.to_string().into(), is_exact: true }
    }

    /// The call for a conversation; `None` if the engine would refuse the request.
    fn chat_call(&self, chat: &Chat<'_>) -> Option<TokenizeCall>;

    /// True if the engine prepares system prompts, tools, `tool_choice` and a final answer as the node does.
    fn prepares_chats_like_node(&self) -> bool;
}
