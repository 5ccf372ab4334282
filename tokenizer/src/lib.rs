//! Turns chats and prompts into the token ids that an engine computes for them, with the files of its model:
//! `tokenizer.json` and the chat template, as Hugging Face publishes them.
//!
//! Messages are prepared as vLLM does it. Where another engine or a later version differs, the ids differ too, from
//! there on. Lookups then match a shorter prefix, and never a wrong one. Models whose engine has a renderer of its own
//! instead of a template (Mistral, gpt-oss, DeepSeek V3.2 and later) can only be rendered by the engine.
//!
//! The crate also renders the prompt templates of tenants. Start reading at [`Tokenizers`], which limits all this work.

mod chat;
mod chat_template;
mod content_loop;
mod error;
mod jinja;
mod local_model;
mod local_models;
mod messages;
mod model_files;
mod prompt_template;
mod service;
#[cfg(test)]
mod tests;
mod tokenizer_file;
mod workers;

pub use chat::Chat;
pub use error::{LoadError, RenderError};
pub use local_model::LocalModel;
pub use local_models::LocalModels;
pub use messages::{BILLING_HEADER, without_billing_header};
pub use prompt_template::{RenderedPrompt, check_prompt_template, render_prompt};
pub use service::{TokenLimits, TokenizeError, Tokenizers};
pub use tokenizer_file::MemoryNeeds;
pub use workers::{Slot, TextWorkers};
