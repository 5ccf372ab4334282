//! What a request asks an engine to compute, independent of the API that it uses.

use crate::request::memory::HeldBytes;
use serde_json::{Map, Value};
use std::sync::Arc;

/// Prompt of a request, with all that decides its tokens and its cache key.
#[derive(Debug)]
pub(crate) struct Prompt {
    /// Model or adapter, as the client names it; empty if it names none.
    pub(crate) model: String,
    pub(crate) content: Content,
    /// Cache salt; empty if there is none.
    pub(crate) cache_salt: String,
    /// Id of a stored response that the request continues.
    pub(crate) previous_response_id: Option<String>,
    /// Memory that is reserved for this prompt.
    pub(crate) memory: Option<HeldBytes>,
}

/// Forms of a prompt.
#[derive(Debug, PartialEq)]
pub(crate) enum Content {
    TokenIds(Arc<[u32]>),
    Text(String),
    Chat(Conversation),
}

/// Messages of a chat, and what else its template gets.
#[derive(Debug, PartialEq)]
pub(crate) struct Conversation {
    /// Messages up to the first one with an image or the like, whose tokens aren't known.
    pub(crate) messages: Value,
    /// True if such messages were left out.
    pub(crate) has_media: bool,
    pub(crate) tools: Option<Value>,
    /// True if the prompt ends with the beginning of an answer.
    pub(crate) add_generation_prompt: bool,
    /// True if the last message is to be continued.
    pub(crate) continue_final_message: bool,
    pub(crate) template_arguments: Option<Map<String, Value>>,
}
