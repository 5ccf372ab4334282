//! The trait that each kind of engine implements.

use crate::description::Description;
use crate::metrics::Metrics;
use crate::models::ServedModel;
use crate::pages::Pages;
use crate::settings::Settings;
use crate::tokenizer::Tokenizer;
use crate::usage::Usage;
use serde_json::Value;

/// The behavior of one kind of engine. The defaults describe a server that only has OpenAI's API.
pub trait Dialect: Sync {
    /// Name in registrations and messages.
    fn name(&self) -> &'static str;

    /// True if a value of `owned_by` in `/v1/models` identifies this kind.
    fn is_owner(&self, owner: &str) -> bool {
        owner.eq_ignore_ascii_case(self.name())
    }

    /// The pages for [`Dialect::has_signature`].
    fn signature_pages(&self) -> &'static [&'static str] {
        &[]
    }

    /// True if the pages identify this kind. They are only requested if the owner of the models identifies no kind.
    fn has_signature(&self, _pages: &Pages) -> bool {
        false
    }

    /// A page that computes nothing, and has a status of 5xx while the engine can't serve.
    fn health_page(&self) -> &'static str {
        "/health"
    }

    /// The page for [`Dialect::is_paused`], given whether the health page has succeeded; `None` if that rules out
    /// a pause.
    fn pause_page(&self, _is_ready: bool) -> Option<&'static str> {
        None
    }

    /// True if the response shows that the engine was paused on purpose, and keeps its requests.
    fn is_paused(&self, _status: u16, _body: &[u8]) -> bool {
        false
    }

    /// False if an idle connection can delay other requests, so that each connection must close after its response.
    fn allows_keep_alive(&self) -> bool {
        true
    }

    /// True if the engine often runs on CPUs, where a healthy engine can be silent for minutes during a prefill.
    fn often_runs_on_cpus(&self) -> bool {
        false
    }

    /// A page that checks the API key, if `/v1/models` doesn't.
    fn key_page(&self) -> Option<&'static str> {
        None
    }

    /// The pages for [`Dialect::load`]. They are requested about once a second.
    fn load_pages(&self) -> &'static [&'static str] {
        &[]
    }

    /// True if a request for the load pages keeps an idle engine from freeing its memory.
    fn load_pages_prevent_sleep(&self) -> bool {
        false
    }

    /// Parses the engine's load; `None` if the pages don't contain it.
    fn load(&self, _pages: &Pages) -> Option<Metrics> {
        None
    }

    /// True if the hit rate is part of the load. Otherwise it is computed from the usage in responses.
    fn reports_hit_rate(&self) -> bool {
        false
    }

    /// The paths to fetch for [`Dialect::describe`], in addition to the load pages.
    fn description_pages(&self) -> &'static [&'static str] {
        &[]
    }

    /// Adds the version, the event sockets and advice to the description of the engine at `host`.
    ///
    /// # Errors
    /// The engine exceeds a limit.
    fn describe(&self, _engine: &mut Description, _pages: &Pages, _host: &str) -> Result<(), String> {
        Ok(())
    }

    /// The pages for [`Dialect::settings`]. They are requested every few minutes.
    fn settings_pages(&self) -> &'static [&'static str] {
        &[]
    }

    /// The engine's settings, as far as the pages have them.
    fn settings(&self, _pages: &Pages) -> Settings {
        Settings::default()
    }

    /// The header with a request's priority, where lower numbers go first. An engine without priorities must ignore it.
    fn priority_header(&self) -> Option<&'static str> {
        None
    }

    /// True if the field `kv_transfer_params` lets an ordinary engine of this kind run only prefill or only decode.
    fn supports_separate_prefill(&self) -> bool {
        false
    }

    /// The flags that enable KV cache events; `None` if this kind has no events.
    fn events_flag(&self) -> Option<&'static str> {
        None
    }

    /// The engine's tokenization API; `None` if prefixd doesn't use this kind for tokenization.
    fn tokenizer(&self) -> Option<&'static dyn Tokenizer> {
        None
    }

    /// True if cancelling a request for a path also aborts other requests whose ids equal its id, or begin with it.
    /// The id is the `request_id` in the Responses API, and otherwise the header `x-request-id`.
    fn aborts_by_id(&self, _path: &str) -> bool {
        false
    }

    /// The field of the body that selects a data-parallel rank, if a path ignores the usual header.
    fn rank_field(&self, _path: &str) -> Option<&'static str> {
        None
    }

    /// A header that can replace [`Dialect::rank_field`], for gateways that don't change the body.
    fn second_rank_header(&self) -> Option<&'static str> {
        None
    }

    /// True if the field `cache_salt` separates caches.
    fn supports_salts(&self) -> bool {
        false
    }

    /// True if a native path has no `cache_salt`, although the engine supports salts.
    fn ignores_salt(&self, _path: &str) -> bool {
        false
    }

    /// True if a native path generates without checking the engine's API key.
    fn ignores_key(&self, _path: &str) -> bool {
        false
    }

    /// True if a native path streams lines of JSON, unless the request sets `stream` to false.
    fn streams_lines(&self, _path: &str) -> bool {
        false
    }

    /// True if only the latest prompt is certain to be cached.
    fn keeps_only_latest_prompt(&self) -> bool {
        false
    }

    /// True if the engine runs without a model, and loads one for a request.
    fn loads_models_on_demand(&self) -> bool {
        false
    }

    /// The listed model or adapter that serves a request with this model name.
    fn resolve<'m>(&self, name: &str, models: &'m [ServedModel]) -> Option<&'m ServedModel> {
        models.iter().find(|model| model.id == name || model.aliases.iter().any(|alias| alias == name))
    }

    /// Whether the base model serves a name for which [`Dialect::resolve`] finds nothing; `None` if that is unknown.
    fn accepts_unlisted(&self, _name: &str) -> Option<bool> {
        None
    }

    /// The paths that any client may call besides the common APIs.
    fn native_paths(&self) -> &'static [NativePath] {
        &[]
    }

    /// The routes that administer the engine or reveal its internals. `*` stands for one segment, and `**` for the
    /// rest. A path that is listed nowhere is closed too, but gets the error for a mistyped path.
    fn admin_paths(&self) -> &'static [&'static str] {
        &[]
    }

    /// The usage of a response, from the end of its body and from the `standard` field `usage`.
    fn usage(&self, _tail: &[u8], standard: Usage) -> Usage {
        standard
    }

    /// Path and body of the POST request for a command; `None` if this kind has no such command.
    fn command(&self, _command: Command<'_>) -> Option<(&'static str, Value)> {
        None
    }
}

/// A path of an engine's own API, without a slash at its end, and its purpose.
pub type NativePath = (&'static str, Purpose);

/// The purpose of a [`NativePath`].
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// POST with the messages of a chat.
    Chat,
    /// POST with a text or token ids to continue.
    Completion,
    /// POST with the body of any common API.
    AnyInference,
    /// POST that runs the model, and gains little from a cache.
    OtherInference,
    /// POST that computes nothing.
    Query,
    /// GET of a page that any engine can answer.
    Page,
    /// GET of a list of models. The lists of all engines are merged.
    ModelList,
}

/// An administrative command.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Command<'a> {
    /// Free the GPU memory.
    Sleep,
    /// Undo [`Command::Sleep`].
    Wake,
    /// Clear the prefix cache.
    ResetCache,
    /// Empties the prefix cache and its copies in host memory.
    ResetCacheAndHostTier,
    /// Load a LoRA adapter.
    LoadAdapter {
        /// Name of the adapter.
        name: &'a str,
        /// Location of its files.
        path: &'a str,
    },
    /// Unload the LoRA adapter with this name.
    UnloadAdapter(&'a str),
}
