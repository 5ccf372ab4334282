//! The APIs that clients use.

/// API of a request.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub enum Api {
    /// Chat completions of OpenAI.
    Chat,
    /// Completions of OpenAI.
    Completions,
    /// Responses of OpenAI.
    Responses,
    /// Messages of Anthropic.
    Messages,
    /// Embeddings, scores and others whose prompts gain little from a cache.
    Other,
    /// The body fits none.
    #[default]
    Unknown,
}
