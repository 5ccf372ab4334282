//! The API-independent representation of a request's prompt.

use crate::request::memory::ParseMemory;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::sync::Arc;

pub(crate) use prefixd_kinds::Api;

/// Maximum number of prompts of one request that are looked for in the caches.
pub(crate) const MAX_PROMPTS: usize = 16;

/// Types of the content parts that an engine replaces with placeholder tokens.
const MEDIA_TYPES: [&str; 17] = [
    "image",
    "image_url",
    "image_pil",
    "image_embeds",
    "input_image",
    "audio",
    "audio_url",
    "audio_embeds",
    "input_audio",
    "video",
    "video_url",
    "video_embeds",
    "input_video",
    "file",
    "input_file",
    "document",
    "prompt_embeds",
];

/// A request, with all that decides its tokens and its cache key.
#[derive(Debug, Default)]
pub(crate) struct Prompt {
    pub(crate) api: Api,
    /// The requested model or adapter; empty if unspecified.
    pub(crate) model: String,
    /// The sequences that the engine computes separately. Only completions can have several; [`Api::Other`] and
    /// [`Api::Unknown`] have none.
    pub(crate) sequences: Vec<Sequence>,
    pub(crate) omitted: Omitted,
    /// Cache salt; empty if there is none.
    pub(crate) cache_salt: String,
    /// True if `cache_salt` was derived from SGLang's `extra_key`. That key separates caches, but events omit it, so
    /// the proxy sends the derived salt too.
    pub(crate) has_extra_key: bool,
    /// Maximum number of tokens that the engine takes from its cache, if the request limits them.
    pub(crate) max_cached_tokens: Option<u32>,
    /// Id of a stored response that the request continues.
    pub(crate) previous_response_id: Option<String>,
    /// False if the engine computes the whole prompt in any case.
    pub(crate) reads_cache: bool,
    /// Whether the tokenizer adds its special tokens.
    pub(crate) add_special_tokens: bool,
    pub(crate) truncation: Option<Truncation>,
    /// True if the response has the text of the prompt, which the engine only knows if it renders the request.
    pub(crate) returns_text: bool,
    /// True if the body has the `kv_transfer_params` of a trusted client.
    pub(crate) has_transfer_params: bool,
    /// True if the body names its request.
    pub(crate) has_request_id: bool,
    /// True if the engine is to answer in the background.
    pub(crate) is_background: bool,
    /// True if the engine generates more than one answer for a sequence.
    pub(crate) has_several_answers: bool,
    /// The field `stream`; `None` if it is missing or invalid.
    pub(crate) stream: Option<bool>,
    /// The limit of each answer, in tokens; 0 if it is missing or invalid.
    pub(crate) max_answer_tokens: u32,
    /// The field `n`; 0 if it is missing or invalid.
    pub(crate) answers: u32,
    /// Size of the tools and the system prompt if the prompt has tools and no answer yet, and else 0.
    pub(crate) system_prompt_bytes: usize,
    /// True after [`Prompt::release_text`].
    pub(crate) is_text_released: bool,
    /// The unchanged body.
    pub(crate) body: Bytes,
    /// Memory that is reserved for this prompt.
    pub(crate) memory: Option<ParseMemory>,
}

/// The sequences of a request beyond [`MAX_PROMPTS`].
#[derive(Debug, Default)]
pub(crate) struct Omitted {
    pub(crate) count: u32,
    /// Their size, as in [`Checkpoint::bytes`].
    pub(crate) bytes: usize,
}

impl Omitted {
    pub(super) fn add(&mut self, content: &Content) {
        self.count += 1;
        self.bytes += match content {
            Content::TokenIds(ids) => size_of_val(&**ids),
            Content::Text(text) => text.len(),
            Content::Chat(_) => 0,
        };
    }
}

/// One sequence of tokens.
#[derive(Debug)]
pub(crate) struct Sequence {
    pub(crate) content: Content,
    pub(crate) digests: Digests,
}

/// First half of a SHA-256.
pub(crate) type Digest = u128;

/// A prefix of a prompt.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) struct Checkpoint {
    pub(crate) digest: Digest,
    /// Size of its text. A token id counts as four bytes.
    pub(crate) bytes: usize,
    /// Number of its messages, if it ends with one.
    pub(crate) messages: Option<usize>,
}

/// A field or a message of a prompt, by which two prompts are compared beyond their first difference.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Deserialize)]
pub(crate) struct Section {
    pub(crate) kind: SectionKind,
    /// Hash of its content alone.
    pub(crate) hash: u64,
    /// Size of the prompt's text up to its end.
    pub(crate) end_bytes: u32,
}

/// The other nodes read the sections of every request, and read a list much faster than named fields.
impl Serialize for Section {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (self.kind, self.hash, self.end_bytes).serialize(serializer)
    }
}

