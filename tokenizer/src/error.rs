//! Errors of loading a model and of rendering a chat.

use std::path::{Path, PathBuf};

/// A model can't be loaded.
#[derive(Debug, thiserror::Error)]
#[error("{}: {reason}", path.display())]
pub struct LoadError {
    path: PathBuf,
    reason: String,
}

impl LoadError {
    pub(super) fn new(path: &Path, reason: impl ToString) -> Self {
        Self { path: path.to_owned(), reason: reason.to_string() }
    }
}

/// A text can't be turned into the token ids that the engine would compute.
#[derive(Debug, thiserror::Error)]
pub enum RenderError {
    /// The model has no chat template.
    #[error("the model has no chat template")]
    NoTemplate,
    /// The messages don't conform to the OpenAI API, or contain non-text content.
    #[error("{0}")]
    Messages(String),
    /// The template refuses the messages, needs too many steps, or uses something that isn't supported.
    #[error("chat template: {0}")]
    Template(#[from] minijinja::Error),
    /// The text is longer than this number of bytes.
    #[error("the text is longer than {0} bytes")]
    TooLong(usize),
    /// There is no thread for the work.
    #[error("can't start a thread: {0}")]
    Thread(std::io::Error),
    /// The tokenizer failed.
    #[error("tokenizer: {0}")]
    Tokenizer(String),
}
