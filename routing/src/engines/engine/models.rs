//! The models and adapters that an engine lists.

use crate::engines::engine::Engine;
use crate::engines::probe::{NoModels, Probe};
use prefixd_kinds::Kind;
use prefixd_kinds::models::ServedModel;
use prefixd_net::http_client::HttpClient;
use std::time::Duration;
use tokio::time::Instant;

/// How often the list of models is read.
pub(super) const MODELS_INTERVAL: Duration = Duration::from_secs(5);
/// Time after which a list is forgotten that can't be read again.
const MODELS_LIMIT: Duration = Duration::from_secs(60);

/// How an engine serves a name.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Serves {
    Model,
    Adapter,
    No,
}

impl Engine {
    /// Whether the engine lists `name` as a model or an adapter; `None` if its models are unknown.
    pub(crate) fn serves(&self, name: &str) -> Option<Serves> {
        let state = self.state.lock();
        Some(match state.kind.resolve(name, &state.models.as_ref()?.0) {
            Some(ServedModel { parent: None, .. }) => Serves::Model,
            Some(_) => Serves::Adapter,
            None => Serves::No,
        })
    }

    /// The name under which the engine lists the model or adapter of a request.
    pub(crate) fn listed_name(&self, name: &str) -> Option<String> {
        let state = self.state.lock();
        Some(state.kind.resolve(name, &state.models.as_ref()?.0)?.id.clone())
    }

    /// True if the engine loads models on demand, and doesn't have this one in memory.
    pub(crate) fn must_load(&self, name: &str) -> bool {
        let state = self.state.lock();
        let Some((models, _)) = &state.models else { return false };
        let Some(model) = state.kind.resolve(name, models) else { return false };
        let is_in_load = state.load.loaded_models.as_ref().map(|loaded| loaded.contains(&model.id));
        model.is_loaded.or(is_in_load) == Some(false)
    }

    /// Whether the engine served a name before it went down; `None` if that isn't known.
    pub(crate) fn served_before(&self, name: &str) -> Option<bool> {
        let state = self.state.lock();
        Some(state.kind.resolve(name, state.former_models.as_ref()?).is_some())
    }

    /// All names that the engine serves; `None` if they aren't known.
    pub(crate) fn model_names(&self) -> Option<Vec<String>> {
        Some(self.state.lock().models.as_ref()?.0.iter().map(|model| model.id.clone()).collect())
    }

    /// Like [`Engine::model_names`], with the aliases.
    pub(crate) fn model_names_and_aliases(&self) -> Option<Vec<String>> {
        let state = self.state.lock();
        Some(
            state
                .models
                .as_ref()?
                .0
                .iter()
                .flat_map(|model| model.aliases.iter().chain([&model.id]))
                .cloned()
                .collect(),
        )
    }

    /// First name of the engine's base model, if it is known.
    pub(crate) fn base_model(&self) -> Option<String> {
        let state = self.state.lock();
        state.models.as_ref()?.0.iter().find(|model| model.parent.is_none()).map(|model| model.id.clone())
    }

    /// The same for the engine's last process, if that has ended.
    pub(crate) fn former_base_model(&self) -> Option<String> {
        let state = self.state.lock();
        state.former_models.as_ref()?.iter().find(|model| model.parent.is_none()).map(|model| model.id.clone())
    }

    /// The context length of the model and its adapters, in tokens; `None` if the engine doesn't list it.
    pub(crate) fn context_tokens(&self) -> Option<u64> {
        self.state.lock().models.as_ref()?.0.iter().find_map(|model| model.max_model_len)
    }

    /// Has the list of models read again at the next probe.
    pub(crate) fn doubt_models(&self) {
        self.state.lock().models_asked_at = None;
    }

    /// True if the list of models is old, and can only be read with a client's key.
    pub(crate) fn needs_key_for_models(&self) -> bool {
        let state = self.state.lock();
        state.needs_key
            && state.key.is_none()
            && state.models.as_ref().is_none_or(|(_, at)| at.elapsed() >= 2 * MODELS_INTERVAL)
    }

    /// Reads the list of models. `client_key` is only sent if the engine needs a key and has none of the operator.
    pub(crate) async fn read_models(&self, client: &HttpClient, client_key: Option<&str>) {
        self.rotate_key(client).await;
        let own_key = self.key();
        let Some(url) = &self.url else { return };
        let probe = |authorization| Probe { client, url, authorization };
        let mut models = probe(own_key.as_deref()).models().await;
        let needs_key = matches!(models, Err(NoModels::NeedsKey));
        if needs_key && own_key.is_none() && client_key.is_some() {
            models = probe(client_key).models().await;
        }
        let mut state = self.state.lock();
        let now = Instant::now();
        state.needs_key = needs_key;
        if let Some(kind) = models.as_deref().ok().and_then(Kind::of_models) {
            state.kind = kind;
            state.recognized_at = Some(now);
        }
        state.models_asked_at = Some(now);
        let old = state.models.take().filter(|(_, at)| now < *at + MODELS_LIMIT);
        // Only an engine that loads models on demand can have none.
        let is_plausible = |models: &Vec<_>| !models.is_empty() || state.kind.profile().loads_models_on_demand;
        state.models = models.ok().filter(is_plausible).map(|models| (models, now)).or(old);
    }
}
