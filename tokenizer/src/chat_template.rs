//! Compiles a model's chat template, and renders chats with it as Hugging Face's `transformers` does.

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
/// Text of the messages that test which forms of content a template supports.
const PROBE_TEXT: &str = "a text";
/// Name of the template in its environment and in error messages.
const NAME: &str = "chat template";
/// Text that marks the end of the message that the model continues. A template may remove the space.
const END_MARK: &str = "<end of the last message> ";

/// Chat template of a model, compiled.
#[derive(Debug)]
pub(super) struct ChatTemplate {
    environment: Environment<'static>,
    supports: TemplateSupport,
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
        environment.add_template_owned(NAME, jinja::to_minijinja(source))?;
        let developer_role = source.contains("\"developer\"") || source.contains("'developer'");
        // Both forms of content are enabled at first, so that the probes reach the template unchanged.
        let mut template = Self {
            environment,
            supports: TemplateSupport { string_content: true, list_content: true, developer_role },
        };
        template.supports = TemplateSupport {
            string_content: template.renders_probe(&json!(PROBE_TEXT)),
            list_content: template.renders_probe(&json!([{ "type": "text", "text": PROBE_TEXT }])),
            developer_role,
        };
        Ok(template)
    }

    /// Returns true if the template outputs the [`PROBE_TEXT`] in `content`, rather than failing or printing a raw
    /// list.
    fn renders_probe(&self, content: &serde_json::Value) -> bool {
        let messages = json!([{ "role": "user", "content": content }]);
        let chat = Chat::of_messages(&messages);
        let is_list = |rendered: &str| ["'type'", "\"type\""].iter().any(|key| rendered.contains(key));
        self.render(&chat).is_ok_and(|rendered| rendered.contains(PROBE_TEXT) && !is_list(&rendered))
    }

    /// Renders a chat.
    pub(super) fn render(&self, chat: &Chat<'_>) -> Result<String, RenderError> {
        let messages = messages::prepare(chat.messages, self.supports)?;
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
