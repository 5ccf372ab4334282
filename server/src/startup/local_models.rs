//! Loads the tokenizers and chat templates of --tokenizer-models-dir, and reloads those that change.

use crate::config::{Config, memory};
use anyhow::Context;
use prefixd_tokenizer::{Chat, LocalModels, Tokenizers};
use serde_json::json;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::task::spawn_blocking;

/// Loads all models in `dir`, or none without a directory. Each model can take seconds. Logs a warning for each folder
/// that is skipped.
///
/// # Errors
/// No model can be loaded.
pub async fn load(dir: Option<PathBuf>) -> anyhow::Result<LocalModels> {
    let Some(dir) = dir else { return Ok(LocalModels::default()) };
    let loaded = spawn_blocking(move || LocalModels::load(&dir)).await?;
    let (models, skipped) = loaded.context("--tokenizer-models-dir has no usable model")?;
    for error in skipped {
        tracing::warn!(%error, "skipping a folder of --tokenizer-models-dir");
    }
    log_new_models(&LocalModels::default(), &models);
    Ok(models)
}

/// Applies the changes of the directory. The models stay as they are if it can't be read, or has none.
pub(super) async fn reload(tokenizers: Arc<Tokenizers>, config: Arc<Config>) {
    let Some(dir) = config.settings.tokenizer_models_dir.clone() else { return };
    let reload = move || {
        let old = tokenizers.models();
        let Ok(new) = old.reload(&dir, |needs| memory::fits_tokenizers(&config, needs)) else { return };
        for (model, error) in new.errors().filter(|error| old.errors().all(|known| known != *error)) {
            tracing::error!(model, error, "could not load a tokenizer");
        }
        for model in old.names().filter(|name| new.get(name).is_none()) {
            tracing::info!(model, "removed a tokenizer");
        }
        log_new_models(&old, &new);
        tokenizers.set_models(new);
    };
    // The panic hook logs a panic.
    _ = spawn_blocking(reload).await;
}

/// Logs each model whose files have changed, with a warning if its template can't render a simple chat.
fn log_new_models(old: &LocalModels, new: &LocalModels) {
    let messages = json!([{ "role": "user", "content": "Hello" }]);
    let chat = Chat::of_messages(&messages);
    for name in new.names() {
        let old_digest = old.get(name).map(|model| model.digest());
        let Some(model) = new.get(name).filter(|model| Some(model.digest()) != old_digest) else { continue };
        match model.chat_tokens(&chat) {
            Err(error) => tracing::warn!(model = name, %error, "this model can't render chats"),
            Ok(_) => tracing::info!(model = name, "loaded a tokenizer"),
        }
    }
}
