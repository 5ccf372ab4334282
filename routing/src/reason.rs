//! Why a request got its engine, or none.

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
