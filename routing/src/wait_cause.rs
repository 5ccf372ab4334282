//! Why a request waits, in prefixd or at an engine. docs/inspect-requests.md explains each cause to operators.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use strum::{IntoStaticStr, VariantArray};

/// Why no engine works on a request.
#[derive(
    Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, IntoStaticStr, VariantArray,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum WaitCause {
    /// The engines have all the requests that they can start soon.
    Backlog,
    /// The prefill engines have all the prompts that they can start soon.
    PrefillBacklog,
    /// The prompt is long, and its engine is computing other prompts.
    PrefillTime,
    /// The request would evict a conversation that is expected to continue.
    Cache,
    /// All engines of the model have gone, and may be starting.
    NoEngine,
    /// The request is in the engine's own queue.
    EngineQueue,
    /// The request is in the queue of the engine that computes its separate prefill.
    PrefillEngineQueue,
    /// The engine has the request, but is paused or hangs.
    StalledEngine,
    /// A node of another release has held the request.
    #[default]
    #[serde(other)]
    Unknown,
}

impl WaitCause {
    /// Name in JSON, in metrics and between nodes.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// The cause with a name, or else [`WaitCause::Unknown`].
    pub(crate) fn named(name: &str) -> Self {
        Self::VARIANTS.iter().copied().find(|cause| cause.as_str() == name).unwrap_or_default()
    }

    /// True if prefixd holds the request, and false if an engine has it.
    pub fn is_in_prefixd(self) -> bool {
        !matches!(self, Self::EngineQueue | Self::PrefillEngineQueue | Self::StalledEngine)
    }

    /// Words that complete "the request waited …".
    pub fn description(self) -> &'static str {
        match self {
            Self::Backlog => "in prefixd for a busy engine",
            Self::PrefillBacklog => "in prefixd for a busy prefill engine",
            Self::PrefillTime => "in prefixd for prefill time",
            Self::Cache => "in prefixd for cache capacity",
            Self::NoEngine => "in prefixd for an engine to start",
            Self::EngineQueue => "in an engine's queue",
            Self::PrefillEngineQueue => "in a prefill engine's queue",
            Self::StalledEngine => "on an engine that made no progress",
            Self::Unknown => "in prefixd",
        }
    }

    /// What shortens such waits, without a capital letter or a full stop.
    pub fn fix(self) -> &'static str {
        match self {
            Self::Backlog | Self::PrefillTime | Self::EngineQueue | Self::Unknown => "add engines",
            Self::PrefillBacklog | Self::PrefillEngineQueue => "add prefill engines",
            Self::Cache => "add engines or an offload tier",
            Self::NoEngine => "start an engine for the model",
            Self::StalledEngine => "check the engines with `prefixd ctl engine list`, and read their logs",
        }
    }
}

/// The time that a request has waited, in microseconds by cause.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Waits(BTreeMap<WaitCause, u64>);

impl Waits {
    /// Adds time to a cause.
    pub(crate) fn add(&mut self, cause: WaitCause, us: u64) {
        if us > 0 {
            let sum = self.0.entry(cause).or_default();
            *sum = sum.saturating_add(us);
        }
    }

    /// Adds the times of all causes.
    pub(crate) fn add_all(&mut self, more: &Self) {
        for (cause, us) in more.iter() {
            self.add(cause, us);
        }
    }

    /// The causes that have a time, with that time.
    pub fn iter(&self) -> impl Iterator<Item = (WaitCause, u64)> {
        self.0.iter().map(|(cause, us)| (*cause, *us))
    }

    /// The time of one cause.
    pub fn of(&self, cause: WaitCause) -> u64 {
        self.0.get(&cause).copied().unwrap_or(0)
    }

    /// The time of all causes.
    pub(crate) fn total_us(&self) -> u64 {
        self.0.values().copied().fold(0, u64::saturating_add)
    }

    /// The cause with the longest time, and that time.
    pub(crate) fn longest(&self) -> Option<(WaitCause, u64)> {
        self.iter().max_by_key(|(_, us)| *us)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cause_of_another_release_is_unknown() {
        let waits: Waits = serde_json::from_str(r#"{"cache": 1, "from_a_later_release": 2}"#).unwrap();
        assert_eq!(serde_json::to_string(&waits).unwrap(), r#"{"cache":1,"unknown":2}"#);
        assert_eq!(WaitCause::named(""), WaitCause::Unknown);
    }
}
