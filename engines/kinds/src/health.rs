//! The result of an engine's health check.

/// The health of an engine according to its own pages.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub enum EngineHealth {
    /// It passes its health check.
    #[default]
    Ready,
    /// It refuses connections.
    Unreachable,
    /// It didn't answer in time.
    Hanging,
    /// Its health page answers 5xx.
    Unhealthy,
    /// It was put to sleep.
    Asleep,
    /// It was paused, and keeps its requests.
    Paused,
}
