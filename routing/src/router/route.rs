//! Result of a choice, for all fronts.

use crate::engines::registry::Endpoint;
use std::sync::Arc;

/// Reason for a choice.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The engine has the beginning of the prompt.
    CachedPrefix,
    /// No engine has it, so the load decides.
    Load,
    /// The prompt's tokens aren't known, so the load decides.
    UnknownTokens,
    /// The body is no request of the OpenAI API, so the load decides.
    UnknownBody,
}

impl Reason {
    /// All reasons.
    pub const ALL: [Self; 4] = [Self::CachedPrefix, Self::Load, Self::UnknownTokens, Self::UnknownBody];

    /// Name in answers and metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::CachedPrefix => "cached_prefix",
            Self::Load => "load",
            Self::UnknownTokens => "unknown_tokens",
            Self::UnknownBody => "unknown_body",
        }
    }
}

/// Reason for a request without an engine.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum NoRoute {
    /// No engine serves the model.
    NoEngine,
    /// None of the allowed engines serves the model.
    NoneAllowed,
    /// All engines have too many waiting requests.
    Busy,
    /// The node has just started and may not know all engines yet. The gateway should choose by itself.
    Starting,
}

impl NoRoute {
    /// All reasons.
    pub const ALL: [Self; 4] = [Self::NoEngine, Self::NoneAllowed, Self::Busy, Self::Starting];

    /// Name in answers and metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::NoEngine => "no_engine",
            Self::NoneAllowed => "none_allowed",
            Self::Busy => "busy",
            Self::Starting => "starting",
        }
    }
}

/// Choice for a request.
#[derive(Clone, Debug)]
pub struct Route {
    /// Engine that gets the request.
    pub endpoint: Endpoint,
    /// Engine that computes the prompt for it, if prefill and decode are separate and it is worth it.
    pub prefill: Option<Endpoint>,
    /// Model in the index; empty if it is unknown.
    pub model: Arc<str>,
    /// Reason for the choice.
    pub reason: Reason,
    /// Tokens of the prompt, estimated if they aren't all known.
    pub prompt_tokens: u32,
    /// Tokens of the prompt that the engine has, according to the index.
    pub cached_tokens: u32,
    /// The most tokens of the prompt that any engine has.
    pub best_cached_tokens: u32,
    /// Token ids of the whole prompt, if they are known.
    pub token_ids: Option<Arc<[u32]>>,
    /// Number of the request at the fleet's picker.
    pub(crate) number: u64,
}

impl Route {
    /// Headers that tell gateways and engines about the choice.
    pub fn headers(&self) -> Vec<(&'static str, String)> {
        let mut headers = vec![("x-gateway-destination-endpoint", self.endpoint.address.to_string())];
        headers.extend(self.endpoint.rank.map(|rank| ("x-data-parallel-rank", rank.to_string())));
        headers.extend(self.prefill.as_ref().map(|engine| ("x-prefiller-host-port", engine.address.to_string())));
        headers
    }
}
