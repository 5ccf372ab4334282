//! Tokenizers and chat templates of --tokenizer-models-dir.

use prefixd_tokenizer::{Chat, LocalModels};
use serde_json::json;
use std::path::PathBuf;

/// Loads all models of the folder, which takes up to seconds for each, and logs which of them can't render a chat. There are none without
/// a folder.
///
/// # Errors
/// A model can't be loaded.
pub async fn load(dir: Option<PathBuf>) -> Result<LocalModels, String> {
    let Some(dir) = dir else { return Ok(LocalModels::default()) };
    let loaded = tokio::task::spawn_blocking(move || LocalModels::load(&dir)).await;
    let models = loaded.map_err(|error| error.to_string())?.map_err(|e| format!("--tokenizer-models-dir: {e}"))?;
    let messages = json!([{ "role": "user", "content": "Hello" }]);
    let chat = Chat::of_messages(&messages);
    for name in models.names() {
        match models.get(name).map(|model| model.chat_tokens(&chat)) {
            Some(Err(error)) => tracing::warn!(model = name, %error, "this model can't render chats"),
            _ => tracing::info!(model = name, "loaded a tokenizer"),
        }
    }
    Ok(models)
}
