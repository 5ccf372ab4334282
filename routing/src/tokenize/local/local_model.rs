//! Tokenizer and chat template of a model.

use crate::tokenize::local::chat_template::ChatTemplate;
use crate::tokenize::local::jinja::Clock;
use crate::tokenize::local::model_files::{DEFAULT, ModelFiles, TOOL_USE};
use crate::tokenize::local::{Chat, LoadError, RenderError};
use std::path::Path;
use tokenizers::Tokenizer;

/// Longest text that is tokenized, however small the request was that a template made it from. A tokenizer needs up to
/// 200 times as much memory.
const MAX_TEXT_BYTES: usize = 3 << 19;

/// Tokenizer and chat template of a model, in memory.
#[derive(Debug)]
pub struct LocalModel {
    tokenizer: Tokenizer,
    template: Option<ChatTemplate>,
    template_with_tools: Option<ChatTemplate>,
}

impl LocalModel {
    /// Loads the files of a folder.
    pub(super) fn load(folder: &Path, clock: Clock) -> Result<Self, LoadError> {
        let path = folder.join("tokenizer.json");
        let mut tokenizer = Tokenizer::from_file(&path).map_err(|error| LoadError::new(&path, error))?;
        // Some files have the settings of a training run.
        tokenizer.with_padding(None);
        tokenizer.with_truncation(None).map_err(|error| LoadError::new(&path, error))?;
        let files = ModelFiles::read(folder)?;
        let template = |name: &str| {
            let source = files.templates.iter().find(|(known, _)| known == name).map(|(_, source)| source);
            let template = source.map(|source| ChatTemplate::new(source, &files.special_tokens, clock)).transpose();
            template.map_err(|error| LoadError::new(folder, format!("chat template {name:?}: {error}")))
        };
        Ok(Self { tokenizer, template: template(DEFAULT)?, template_with_tools: template(TOOL_USE)? })
    }

    /// Token ids of a chat.
    ///
    /// # Errors
    /// The model has no template, or it can't render the chat.
    pub fn chat_tokens(&self, chat: &Chat<'_>) -> Result<Vec<u32>, RenderError> {
        // The template writes the special tokens itself.
        self.tokens(&self.render(chat)?, false)
    }

    /// Token ids of the prompt of a completion request, with the special tokens that the tokenizer adds.
    ///
    /// # Errors
    /// The text is too long, or the tokenizer failed.
    pub fn completion_tokens(&self, prompt: &str) -> Result<Vec<u32>, RenderError> {
        self.tokens(prompt, true)
    }

    /// Text of a chat, as the model gets it.
    ///
    /// # Errors
    /// The model has no template, or it can't render the chat.
    pub fn render(&self, chat: &Chat<'_>) -> Result<String, RenderError> {
        let with_tools = self.template_with_tools.as_ref().filter(|_| chat.tools.is_some());
        with_tools.or(self.template.as_ref()).ok_or(RenderError::NoTemplate)?.render(chat)
    }

    fn tokens(&self, text: &str, add_special_tokens: bool) -> Result<Vec<u32>, RenderError> {
        if text.len() > MAX_TEXT_BYTES {
            return Err(RenderError::TooLong(MAX_TEXT_BYTES));
        }
        let encoding = self.tokenizer.encode_fast(text, add_special_tokens);
        Ok(encoding.map_err(|error| RenderError::Tokenizer(error.to_string()))?.get_ids().to_vec())
    }
}
