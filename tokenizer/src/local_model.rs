//! Tokenizer and chat template of a model. An *added token*, such as `<|im_start|>`, is matched literally before the
//! rest of a text is tokenized.

use crate::chat_template::ChatTemplate;
use crate::error::FileError;
use crate::jinja::Clock;
use crate::model_files::{self, DEFAULT_TEMPLATE, ModelFiles, TOKENIZER, TOOL_USE_TEMPLATE};
use crate::tokenizer_file;
use crate::{Chat, LoadError, RenderError};
use std::fmt;
use std::ops::Range;
use std::path::Path;
use tokenizers::pipeline::{EncodeOptions, Override, PatternMatcher, Token, Tokenizer};

/// Longest rendered chat. A template can turn a small request into a long text.
const MAX_TEXT_BYTES: usize = 12 << 20;
/// Limit for a run of text that the tokenizer may treat as one word. A word takes about 50 times its size in memory.
const MAX_WORD_BYTES: usize = 1 << 20;

/// Tokenizer and chat template of a model, in memory.
pub struct LocalModel {
    tokenizer: Tokenizer,
    digest: u64,
    /// False if an added token depends on the characters around it, so that [`Self::pieces`] can't split texts.
    has_independent_pieces: bool,
    template: Option<ChatTemplate>,
    template_with_tools: Option<ChatTemplate>,
}

impl fmt::Debug for LocalModel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalModel").finish_non_exhaustive()
    }
}

impl LocalModel {
    /// Loads the files of a folder.
    pub(super) fn load(folder: &Path, clock: Clock) -> Result<Self, LoadError> {
        let digest = model_files::digest(folder)?;
        let path = folder.join(TOKENIZER);
        let tokenizer =
            tokenizer_file::load(&path).map_err(|error| LoadError::new(&path, FileError::Tokenizer(error)))?;
        let has_independent_pieces =
            tokenizer.get_added_vocabulary().get_added_tokens_decoder().all(|(_, token)| !token.single_word);
        let files = ModelFiles::read(folder)?;
        let mut template = compile_template(folder, &files, DEFAULT_TEMPLATE, clock)?;
        let mut template_with_tools = compile_template(folder, &files, TOOL_USE_TEMPLATE, clock)?;
        if let (Some(template), Some(with_tools)) = (&mut template, &mut template_with_tools) {
            template.align_with(with_tools);
        }
        Ok(Self { tokenizer, digest, has_independent_pieces, template, template_with_tools })
    }

    /// Returns a hash of the model's files, which is the same on all nodes that have equal files.
    pub fn digest(&self) -> u64 {
        self.digest
    }

    /// Returns the token ids of a chat.
    ///
    /// # Errors
    /// The model has no template, or it can't render the chat.
    pub fn chat_tokens(&self, chat: &Chat<'_>) -> Result<Vec<u32>, RenderError> {
        // The template writes the special tokens itself.
        self.encode(&self.render(chat)?)
    }

    /// Renders a chat into the model's input text.
    ///
    /// # Errors
    /// The model has no template, or it can't render the chat.
    pub fn render(&self, chat: &Chat<'_>) -> Result<String, RenderError> {
        let text = self.template_for(chat).ok_or(RenderError::NoTemplate)?.render(chat)?;
        if text.len() <= MAX_TEXT_BYTES { Ok(text) } else { Err(RenderError::TooLong(MAX_TEXT_BYTES)) }
    }

    /// True if the text that [`Self::render`] gave for a chat depends on the engine's version of `transformers`.
    pub fn is_ambiguous(&self, chat: &Chat<'_>, text: &str) -> bool {
        self.template_for(chat).is_some_and(|template| template.is_ambiguous(chat, text))
    }

    fn template_for(&self, chat: &Chat<'_>) -> Option<&ChatTemplate> {
        self.template_with_tools.as_ref().filter(|_| chat.tools.is_some()).or(self.template.as_ref())
    }

    /// Returns the token ids of a text, without adding any special tokens.
    ///
    /// # Errors
    /// The text has a word that is too long, or the tokenizer fails.
    pub fn encode(&self, text: &str) -> Result<Vec<u32>, RenderError> {
        let mut options = EncodeOptions::default();
        options.add_special_tokens = false;
        self.encode_with_options(text, options)
    }

    /// Like [`Self::encode`], but adds the special tokens that frame a prompt, such as BOS.
    ///
    /// # Errors
    /// As for [`Self::encode`].
    pub fn encode_with_special_tokens(&self, text: &str) -> Result<Vec<u32>, RenderError> {
        let mut options = EncodeOptions::default();
        options.add_special_tokens = true;
        self.encode_with_options(text, options)
    }

    fn encode_with_options(&self, text: &str, mut options: EncodeOptions) -> Result<Vec<u32>, RenderError> {
        // Only aligned chunks are tested, so a word of less than twice the limit may pass.
        if text.as_bytes().as_chunks().0.iter().any(may_be_one_word) {
            return Err(RenderError::TooLong(MAX_WORD_BYTES));
        }
        // Some files have the padding and the truncation of a training run.
        options.padding = Override::Off;
        options.truncation = Override::Off;
        let mut ids = Vec::new();
        self.tokenizer.encode_into(text, &options, &mut ids).map_err(RenderError::Tokenizer)?;
        Ok(ids.into_iter().map(Token::id).collect())
    }

    /// Splits a text into pieces that can be tokenized separately. All but the last have at least `min_bytes`.
    ///
    /// A tokenizer first splits a text at its added tokens, and then treats each part by itself. So a piece may begin
    /// wherever the tokenizer finds such a token.
    pub fn pieces<'t>(&self, text: &'t str, min_bytes: usize) -> Vec<&'t str> {
        if !self.has_independent_pieces {
            return vec![text];
        }
        let mut pieces = Vec::new();
        let mut piece_start = 0;
        let mut search_start = 0;
        while let Some(token) = self.next_added_token(text, search_start) {
            if token.start >= piece_start + min_bytes {
                pieces.push(&text[piece_start..token.start]);
                piece_start = token.start;
            }
            search_start = text.ceil_char_boundary(token.end);
        }
        pieces.push(&text[piece_start..]);
        pieces
    }

    /// Returns the byte range of the first added token that begins at `offset` or later. The range is never empty.
    fn next_added_token(&self, text: &str, offset: usize) -> Option<Range<usize>> {
        let is_normalized = false;
        let skip_special_tokens = false;
        let added = self.tokenizer.get_added_vocabulary();
        let ((start, end), _id) = added.extract_next(text, offset, is_normalized, skip_special_tokens)?;
        Some(start..end)
    }
}

/// Compiles the template with this name; `None` if the model has no such template.
fn compile_template(
    folder: &Path,
    files: &ModelFiles,
    name: &'static str,
    clock: Clock,
) -> Result<Option<ChatTemplate>, LoadError> {
    let Some(source) = files.templates.get(name) else { return Ok(None) };
    ChatTemplate::new(source, &files.special_tokens, clock)
        .map(Some)
        .map_err(|error| LoadError::new(folder, FileError::Template { name, source: error }))
}

/// Returns true if the bytes are all whitespace, or contain none.
fn may_be_one_word(bytes: &[u8; MAX_WORD_BYTES]) -> bool {
    bytes.iter().all(u8::is_ascii_whitespace) || !bytes.iter().any(u8::is_ascii_whitespace)
}