/// The kind of a [`Section`].
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SectionKind {
    Model,
    Salt,
    TemplateArguments,
    Tools,
    /// The prompt of a completion.
    Text,
    System,
    User,
    Assistant,
    AssistantWithReasoning,
    Tool,
}

/// A sample from the first long text of a prompt. It has a fixed distance from the end of that text, so it is the same
/// after a change near the beginning.
#[derive(Copy, Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Landmark {
    pub(crate) hash: u64,
    /// Size of the prompt's text up to the sample, and up to the end of the long text.
    pub(crate) bytes: u32,
    pub(crate) end_bytes: u32,
}

/// Digests of one sequence.
#[derive(Debug)]
pub(crate) struct Digests {
    /// Digest of the settings that come before the text.
    pub(crate) options: Digest,
    /// Prefixes, the shortest first.
    pub(crate) chain: Vec<Checkpoint>,
    /// The last of them.
    pub(crate) end: Checkpoint,
    /// Digest of that, and of the settings for the end of the prompt.
    pub(crate) whole: Digest,
    /// Digest of the tools if some are deferred, and else 0. The checkpoints leave deferred tools out, as the templates
    /// that know them do. Other templates print them, so two prompts have the same tokens only if this is equal too.
    pub(crate) deferred_tools: Digest,
    /// Size of the deferred tools and of the options that a template may print. No checkpoint counts them.
    pub(crate) option_bytes: usize,
    /// Digest that all turns of a conversation have in common: that of its first question.
    pub(crate) conversation: Digest,
    pub(crate) sections: Arc<[Section]>,
    pub(crate) landmark: Option<Landmark>,
}

/// Forms of a sequence.
#[derive(Debug, PartialEq)]
pub(crate) enum Content {
    TokenIds(Arc<[u32]>),
    Text(String),
    Chat(Box<Conversation>),
}

/// Limit for the length of a prompt.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) struct Truncation {
    /// `None` for the model's context length.
    pub(crate) max_tokens: Option<usize>,
    /// True if the beginning is removed; `None` if the engine's tokenizer decides.
    pub(crate) cuts_left: Option<bool>,
}

/// A conversation in any API, in the form of a chat.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Conversation {
    /// List of messages, without what changes between two requests but not their prompts.
    pub(crate) messages: Value,
    /// One for each message.
    pub(crate) shapes: Vec<MessageShape>,
    pub(crate) tools: Option<Value>,
    /// True if the prompt ends with the beginning of an answer.
    pub(crate) add_generation_prompt: bool,
    /// True if the last message is to be continued.
    pub(crate) continue_final_message: bool,
    /// Further variables of the template; empty if there are none.
    pub(crate) template_arguments: Map<String, Value>,
    /// Other fields that can change any part of the prompt.
    pub(crate) other_options: Vec<Value>,
    /// Other fields that change the prompts of a few models, and that agents change between turns.
    pub(crate) turn_options: Vec<Value>,
    /// True if the messages lack something that the engine would render.
    pub(crate) is_lossy: bool,
    /// True if the chat that the engine makes of the request depends on its template or on its version.
    pub(crate) depends_on_engine: bool,
    /// True if a Messages request disables thinking. vLLM then chooses the reasoning effort by the model, while its
    /// `/render` path always takes `none`.
    pub(crate) disables_thinking: bool,
    /// Hash of the billing header that was removed from the system prompt of a Messages request; 0 if it had none.
    pub(crate) billing_hash: u64,
}

/// The properties of a message that the choice of an engine depends on.
#[derive(Copy, Clone, Debug, PartialEq)]
pub(crate) struct MessageShape {
    pub(crate) role: Role,
    pub(crate) has_reasoning: bool,
    has_media: bool,
}

/// The author of a message.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    System,
    User,
    Assistant,
    Other,
}

impl MessageShape {
    pub(crate) fn of(message: &Value) -> Self {
        let role = match message["role"].as_str() {
            Some("system" | "developer") => Role::System,
            Some("user") => Role::User,
            Some("assistant") => Role::Assistant,
            _ => Role::Other,
        };
        Self {
            role,
            has_reasoning: role != Role::User && has_reasoning(message),
            has_media: parts(message).iter().any(is_media),
        }
    }
}

impl Prompt {
    /// Frees the parsed text, which takes more memory than the body. The prompt can still be routed, but not tokenized.
    pub(crate) fn release_text(&mut self) {
        self.is_text_released = true;
        self.body = Bytes::new();
        for Sequence { content, digests } in &mut self.sequences {
            digests.chain.shrink_to_fit();
            match content {
                Content::TokenIds(_) => {}
                Content::Text(text) => *text = String::new(),
                Content::Chat(chat) => {
                    let shapes = std::mem::take(&mut chat.shapes);
                    **chat = Conversation { shapes, billing_hash: chat.billing_hash, ..Conversation::default() };
                }
            }
        }
        let bytes = self.bytes_without_text();
        if let Some(memory) = &mut self.memory {
            memory.keep(bytes);
        }
    }

