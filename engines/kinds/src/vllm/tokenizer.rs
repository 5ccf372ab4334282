//! vLLM's `/render` endpoints run the same preprocessing as a real request. The fallback, `/tokenize`, accepts only
//! some of a chat's fields.

use crate::api::Api;
use crate::tokenizer::{Chat, TokenizeCall, Tokenizer};
use serde::Serialize;
use serde_json::{Map, Value};

pub(crate) struct VllmTokenizer;

#[derive(Serialize)]
struct TokenizeChat<'a> {
    model: &'a str,
    messages: &'a [Value],
    #[serde(skip_serializing_if = "Option::is_none")]
    tools: Option<&'a Value>,
    #[serde(skip_serializing_if = "Map::is_empty")]
    chat_template_kwargs: &'a Map<String, Value>,
    add_generation_prompt: bool,
    continue_final_message: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    add_special_tokens: bool,
}

impl Tokenizer for VllmTokenizer {
    fn render_path(&self, api: Api) -> Option<&'static str> {
        Some(match api {
            Api::Chat => "/v1/chat/completions/render",
            Api::Messages => "/v1/messages/render",
            Api::Responses => "/v1/responses/render",
            Api::Completions => "/v1/completions/render",
            Api::Other | Api::Unknown => return None,
        })
    }

    fn chat_call(&self, chat: &Chat<'_>) -> Option<TokenizeCall> {
        let body = TokenizeChat {
            model: chat.model,
            messages: chat.messages,
            tools: chat.tools,
            chat_template_kwargs: chat.template_arguments,
            add_generation_prompt: chat.add_generation_prompt,
            continue_final_message: chat.continue_final_message,
            add_special_tokens: chat.add_special_tokens,
        };
        let is_exact = chat.api == Api::Chat && chat.is_lossless;
        Some(TokenizeCall { body: serde_json::to_vec(&body).ok()?, is_exact })
    }

    fn prepares_chats_like_node(&self) -> bool {
        true
    }
}
