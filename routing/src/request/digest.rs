//! Digests of a prompt's prefixes, which identify the prompt without tokenizing it.
//!
//! One SHA-256 runs over all inputs of the prompt: model, salt, template arguments, tools, and then the messages. Its
//! value is taken at the end of each message, and after each KiB of text. Two prompts with an equal checkpoint are
//! equal up to that position, except for their deferred tools: agents insert such tools in the middle of a
//! conversation.

use crate::request::prefix_hash::{Mark, PrefixHasher, SegmentCache};
use crate::request::prompt::{
    Checkpoint, Content, Conversation, Digest, Digests, Landmark, Prompt, Section, SectionKind, has_reasoning, is_media,
};
use serde_json::Value;
use std::io;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Bytes of text between two checkpoints within a message.
const CHUNK_BYTES: usize = 1 << 10;
/// The same within the first bytes of a prompt without messages. No checkpoint marks the end of its previous turn, and
/// rounding down to a whole chunk would lose much of a short match.
const SHORT_CHUNK_BYTES: usize = 256;
const SHORT_PROMPT_BYTES: usize = 4 << 10;
/// Size of an image, and of a message's markup, in equivalent bytes of text.
const MEDIA_BYTES: usize = 4 << 10;
const MESSAGE_BYTES: usize = 16;
/// Maximum number of sections of a prompt. Later messages aren't compared.
const MAX_SECTIONS: usize = 4_096;
/// Ends a text. It is no byte of UTF-8, so that two texts never look like one.
const END: u8 = 0xff;

impl Digests {
    /// Computes the digests of a sequence of a prompt.
    pub(super) fn new(prompt: &Prompt, content: &Content, cache: Option<SegmentCache>) -> Self {
        let mut hasher = Hasher::new(!matches!(content, Content::Chat(_)), cache);
        hasher.name(&prompt.model);
        hasher.end_section(SectionKind::Model);
        hasher.name(&prompt.cache_salt);
        hasher.end_section(SectionKind::Salt);
        hasher.state.update(&[u8::from(prompt.add_special_tokens)]);
        let mut options = hasher.state.mark();
        let mut conversation = None;
        let mut deferred_tools = 0;
        let mut option_bytes = 0;
        match content {
            Content::Text(text) => hasher.text(text.as_bytes()),
            Content::TokenIds(ids) => {
                hasher.state.update(&[END]);
                for ids in ids.chunks(CHUNK_BYTES / size_of::<u32>()) {
                    hasher.text(&ids.iter().flat_map(|id| id.to_le_bytes()).collect::<Vec<_>>());
                }
            }
            Content::Chat(chat) => {
                (options, conversation) = hasher.conversation(chat);
                deferred_tools = deferred_tools_digest(chat);
                option_bytes = size_of_options(chat);
            }
        }
        if hasher.is_plain_text {
            hasher.end_section(SectionKind::Text);
        }
        let last_message = hasher.chain.last().copied().filter(|last| last.messages.is_some());
        let end = last_message.unwrap_or_else(|| hasher.checkpoint(None));
        hasher.state.update(&[END, prompt.api as u8]);
        if let Some(truncation) = prompt.truncation {
            hasher.name(&format!("{truncation:?}"));
        }
        if let Content::Chat(chat) = content {
            hasher.state.update(&[u8::from(chat.add_generation_prompt), u8::from(chat.continue_final_message)]);
            // A chat that lacks something must not pass for the chat that never had it.
            if chat.is_lossy || chat.depends_on_engine {
                hasher.state.update(&[END, u8::from(chat.is_lossy), u8::from(chat.disables_thinking)]);
            }
            for option in &chat.turn_options {
                hasher.name(&option.to_string());
            }
        }
        let whole = hasher.state.mark();
        let digests = hasher.state.finish();
        let checkpoint = |Position { mark, bytes, messages }| Checkpoint { digest: digests[mark], bytes, messages };
        Self {
            options: digests[options],
            chain: hasher.chain.into_iter().map(checkpoint).collect(),
            sections: hasher.sections.into(),
            landmark: hasher.landmark,
            end: checkpoint(end),
            whole: digests[whole] ^ deferred_tools,
            deferred_tools,
            option_bytes,
            conversation: digests[conversation.unwrap_or(end.mark)],
        }
    }
}

fn kind_of(message: &Value) -> SectionKind {
    match message["role"].as_str() {
        Some("system" | "developer") => SectionKind::System,
        Some("assistant") if has_reasoning(message) => SectionKind::AssistantWithReasoning,
        Some("assistant") => SectionKind::Assistant,
        Some("tool" | "function") => SectionKind::Tool,
        _ => SectionKind::User,
    }
}

/// True if an agent has declared a tool that the model sees only once a message refers to it.
fn is_deferred(tool: &Value) -> bool {
    tool["defer_loading"] == true || tool["function"]["defer_loading"] == true
}

/// See [`Digests::option_bytes`].
fn size_of_options(chat: &Conversation) -> usize {
    let deferred = chat.tools().iter().filter(|tool| is_deferred(tool));
    let options = deferred.chain(&chat.other_options).chain(&chat.turn_options);
    options.map(|option| option.to_string().len()).sum()
}

/// See [`Digests::deferred_tools`]. It covers all tools, because the position of a deferred one matters too.
fn deferred_tools_digest(chat: &Conversation) -> Digest {
    // Tools of the Responses API that aren't functions are among the other options.
    let tools = chat.tools().iter().chain(&chat.other_options);
    if !tools.clone().any(is_deferred) {
        return 0;
    }
    let mut hasher = Hasher::new(false, None);
    for tool in tools {
        hasher.name(&tool.to_string());
    }
    let whole = hasher.state.mark();
    hasher.state.finish()[whole]
}