    /// Memory that remains after [`Prompt::release_text`].
    pub(crate) fn bytes_without_text(&self) -> usize {
        let mut bytes =
            self.model.len() + self.cache_salt.len() + self.previous_response_id.as_ref().map_or(0, String::len);
        for Sequence { content, digests } in &self.sequences {
            bytes += size_of_val(&*digests.chain) + size_of_val(&*digests.sections);
            bytes += match content {
                Content::TokenIds(ids) => size_of_val(&**ids),
                Content::Text(_) => 0,
                Content::Chat(chat) => size_of_val(&*chat.shapes),
            };
        }
        bytes
    }

    /// Number of all sequences.
    pub(crate) fn sequence_count(&self) -> u32 {
        self.omitted.count.saturating_add(self.sequences.len() as u32)
    }

    /// The conversation, if the request has one.
    pub(crate) fn conversation(&self) -> Option<&Conversation> {
        match &self.sequences.first()?.content {
            Content::Chat(conversation) => Some(conversation),
            _ => None,
        }
    }
}

impl Conversation {
    pub(crate) fn messages(&self) -> &[Value] {
        self.messages.as_array().map_or(&[], Vec::as_slice)
    }

    pub(super) fn tools(&self) -> &[Value] {
        self.tools.as_ref().and_then(Value::as_array).map_or(&[], Vec::as_slice)
    }

    /// Position of the first message with an image or the like.
    pub(crate) fn first_media(&self) -> Option<usize> {
        self.shapes.iter().position(|message| message.has_media)
    }

    /// True if only the engine's own handling of the request is sure to give the right tokens.
    pub(crate) fn needs_engine(&self) -> bool {
        self.depends_on_engine || !self.can_be_rendered_on_node()
    }

    /// True if the node's renderer has all that vLLM would render.
    pub(crate) fn can_be_rendered_on_node(&self) -> bool {
        let has_only_text = self.messages().iter().flat_map(parts).all(is_text);
        !self.is_lossy && self.other_options.is_empty() && self.turn_options.is_empty() && has_only_text
    }

    /// Removes the variables that vLLM takes for unset, in all APIs but Responses.
    pub(super) fn remove_unset_arguments(&mut self) {
        let count = self.template_arguments.len();
        self.template_arguments.retain(|_, value| !value.is_null() && *value != "auto");
        self.depends_on_engine |= self.template_arguments.len() < count;
    }

    /// Adds the reasoning effort to the variables, as vLLM does.
    pub(super) fn set_reasoning_effort(&mut self, effort: Option<&str>) {
        if let Some(effort) = effort {
            self.template_arguments.insert("reasoning_effort".into(), effort.into());
            self.template_arguments.entry("enable_thinking").or_insert((effort != "none").into());
        }
    }
}

/// The parts of a message's content; empty if that is a text.
pub(crate) fn parts(message: &Value) -> &[Value] {
    message["content"].as_array().map_or(&[], Vec::as_slice)
}

/// True if a part of a message's content is text in a form that this node can render.
fn is_text(part: &Value) -> bool {
    match part["type"].as_str() {
        Some("text" | "input_text" | "output_text") => part["text"].is_string(),
        Some(kind @ ("thinking" | "refusal")) => part[kind].is_string(),
        _ => part.is_string(),
    }
}

/// True if a part of a message's content is known to be an image or the like. A part of an unknown type is neither
/// media nor text: the engine is asked for its tokens.
pub(super) fn is_media(part: &Value) -> bool {
    match part["type"].as_str() {
        Some(kind) => MEDIA_TYPES.contains(&kind),
        // vLLM accepts media without a type, by the name of their field.
        None => MEDIA_TYPES.iter().any(|name| part.get(name).is_some()),
    }
}

/// True if a message may have reasoning, in any of the forms in which clients send it back.
pub(super) fn has_reasoning(message: &Value) -> bool {
    let has_end_tag = |text: &Value| text.as_str().is_some_and(|text| text.contains("</think>"));
    let is_reasoning = |part: &Value| match part["type"].as_str() {
        Some("text" | "input_text" | "output_text") => has_end_tag(&part["text"]),
        Some(_) => message["role"] == "assistant",
        None => has_end_tag(part),
    };
    let has_field = message.get("reasoning").is_some() || message.get("thinking").is_some();
    has_field || has_end_tag(&message["content"]) || parts(message).iter().any(is_reasoning)
}
