//! Reads an engine's `/v1/models`.

use prefixd_net::bounded_json::{FirstElements, Lenient};
use serde::Deserialize;

/// Maximum number of models and adapters of an engine. Further entries are ignored.
pub const MAX_MODELS: usize = 4_096;
/// Maximum number of further names of a model.
const MAX_ALIASES: usize = 8;
/// Longest name of a model. An entry with a longer name is ignored.
pub const MAX_NAME_BYTES: usize = 1_024;

/// A model or an adapter.
#[derive(Clone, Debug)]
pub struct ServedModel {
    /// Name in requests.
    pub id: String,
    /// Further names in requests.
    pub aliases: Vec<String>,
    /// Base model, if this is an adapter.
    pub parent: Option<String>,
    /// Name of the engine's program; empty if it is unknown.
    pub owned_by: String,
    /// The context length in tokens. Only vLLM and SGLang define it.
    pub max_model_len: Option<u64>,
    /// Whether the model is in memory or being loaded. Only llama.cpp's router mode defines it.
    pub is_loaded: Option<bool>,
}

#[derive(Deserialize)]
struct Page {
    /// An empty list may be null.
    #[serde(deserialize_with = "Option::deserialize")]
    data: Option<FirstElements<Entry, MAX_MODELS>>,
}

#[derive(Deserialize)]
struct Entry {
    id: Lenient<String>,
    aliases: Lenient<FirstElements<String, MAX_ALIASES>>,
    parent: Lenient<String>,
    owned_by: Lenient<String>,
    max_model_len: Lenient<u64>,
    status: Lenient<Status>,
}

#[derive(Deserialize)]
struct Status {
    value: String,
}

/// Reads the page. Returns `None` if the page is not a list of models.
pub fn parse_models(page: &[u8]) -> Option<Vec<ServedModel>> {
    let page: Page = serde_json::from_slice(page).ok()?;
    let is_short = |name: &String| name.len() <= MAX_NAME_BYTES;
    let mut models = Vec::new();
    for entry in page.data.into_iter().flat_map(|entries| entries.0) {
        let Some(id) = entry.id.0.filter(is_short) else { continue };
        if entry.parent.0.as_ref().is_none_or(is_short) {
            let owned_by = entry.owned_by.0.filter(is_short).unwrap_or_default();
            let aliases = entry.aliases.0.into_iter().flat_map(|names| names.0).filter(is_short).collect();
            models.push(ServedModel {
                id,
                aliases,
                parent: entry.parent.0,
                owned_by,
                max_model_len: entry.max_model_len.0,
                is_loaded: entry.status.0.map(|status| matches!(&*status.value, "loaded" | "loading")),
            });
        }
    }
    Some(models)
}