/// A [`Checkpoint`] whose digest isn't computed yet.
#[derive(Copy, Clone)]
struct Position {
    mark: Mark,
    bytes: usize,
    messages: Option<usize>,
}

struct Hasher {
    state: PrefixHasher,
    /// True for a prompt without messages.
    is_plain_text: bool,
    bytes: usize,
    chain: Vec<Position>,
    sections: Vec<Section>,
    /// Hash of the section so far.
    section_hash: u64,
    landmark: Option<Landmark>,
}

/// Hashes an image without a copy of it.
impl io::Write for Hasher {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.state.update(bytes);
        self.section_hash = xxh3_64_with_seed(bytes, self.section_hash);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Hasher {
    fn new(is_plain_text: bool, cache: Option<SegmentCache>) -> Self {
        let (chain, sections) = Default::default();
        Self {
            state: PrefixHasher::new(cache),
            is_plain_text,
            bytes: 0,
            chain,
            sections,
            section_hash: 0,
            landmark: None,
        }
    }

    /// Adds a conversation. Returns the ends of its options and of its first question.
    fn conversation(&mut self, chat: &Conversation) -> (Mark, Option<Mark>) {
        // Names every field, so that a new one can't be forgotten.
        let Conversation {
            messages: _,
            shapes: _,
            tools: _,
            template_arguments,
            other_options,
            add_generation_prompt: _,
            continue_final_message: _,
            turn_options: _,
            is_lossy: _,
            depends_on_engine: _,
            disables_thinking: _,
            billing_hash: _,
        } = chat;
        self.state.update(&[END, END]);
        for (name, value) in template_arguments {
            self.field(name, value);
        }
        for option in other_options.iter().filter(|option| !is_deferred(option)) {
            self.name(&option.to_string());
        }
        let options = self.state.mark();
        self.end_section(SectionKind::TemplateArguments);
        let tools: Vec<&Value> = chat.tools().iter().filter(|tool| !is_deferred(tool)).collect();
        if !tools.is_empty() {
            // Templates print tools as JSON, in the order of their fields.
            self.text(&serde_json::to_vec(&tools).unwrap_or_default());
        }
        self.end_section(SectionKind::Tools);
        // The landmark is taken from the messages.
        self.landmark = None;
        let mut first_question = None;
        for (message, count) in chat.messages().iter().zip(1..) {
            let mut fields: Vec<_> = message.as_object().into_iter().flatten().collect();
            fields.sort_unstable_by_key(|(name, _)| (*name != "role", *name));
            for (name, value) in fields {
                match value {
                    Value::Array(parts) if name == "content" => parts.iter().for_each(|part| self.part(part)),
                    // Ollama's own API has the pictures beside the content.
                    Value::Array(images) if name == "images" => images.iter().for_each(|image| self.media(image)),
                    value => self.field(name, value),
                }
            }
            self.state.update(&[END]);
            self.bytes += MESSAGE_BYTES;
            self.end_section(kind_of(message));
            let end = self.checkpoint(Some(count)).mark;
            first_question = first_question.or((message["role"] == "user").then_some(end));
        }
        (options, first_question)
    }

    fn part(&mut self, part: &Value) {
        if is_media(part) { self.media(part) } else { self.field("part", part) }
    }

    fn media(&mut self, part: &Value) {
        // Writing to a hash can't fail.
        _ = serde_json::to_writer(&mut *self, part);
        self.state.update(&[END]);
        self.bytes += MEDIA_BYTES;
    }

    fn field(&mut self, name: &str, value: &Value) {
        self.name(name);
        self.state.update(&[u8::from(value.is_string())]);
        match value {
            Value::String(text) => self.text(text.as_bytes()),
            value => self.text(value.to_string().as_bytes()),
        }
        self.state.update(&[END]);
    }

    /// Adds a text that is no part of the prompt's text.
    fn name(&mut self, name: &str) {
        self.state.update(name.as_bytes());
        self.section_hash = xxh3_64_with_seed(name.as_bytes(), self.section_hash);
        self.state.update(&[END]);
    }

    fn end_section(&mut self, kind: SectionKind) {
        let hash = std::mem::take(&mut self.section_hash);
        if self.sections.len() < MAX_SECTIONS {
            self.sections.push(Section { kind, hash, end_bytes: self.bytes as u32 });
        }
    }

    fn text(&mut self, mut text: &[u8]) {
        self.section_hash = xxh3_64_with_seed(text, self.section_hash);
        if self.landmark.is_none() && text.len() >= 2 * CHUNK_BYTES {
            let distance = text.len() * 3 / 4 / CHUNK_BYTES * CHUNK_BYTES;
            let start = text.len() - distance;
            let hash = xxh3_64(&text[start..start + CHUNK_BYTES]);
            self.landmark = Some(Landmark {
                hash,
                bytes: (self.bytes + start) as u32,
                end_bytes: (self.bytes + text.len()) as u32,
            });
        }
        while let Some((chunk, rest)) = text.split_at_checked(self.bytes_to_checkpoint()) {
            self.state.update(chunk);
            self.bytes += chunk.len();
            text = rest;
            self.checkpoint(None);
        }
        self.state.update(text);
        self.bytes += text.len();
    }

    fn bytes_to_checkpoint(&self) -> usize {
        let is_short = self.is_plain_text && self.bytes < SHORT_PROMPT_BYTES;
        let chunk_bytes = if is_short { SHORT_CHUNK_BYTES } else { CHUNK_BYTES };
        chunk_bytes - self.bytes % chunk_bytes
    }

    fn checkpoint(&mut self, messages: Option<usize>) -> Position {
        let position = Position { mark: self.state.mark(), bytes: self.bytes, messages };
        self.chain.push(position);
        position
    }
}
