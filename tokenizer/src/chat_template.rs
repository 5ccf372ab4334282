//! Compiles a model's chat template, and renders chats with it as vLLM does through Hugging Face's `transformers`.

use crate::content_loop::has_content_loop;
use crate::jinja::{self, Clock};
use crate::messages::{self, Message, TemplateSupport};
use crate::model_files::SpecialToken;
use crate::{Chat, RenderError};
use minijinja::Environment;
use minijinja::value::{Serde, Value};
use serde_json::json;

/// Maximum work to render one chat: steps of the template, and one more for each 64 bytes of text.
const MAX_STEPS: u64 = 2_000_000;
/// Bytes that a template is expected to add to a message.
const MARKUP_BYTES: usize = 128;
/// Name of the template in its environment and in error messages.
const NAME: &str = "chat template";
/// Text that marks the end of the message that the model continues. A template may remove the space.
const END_MARK: &str = "<end of the last message> ";

/// Chat template of a model, compiled.
#[derive(Debug)]
pub(super) struct ChatTemplate {
    environment: Environment<'static>,
    supports: TemplateSupport,
    /// True if it may read the field `thinking` of a message.
    mentions_thinking: bool,
}

impl ChatTemplate {
    /// Compiles a template. The special tokens are its variables, such as `bos_token`.
    pub(super) fn new(source: &str, special_tokens: &[SpecialToken], clock: Clock) -> Result<Self, minijinja::Error> {
        let mut environment = jinja::environment();
        jinja::add_clock(&mut environment, clock);
        environment.set_fuel(Some(MAX_STEPS));
        for token in special_tokens {
            environment.add_global(token.name.clone(), token.text.clone());
        }
        let converted = jinja::to_minijinja(source);
        let supports = TemplateSupport {
            list_content: has_content_loop(&converted)?,
            developer_role: source.contains("\"developer\"") || source.contains("'developer'"),
            later_system: accepts_later_system_message(source),
            thinking: source.contains("<|channel|>"),
        };
        environment.add_template_owned(NAME, converted)?;
        let mentions_thinking = [".thinking", "'thinking'", "\"thinking\""].iter().any(|text| source.contains(text));
        Ok(Self { environment, supports, mentions_thinking })
    }

    /// Makes two templates of a model agree on later system messages, as vLLM does.
    pub(super) fn align_with(&mut self, other: &mut Self) {
        self.supports.later_system &= other.supports.later_system;
        other.supports.later_system = self.supports.later_system;
    }

    /// Renders a chat.
    pub(super) fn render(&self, chat: &Chat<'_>) -> Result<String, RenderError> {
        self.render_for(chat, self.supports)
    }

    /// True if a chat that was rendered as this text has another text with a version of `transformers` that copies the
    /// reasoning of each message to `thinking`.
    pub(super) fn is_ambiguous(&self, chat: &Chat<'_>, text: &str) -> bool {
        let has_reasoning = |message: &serde_json::Value| message.get("reasoning").is_some();
        let may_differ = self.mentions_thinking && chat.messages.as_array().into_iter().flatten().any(has_reasoning);
        may_differ
            && !self
                .render_for(chat, TemplateSupport { thinking: true, ..self.supports })
                .is_ok_and(|other| other == text)
    }

    fn render_for(&self, chat: &Chat<'_>, supports: TemplateSupport) -> Result<String, RenderError> {
        let messages = messages::prepare(chat, supports)?;
        if chat.continue_final_message {
            self.render_unfinished(chat, messages)
        } else {
            self.render_messages(chat, &messages)
        }
    }

    /// Renders a chat up to the end of its last text, by appending [`END_MARK`] and cutting the output there.
    fn render_unfinished(&self, chat: &Chat<'_>, mut messages: Vec<Message<'_>>) -> Result<String, RenderError> {
        let last_text = messages.last_mut().and_then(Message::last_text_mut).ok_or(RenderError::NothingToContinue)?;
        last_text.push_str(END_MARK);
        let text = self.render_messages(chat, &messages)?;
        let end = text.rfind(END_MARK.trim_end()).ok_or(RenderError::LastMessageOmitted)?;
        let (prompt, rest) = text.split_at(end);
        // A template that trims the space of the mark would also have trimmed the message.
        let prompt = if rest.starts_with(END_MARK) { prompt } else { jinja::trim_end(prompt) };
        Ok(prompt.to_owned())
    }

    fn render_messages(&self, chat: &Chat<'_>, messages: &[Message<'_>]) -> Result<String, RenderError> {
        // `transformers` always defines `documents`, by default as none.
        let defaults = [("documents", Value::from(()))];
        let arguments = chat.template_arguments.into_iter().flatten();
        let arguments = arguments.map(|(name, value)| (name.as_str(), Value::from(Serde(value))));
        let chat_fields = [
            ("messages", Value::from(Serde(messages))),
            ("tools", Value::from(Serde(chat.tools.map(messages::prepare_tools)))),
            ("add_generation_prompt", Value::from(chat.add_generation_prompt)),
        ];
        // Later pairs override earlier ones.
        let variables = Value::from_pairs(defaults.into_iter().chain(arguments).chain(chat_fields));
        // A buffer that grows would copy a long chat several times.
        let expected_bytes = messages.iter().map(|message| message.text_bytes() + MARKUP_BYTES).sum();
        let mut text = Vec::with_capacity(expected_bytes);
        self.environment.get_template(NAME)?.render_captured_to(variables, &mut text)?;
        String::from_utf8(text).map_err(|error| RenderError::NotUtf8(error.utf8_error()))
    }
}

/// Returns true if a template renders a system message after a question. Like vLLM, this test runs without the additions
/// of `transformers`, so it also fails if a template needs its clock, its special tokens or the tag `generation`.
fn accepts_later_system_message(source: &str) -> bool {
    let mut environment = jinja::environment();
    environment.set_fuel(Some(MAX_STEPS));
    let messages = ["system", "user", "system", "user"].map(|role| json!({"role": role, "content": "t"}));
    let variables = json!({"messages": messages, "add_generation_prompt": false});
    environment.render_str(source, Value::from(Serde(&variables))).is_ok()
}
