//! The facts about a kind of engine that need no code: its paths, its headers and its capabilities.

use crate::tokenizer::Tokenizer;

/// The constant properties of one kind of engine.
pub struct Profile {
    /// A page that computes nothing, and has a status of 5xx while the engine can't serve.
    pub health_page: &'static str,
    /// A page that checks the API key, if `/v1/models` doesn't.
    pub key_page: Option<&'static str>,
    /// The pages for [`crate::Dialect::has_signature`].
    pub signature_pages: &'static [&'static str],
    /// The pages for [`crate::Dialect::load`]. They are requested about once a second.
    pub load_pages: &'static [&'static str],
    /// The paths to fetch for [`crate::Dialect::describe`], in addition to the load pages.
    pub description_pages: &'static [&'static str],
    /// The pages for [`crate::Dialect::settings`]. They are requested every few minutes.
    pub settings_pages: &'static [&'static str],
    /// True if a request for the load pages keeps an idle engine from freeing its memory.
    pub load_pages_prevent_sleep: bool,
    /// False if an idle connection can delay other requests, so that each connection must close after its response.
    pub allows_keep_alive: bool,
    /// True if the engine often runs on CPUs, where a healthy engine can be silent for minutes during a prefill.
    pub often_runs_on_cpus: bool,
    /// True if the hit rate is part of the load. Otherwise it is computed from the usage in responses.
    pub reports_hit_rate: bool,
    /// True if only the latest prompt is certain to be cached.
    pub keeps_only_latest_prompt: bool,
    /// True if the engine runs without a model, and loads one for a request.
    pub loads_models_on_demand: bool,
    /// True if the field `cache_salt` separates caches.
    pub supports_salts: bool,
    /// True if the field `kv_transfer_params` lets an ordinary engine of this kind run only prefill or only decode.
    pub supports_separate_prefill: bool,
    /// The flags that enable KV cache events; `None` if this kind has no events.
    pub events_flag: Option<&'static str>,
    /// The settings that publish the events on IPv6; `None` if this kind publishes only on IPv4.
    pub ipv6_events_flag: Option<&'static str>,
    /// The engine's tokenization API; `None` if prefixd doesn't use this kind for tokenization.
    pub tokenizer: Option<&'static dyn Tokenizer>,
    /// The header with a request's priority, where lower numbers go first. An engine without priorities must ignore it.
    pub priority_header: Option<&'static str>,
    /// A header that can replace [`crate::Dialect::rank_field`], for gateways that don't change the body.
    pub second_rank_header: Option<&'static str>,
    /// The paths that any client may call besides the common APIs.
    pub native_paths: &'static [NativePath],
    /// The routes that administer the engine or reveal its internals. `*` stands for one segment, and `**` for the
    /// rest. A path that is listed nowhere is closed too, but gets the error for a mistyped path.
    pub admin_paths: &'static [&'static str],
    /// The native paths that have no `cache_salt`, although the engine supports salts.
    pub paths_ignoring_salt: &'static [&'static str],
    /// The native paths that generate without checking the engine's API key.
    pub paths_ignoring_key: &'static [&'static str],
    /// The native paths that stream lines of JSON, unless the request sets `stream` to false.
    pub paths_streaming_lines: &'static [&'static str],
}

impl Profile {
    /// A server that only has OpenAI's API.
    pub(crate) const PLAIN: Self = Self {
        health_page: "/health",
        key_page: None,
        signature_pages: &[],
        load_pages: &[],
        description_pages: &[],
        settings_pages: &[],
        load_pages_prevent_sleep: false,
        allows_keep_alive: true,
        often_runs_on_cpus: false,
        reports_hit_rate: false,
        keeps_only_latest_prompt: false,
        loads_models_on_demand: false,
        supports_salts: false,
        supports_separate_prefill: false,
        events_flag: None,
        ipv6_events_flag: None,
        tokenizer: None,
        priority_header: None,
        second_rank_header: None,
        native_paths: &[],
        admin_paths: &[],
        paths_ignoring_salt: &[],
        paths_ignoring_key: &[],
        paths_streaming_lines: &[],
    };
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
