//! The names of the kinds.

/// The program of an engine.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Kind {
    /// vLLM, and engines that have its metrics or its events.
    Vllm,
    /// SGLang.
    Sglang,
    /// The server of llama.cpp.
    LlamaCpp,
    /// Ollama.
    Ollama,
    /// Any other server with OpenAI's API.
    #[default]
    Unknown,
}
