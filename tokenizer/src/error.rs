//! Errors of loading a model and of rendering a chat.

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use std::str::Utf8Error;

/// A model can't be loaded.
#[derive(Debug, thiserror::Error)]
#[error("{}: {source}", path.display())]
pub struct LoadError {
    path: PathBuf,
    source: FileError,
}

impl LoadError {
    pub(super) fn new(path: &Path, source: impl Into<FileError>) -> Self {
        Self { path: path.to_owned(), source: source.into() }
    }
}

/// What is wrong with a file or folder of a model.
#[derive(Debug, thiserror::Error)]
pub(super) enum FileError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Tokenizer(Box<dyn Error + Send + Sync>),
    #[error("chat template {name:?}: {source}")]
    Template { name: &'static str, source: minijinja::Error },
    #[error("there is neither a tokenizer.json nor a folder with one")]
    NoModel,
    #[error("the tokenizer.json must be in a subfolder with the name of its model, such as Qwen/Qwen3-8B")]
    UnnamedModel,
    #[error("the folders are nested too deeply")]
    TooDeep,
    #[error("the cache has neither the revision in refs/main nor exactly one revision")]
    UnknownRevision,
    #[error("the node has too little memory to load it: raise its memory limit")]
    TooLittleMemory,
}

/// A text can't be turned into the token ids that the engine would compute.
#[derive(Debug, thiserror::Error)]
pub enum RenderError {
    /// The model has no chat template.
    #[error("the model has no chat template")]
    NoTemplate,
    /// The messages are not a JSON array.
    #[error("`messages` is not a list")]
    NotAList,
    /// A message doesn't conform to the OpenAI API, or contains non-text content.
    #[error("messages[{index}].{source}")]
    Message {
        /// Position of the message in the chat.
        index: usize,
        /// The invalid field.
        source: MessageError,
    },
    /// The model is to continue the last message, which has no text.
    #[error("the last message has no text to continue")]
    NothingToContinue,
    /// The model is to continue the last message, which the template omits.
    #[error("the template doesn't render the last message")]
    LastMessageOmitted,
    /// The output of the template is not UTF-8.
    #[error(transparent)]
    NotUtf8(Utf8Error),
    /// The template refuses the messages, needs too many steps, or uses something that isn't supported.
    #[error("chat template: {0}")]
    Template(#[from] minijinja::Error),
    /// The text is longer than this number of bytes.
    #[error("the text is longer than {0} bytes")]
    TooLong(usize),
    /// There is no thread for the work.
    #[error("can't start a thread: {0}")]
    Thread(#[source] io::Error),
    /// The tokenizer failed.
    #[error("tokenizer: {0}")]
    Tokenizer(#[source] Box<dyn Error + Send + Sync>),
}

/// An invalid field of a chat message. The text of each variant begins with the name of the field.
#[derive(Debug, thiserror::Error)]
pub enum MessageError {
    #[error("role is not a string")]
    InvalidRole,
    #[error("content is neither a string nor a list")]
    InvalidContent,
    #[error("content has a part of type {kind:?}, which only the engine can render")]
    UnsupportedPart { kind: String },
    #[error("content has a part without {key:?}")]
    IncompletePart { key: String },
}
