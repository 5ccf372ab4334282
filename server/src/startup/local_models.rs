//! Tokenizers and chat templates of --tokenizer-models-dir.

use anyhow::Context;
use prefixd_tokenizer::{Chat, LocalModels};
use serde_json::json;
use std::path::PathBuf;

/// Loads all models in `dir`, or none without a directory. Each model can take seconds. Logs a warning for each model
/// whose template can't render a simple chat.
///
/// # Errors
/// A model can't be loaded.
pub async fn load(dir: Option<PathBuf>) -> anyhow::Result<LocalModels> {
    let Some(dir) = dir else { return Ok(LocalModels::default()) };
    let loaded = tokio::task::spawn_blocking(move || LocalModels::load(&dir)).await?;
    let models = loaded.context("--tokenizer-models-dir")?;
    let messages = json!([{ "role": "user", "content": "Hello" }]);
    let chat = Chat::of_messages(&messages);
    for name in models.names() {
        let Some(model) = models.get(name) else { continue };
        match model.chat_tokens(&chat) {
            Err(error) => tracing::warn!(model = name, %error, "this model can't render chats"),
            Ok(_) => tracing::info!(model = name, "loaded a tokenizer"),
        }
    }
    Ok(models)
}
